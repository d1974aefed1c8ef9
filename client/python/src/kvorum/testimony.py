"""Diagnostic messages: replica reports, tombstone GC and background tasks, as specified in ``protocol/README.md``."""

from dataclasses import dataclass
from typing import Annotated

from kvorum.errors import OpenEnum, OwnerCause, OwnerFailure
from kvorum.wire import Choice


@dataclass(frozen=True, order=True)
class EventDot:
    """The id of one write: an actor and its counter."""

    actor: int
    counter: int


@dataclass(frozen=True)
class UnknownKind:
    """A kind that a later version added."""

    code: int


class WriteMode(OpenEnum):
    """What a write replaces."""

    LATEST = 1
    BESIDE = 2
    CONTEXT = 3


class Way(OpenEnum):
    """How a record came to a node."""

    WRITE = 1
    READ_REPAIR = 2
    EXCHANGE = 3
    HINT = 4
    HOLD = 5
    RETRY = 6
    HAND_OVER = 7
    REBUILD = 8
    STREAMING = 9
    REPAIR = 10
    TOMBSTONE_GC = 11


@dataclass(frozen=True)
class LogPlace:
    """A place in a node's log."""

    segment: int
    offset: int
    length: int


@dataclass(frozen=True)
class KeptVersion:
    """A live version without its value."""

    dot: EventDot
    operation: bytes
    size: int
    """Bytes."""
    expires_at_ms: int | None
    open: bool = False
    """Whether this is an unfinished upload."""
    hidden: bool = False
    """Whether this is a further attempt of a retried write, which readers do not see."""


@dataclass(frozen=True)
class KeptDeletion:
    """A delete that nothing has replaced."""

    dot: EventDot
    operation: bytes


@dataclass(frozen=True)
class Absent:
    """Nothing."""


@dataclass(frozen=True)
class Removed:
    """The marker of a record that was removed."""

    sequence: int


@dataclass(frozen=True)
class DamagedRecord:
    """A record that cannot be read."""

    sequence: int
    place: LogPlace | None


@dataclass(frozen=True, order=True)
class Ballot:
    """A Paxos ballot. Ballots compare by round, then by actor."""

    round: int
    actor: int


@dataclass(frozen=True)
class KeptBallots:
    """The Paxos state of a record in a ``consensus`` bucket."""

    promised: Ballot
    accepted: Ballot
    count: int


@dataclass(frozen=True)
class KeptRecord:
    """A record without its values."""

    clock: tuple[int, ...]
    """Actors and counters in turn."""
    versions: tuple[KeptVersion, ...]
    live: int
    deletions: tuple[KeptDeletion, ...]
    digest: bytes
    sequence: int
    synced: bool
    in_memory: bool
    place: LogPlace | None
    indexed: bool
    actor: int | None
    held_for: tuple[bytes, ...]
    spare: bool
    held_ms: int | None
    ballots: KeptBallots | None = None


@dataclass(frozen=True)
class Unread:
    """The store did not perform the read."""

    cause: OwnerCause


KEPT = Choice({1: Absent, 2: Removed, 3: DamagedRecord, 4: KeptRecord, 5: Unread}, UnknownKind)
KeptCopy = Absent | Removed | DamagedRecord | KeptRecord | Unread | UnknownKind


@dataclass(frozen=True)
class PeerSight:
    """How a node sees another one; the times are ages in milliseconds."""

    node: bytes
    up: bool
    fell_ms: int | None
    rose_ms: int | None
    compared_ms: int | None


@dataclass(frozen=True)
class Minted:
    """The node coordinated a write."""

    dot: EventDot
    operation: bytes
    mode: WriteMode
    replaced: int
    live: int
    within_ms: int
    stands_in: bool


@dataclass(frozen=True)
class Merged:
    """A version set from another node changed the record."""

    sender: bytes
    way: Way
    live: int


@dataclass(frozen=True)
class LeftBehind:
    """A write ended before this owner had acknowledged it."""

    node: bytes
    cause: OwnerCause
    dot: EventDot


@dataclass(frozen=True)
class RefusedRecord:
    """A version set from another node was rejected."""

    sender: bytes
    way: Way
    cause: OwnerCause


@dataclass(frozen=True)
class HintDelivered:
    """A hint was delivered and is durable on its owner."""

    to: bytes


@dataclass(frozen=True)
class HintUndelivered:
    """A hint could not be delivered. Delivery is retried."""

    to: bytes
    cause: OwnerCause


@dataclass(frozen=True)
class HintDropped:
    """A hint was dropped because of its age."""


@dataclass(frozen=True)
class FoundDamaged:
    """The record could not be read."""


@dataclass(frozen=True)
class Reclaimed:
    """Tombstone GC removed the record."""


@dataclass(frozen=True)
class Unanswered:
    """A write ended before its coordinator's own store had answered."""

    operation: bytes


HAPPENED = Choice(
    {
        1: Minted,
        2: Merged,
        3: LeftBehind,
        4: RefusedRecord,
        5: HintDelivered,
        6: HintUndelivered,
        7: HintDropped,
        8: FoundDamaged,
        9: Reclaimed,
        10: Unanswered,
    },
    UnknownKind,
)
Happened = (
    Minted | Merged | LeftBehind | RefusedRecord | HintDelivered | HintUndelivered | HintDropped | FoundDamaged
    | Reclaimed | Unanswered | UnknownKind
)  # fmt: skip


@dataclass(frozen=True)
class KeyEvent:
    """Something that happened to a key, and how long ago."""

    ago_ms: int
    what: Annotated[Happened, HAPPENED]


@dataclass(frozen=True)
class TestimonyLayout:
    """A layout's name."""

    lineage: int
    version: int
    hash: bytes


@dataclass(frozen=True)
class Testimony:
    """A replica report: one node's state and history of a key, and its view of its peers."""

    node: bytes
    now_ms: int
    up_ms: int
    remembers_ms: int
    layout: TestimonyLayout
    refilling: bool
    owned: Annotated[KeptCopy, KEPT]
    hinted: Annotated[KeptCopy, KEPT]
    leaf: bytes | None
    peers: tuple[PeerSight, ...]
    events: tuple[KeyEvent, ...]


@dataclass(frozen=True)
class WhyDone:
    """The reports of a key's owners and fallbacks."""

    partition: int
    owners: tuple[bytes, ...]
    fallbacks: tuple[bytes, ...]
    testimonies: tuple[Testimony, ...]
    silent: tuple[OwnerFailure, ...]
    took_ms: int = 2000
    unchanged_ms: int | None = None


@dataclass(frozen=True)
class Found:
    """Tombstones were found and await the next GC round."""


@dataclass(frozen=True)
class LeftTo:
    """Another owner leads the GC round."""

    node: bytes


@dataclass(frozen=True)
class Confirming:
    """The owners are being synchronised."""


@dataclass(frozen=True)
class Resting:
    """The tombstones must stay while a write that they deleted can still be retried."""

    left_ms: int


@dataclass(frozen=True)
class Settling:
    """The nodes involved are finishing their requests in flight."""


@dataclass(frozen=True)
class Dropping:
    """The tombstones are being removed."""


@dataclass(frozen=True)
class Away:
    """This node cannot be reached."""

    node: bytes


@dataclass(frozen=True)
class Silent:
    """This node did not answer in time."""

    node: bytes


@dataclass(frozen=True)
class Hinted:
    """This node holds hints that must be delivered first."""

    node: bytes
    targets: tuple[bytes, ...]


@dataclass(frozen=True)
class Disturbed:
    """This node received a hint during the round, lost records, or is overloaded."""

    node: bytes


@dataclass(frozen=True)
class Unconfirmed:
    """The owners could not be synchronised. ``node`` is one that may differ, if known."""

    node: bytes | None


RECLAIM_STATE = Choice(
    {
        1: Found,
        2: LeftTo,
        3: Confirming,
        4: Resting,
        5: Settling,
        6: Dropping,
        7: Away,
        8: Silent,
        9: Hinted,
        10: Disturbed,
        11: Unconfirmed,
    },
    UnknownKind,
)
ReclaimState = (
    Found | LeftTo | Confirming | Resting | Settling | Dropping | Away | Silent | Hinted | Disturbed | Unconfirmed
    | UnknownKind
)  # fmt: skip


@dataclass(frozen=True)
class WaitingTombstones:
    """The tombstones of a partition at one of its owners."""

    replication_class: int
    partition: int
    count: int
    more: bool
    """Whether ``count`` is only a lower bound."""
    for_ms: int
    state: Annotated[ReclaimState, RECLAIM_STATE]


@dataclass(frozen=True)
class TombstonesDone:
    """A node's tombstones and GC counters."""

    paused: bool
    reclaimed: int
    rounds: int
    broken_off: int
    partitions: tuple[WaitingTombstones, ...]


class TaskKind(OpenEnum):
    """A kind of background work."""

    HINTS = 1
    EXCHANGES = 2
    REPAIRS = 3
    RECLAIMS = 4
    REFILLS = 5
    SCRUBS = 6
    COMPACTIONS = 7
    HEALINGS = 8
    REBUILDS = 9
    COLLECTIONS = 10
    MENDINGS = 11
    MOVES = 12


class TaskState(OpenEnum):
    """What a task is doing."""

    IDLE = 1
    RUNNING = 2
    YIELDING = 3
    PAUSED = 4
    WAITING = 5


@dataclass(frozen=True)
class AskTasks:
    """Lists a node's background tasks, and optionally pauses (``True``) or resumes (``False``) them. Empty ``kinds`` selects all."""

    kinds: tuple[TaskKind, ...]
    paused: bool | None


@dataclass(frozen=True)
class SetTasksFloor:
    """Sets the rate below which a node never throttles its background work, until the node restarts."""

    bytes_per_s: int


@dataclass(frozen=True)
class Task:
    """A background task of a node."""

    kind: TaskKind
    peer: bytes | None
    peer_name: str
    state: TaskState
    done: int
    total: int
    steps: int
    per_s: int
    left_ms: int | None


@dataclass(frozen=True)
class TasksDone:
    """The background tasks of a node."""

    tasks: tuple[Task, ...]
    pace_per_s: int
    yields: int
    floor_bytes_per_s: int | None = None
