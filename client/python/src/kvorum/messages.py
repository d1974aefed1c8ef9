"""What clients ask and what nodes answer, field by field as ``protocol/README.md`` lists them."""

from __future__ import annotations

import dataclasses
import os
from dataclasses import dataclass
from typing import Annotated, Any, Generic

from kvorum.about import UNTOLD, About
from kvorum.changes import ChangeStep, ClusterDone
from kvorum.data import Data
from kvorum.errors import ERRORS, OpenEnum, OwnerCause, RequestError, UnknownError
from kvorum.testimony import AskTasks, TasksDone, TombstonesDone, WhyDone
from kvorum.wire import Choice, Context, Name

PROTOCOL_VERSION = 1
DEADLINE_DEFAULT_MS = 10_000
DEADLINE_MAX_MS = 60_000
PIECE_BYTES = 4 * 1024 * 1024
"""The most bytes of a large value that one message carries."""
LARGE_VALUES = 1
"""The feature of a client that wants to be told of large values."""
ABOUT = 2
"""The feature of a node that keeps what a write says about its value."""
LISTINGS = 4
"""The feature of a node that lists with a delimiter, and from a quorum."""
EPOCHS = 8
"""The feature of a node that takes part in changes of the layout."""
REDUNDANCY = 16
"""The feature of a node that tracks the redundancy of large values."""
FEATURES = LARGE_VALUES | ABOUT | LISTINGS | EPOCHS | REDUNDANCY
"""All that this client knows."""

BucketName = Annotated[str, Name]
ErrorField = Annotated[RequestError, Choice(ERRORS, UnknownError)]


@dataclass(frozen=True)
class Hello:
    """A client's first frame."""

    protocol_min: int
    protocol_max: int
    features: int = 0
    auth: bytes = b""


@dataclass(frozen=True)
class Welcome:
    """A node's first frame."""

    protocol: int
    features: int
    node: bytes
    cluster_name: str


@dataclass(frozen=True)
class Refused:
    """The node does not accept us and closes the connection."""

    error: ErrorField


GREETING = Choice({1: Hello, 2: Welcome, 3: Refused})


@dataclass(frozen=True)
class Options:
    """How a request wants to be served."""

    operation: bytes
    r: int | None = None
    w: int | None = None
    strict: bool = False
    sloppy: bool = True
    deadline_ms: int = DEADLINE_DEFAULT_MS
    retry: bool = False


def draw_operation() -> bytes:
    """A new operation id: 16 random bytes."""
    return os.urandom(16)


@dataclass(frozen=True)
class Latest:
    """A write replaces what its coordinator holds."""


@dataclass(frozen=True)
class Nothing:
    """A write replaces nothing: its value becomes a sibling of what is there."""


@dataclass(frozen=True)
class Read:
    """A write replaces exactly what was read with this context."""

    context: bytes


Replaces = Annotated[Latest | Nothing | Read, Choice({1: Latest, 2: Nothing, 3: Read})]


@dataclass(frozen=True)
class Put:
    """Stores a value."""

    bucket: BucketName
    key: bytes
    value: bytes
    replaces: Replaces
    options: Options
    expires_at_ms: int | None = None
    ttl_ms: int | None = None
    about: About = UNTOLD


@dataclass(frozen=True)
class Get:
    """Reads a key."""

    bucket: BucketName
    key: bytes
    options: Options
    about_only: bool = False


@dataclass(frozen=True)
class GetStored(Get):
    """Reads a key as it is stored, for another cluster to hold the same."""


@dataclass(frozen=True)
class Delete:
    """Deletes what a key holds."""

    bucket: BucketName
    key: bytes
    replaces: Replaces
    options: Options


@dataclass(frozen=True)
class List:
    """Lists keys of a bucket in key order."""

    bucket: BucketName
    prefix: bytes
    after: bytes | None
    limit: int
    partial: bool
    options: Options
    delimiter: bytes = b""
    quorum: bool = False


@dataclass(frozen=True)
class PutItem(Generic[Data]):
    """One put of a batch, with an operation id of its own."""

    key: Data
    value: Data
    replaces: Replaces
    operation: bytes
    expires_at_ms: int | None = None
    ttl_ms: int | None = None


@dataclass(frozen=True)
class BatchPut:
    """Stores several values; each succeeds or fails by itself."""

    bucket: BucketName
    items: tuple[PutItem, ...]
    options: Options
    about: tuple[About, ...] = ()


@dataclass(frozen=True)
class BatchGet:
    """Reads several keys; each succeeds or fails by itself."""

    bucket: BucketName
    keys: tuple[bytes, ...]
    options: Options
    about_only: bool = False


@dataclass(frozen=True)
class Increment:
    """Adds to a counter, up to 2**63 - 1."""

    by: int


@dataclass(frozen=True)
class Decrement:
    """Subtracts from a counter, up to 2**63 - 1."""

    by: int


@dataclass(frozen=True)
class Add(Generic[Data]):
    """Has elements in a set, whatever others remove at the same time."""

    elements: tuple[Data, ...]


@dataclass(frozen=True)
class Remove(Generic[Data]):
    """Takes elements out of a set, as far as the coordinator knows of their adds."""

    elements: tuple[Data, ...]


@dataclass(frozen=True)
class Assign(Generic[Data]):
    """Gives a register a value, in place of those that the coordinator knows."""

    value: Data


@dataclass(frozen=True)
class Clear:
    """Removes a field of a map."""


@dataclass(frozen=True)
class Join:
    """Has a value see all that a stored state has seen."""

    state: bytes


@dataclass(frozen=True)
class Restore:
    """Writes a value of a ``lossy-lww`` bucket that is as old as its stamp."""

    stamped: bytes
    expires_at_ms: int | None = None


class _AnyOperation(Choice):
    """An operation within an operation. What they are is looked up when one is written or read."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return OPERATION.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return OPERATION.take_kind(tag, fields)


@dataclass(frozen=True)
class FieldChange(Generic[Data]):
    """Changes one field of a map, by any operation but :class:`Fields`."""

    name: Data
    change: Annotated[Operation[Data], _AnyOperation()]


@dataclass(frozen=True)
class Fields(Generic[Data]):
    """Changes fields of a map, all or none."""

    changes: tuple[FieldChange[Data], ...]


Operation = Increment | Decrement | Add[Data] | Remove[Data] | Assign[Data] | Fields[Data] | Clear | Join | Restore
OPERATION = Choice({1: Increment, 2: Decrement, 3: Add, 4: Remove, 5: Assign, 6: Fields, 7: Clear, 8: Join, 9: Restore})


@dataclass(frozen=True)
class Update:
    """Applies an operation to a mergeable value."""

    bucket: BucketName
    key: bytes
    change: Annotated[Operation, OPERATION]
    options: Options
    about: About = UNTOLD


class _AnyRequest(Choice):
    """A request within a request. What they are is looked up when one is written or read."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return REQUEST.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return REQUEST.take_kind(tag, fields)


@dataclass(frozen=True)
class InSession:
    """A request for data as the next one of a session."""

    session: bytes
    request: Annotated[DataRequest, _AnyRequest()]


@dataclass(frozen=True)
class GetTopology:
    """Asks for nodes, addresses and layout."""


@dataclass(frozen=True)
class GetStatus:
    """Asks for the figures of the node that answers."""


@dataclass(frozen=True)
class GetDiagnosis:
    """Asks for a diagnosis of the node that answers; no sections mean all."""

    sections: tuple[str, ...]


class MergeRule(OpenEnum):
    """What becomes of concurrent versions."""

    SIBLINGS = 1
    COUNTER = 2
    SET = 3
    MAP = 4
    LOSSY_LWW = 5
    REGISTER = 6


@dataclass(frozen=True)
class AskCluster:
    """Asks for the members, and where a change of the layout stands."""

    options: Options


@dataclass(frozen=True)
class ChangeCluster:
    """Has the members agree on a step."""

    step: ChangeStep
    options: Options


_CLASSES = {1: 1, 2: 2, 3: 0, 4: 4, 5: 5}
"""The replication class of each number of copies."""


@dataclass(frozen=True)
class BucketSettings:
    """How a bucket's keys are kept. ``None`` for ``r`` or ``w`` means a majority of the owners."""

    replication_class: int = 0
    rule: MergeRule = MergeRule.SIBLINGS
    r: int | None = None
    w: int | None = None
    ttl_ms: int | None = None

    def with_n(self, n: int) -> BucketSettings:
        """The same with ``n`` copies of each key, from 1 to 5. A cluster with fewer members keeps one on each, and more as it grows.

        >>> BucketSettings().n, BucketSettings(w=4).with_n(5).n
        (3, 5)
        >>> BucketSettings().with_n(6)
        Traceback (most recent call last):
        ValueError: a bucket keeps 1 to 5 copies, not 6
        """
        if type(n) is not int or n not in _CLASSES:
            raise ValueError(f"a bucket keeps 1 to 5 copies, not {n!r}")
        return dataclasses.replace(self, replication_class=_CLASSES[n])

    @property
    def n(self) -> int | None:
        """How many copies of each key its class keeps; ``None`` for a class that this version does not know."""
        return next((n for n, known in _CLASSES.items() if known == self.replication_class), None)


@dataclass(frozen=True)
class BucketDescription:
    """A bucket and its settings."""

    name: BucketName
    settings: BucketSettings


@dataclass(frozen=True)
class CreateBucket:
    """Creates a bucket."""

    bucket: BucketDescription


@dataclass(frozen=True)
class SetBucket:
    """Changes a bucket's settings."""

    bucket: BucketDescription


@dataclass(frozen=True)
class ShowBucket:
    """Asks for one bucket."""

    name: BucketName


@dataclass(frozen=True)
class ListBuckets:
    """Asks for all buckets."""


@dataclass(frozen=True)
class AskHints:
    """Asks what a node holds for owners that were away; may stop (``True``) or resume (``False``) its handing that over."""

    paused: bool | None


@dataclass(frozen=True)
class AskTombstones:
    """Asks which deletes have left a trace at a node, and what holds their reclaim up."""


@dataclass(frozen=True)
class RepairKey:
    """Repair of one key."""

    bucket: BucketName
    key: bytes


@dataclass(frozen=True)
class RepairPartition:
    """Repair of keys of one partition, in the order of their hashes."""

    class_: int
    partition: int
    start: bytes
    """The lowest hash concerned."""


@dataclass(frozen=True)
class Repair:
    """Makes the owners of something hold the same."""

    target: Annotated[RepairKey | RepairPartition, Choice({1: RepairKey, 2: RepairPartition})]
    options: Options


@dataclass(frozen=True)
class Why:
    """Asks why a key holds what it holds."""

    bucket: BucketName
    key: bytes
    options: Options


@dataclass(frozen=True)
class ListConflicts(List):
    """Lists the keys of a bucket that hold siblings, in key order."""


@dataclass(frozen=True)
class Coding:
    """How a part of a large value is cut and spread."""

    data: int
    parity: int
    piece_bytes: int

    @property
    def cut(self) -> int:
        """The length of each piece but the last, within what a message carries."""
        return min(max(self.piece_bytes, 1), PIECE_BYTES)


@dataclass(frozen=True)
class Part:
    """A stored part of a large value."""

    id: int
    partition: int
    coding: Coding
    length: int
    """Bytes."""
    hash: bytes


@dataclass(frozen=True)
class PartPlace:
    """Where a part is to be stored."""

    id: int
    number: int
    partition: int
    coding: Coding
    holders: tuple[bytes, ...]


@dataclass(frozen=True)
class BeginUpload:
    """Begins to store a large value."""

    bucket: BucketName
    key: bytes
    options: Options


@dataclass(frozen=True)
class PlacePart:
    """Asks where a part of an upload is to be stored."""

    bucket: BucketName
    key: bytes
    upload: int
    number: int
    """The part's place in the value."""
    options: Options


@dataclass(frozen=True)
class PutPiece:
    """Brings some megabytes of a part."""

    bucket: BucketName
    key: bytes
    upload: int
    place: PartPlace
    piece: int
    """Its place in the part."""
    content: bytes
    options: Options


@dataclass(frozen=True)
class SealPart:
    """Makes a part durable, all of whose pieces have been brought."""

    bucket: BucketName
    key: bytes
    upload: int
    place: PartPlace
    length: int
    options: Options


@dataclass(frozen=True)
class GetUploadedParts:
    """Asks for the parts of an open upload that are durable."""

    bucket: BucketName
    key: bytes
    upload: int
    options: Options


@dataclass(frozen=True)
class FinishUpload:
    """Has a key show the value whose parts these are."""

    bucket: BucketName
    key: bytes
    upload: int
    parts: tuple[Part, ...]
    replaces: Replaces
    options: Options
    expires_at_ms: int | None = None
    ttl_ms: int | None = None
    about: About = UNTOLD


@dataclass(frozen=True)
class AbortUpload(GetUploadedParts):
    """Ends an upload without a value."""


@dataclass(frozen=True)
class DiscardParts(GetUploadedParts):
    """Removes the parts of an open upload whose end was never sent."""


@dataclass(frozen=True)
class ListAtRisk:
    """Lists the large values that a node counts as below full redundancy or lost."""

    after: bytes | None
    options: Options


@dataclass(frozen=True)
class GetRange:
    """Reads some bytes of a part of a large value."""

    bucket: BucketName
    key: bytes
    upload: int
    part: Part
    offset: int
    length: int
    options: Options


@dataclass(frozen=True)
class ListUploads(List):
    """Lists open uploads of a bucket in key order."""


@dataclass(frozen=True)
class TakeParts:
    """Lets an upload have the parts of another one, too."""

    bucket: BucketName
    key: bytes
    upload: int
    source: int
    """The upload that has them."""
    options: Options


@dataclass(frozen=True)
class PutFragment:
    """Brings one fragment of a piece to its holder. This client leaves the cutting to nodes."""

    bucket: BucketName
    key: bytes
    upload: int
    place: PartPlace
    piece: int
    piece_length: int
    piece_hash: bytes
    index: int
    content: bytes
    options: Options


@dataclass(frozen=True)
class LocatePart:
    """Asks who holds the fragments of a part."""

    bucket: BucketName
    key: bytes
    upload: int
    part: Part
    options: Options


READ, WRITE, ADMIN = 1, 2, 4
"""Rights of a :class:`Grant`, to be added up with ``|``."""


@dataclass(frozen=True)
class Grant:
    """Rights in one bucket, or in every one: 1 read, 2 write, 4 admin, added up."""

    bucket: BucketName | None
    rights: int


@dataclass(frozen=True)
class TokenTerms:
    """What the cluster knows of an access token."""

    name: str
    digest: bytes
    grants: tuple[Grant, ...]
    created_at_ms: int
    expires_at_ms: int | None
    in_flight: int | None = None
    rate: int | None = None


@dataclass(frozen=True)
class CreateToken:
    """Makes an access token known."""

    id: int
    terms: TokenTerms


@dataclass(frozen=True)
class ListTokens:
    """Asks for all access tokens."""


@dataclass(frozen=True)
class RevokeToken:
    """Ends an access token for good."""

    id: int
    revoked_at_ms: int


@dataclass(frozen=True)
class RevokeCertificates:
    """Gives a node a signed certificate revocation list in DER. An empty one asks only."""

    list: bytes


REQUEST = Choice(
    {
        10: Put,
        11: Get,
        12: Delete,
        13: List,
        14: BatchPut,
        15: BatchGet,
        16: Update,
        18: InSession,
        19: GetStored,
        20: GetTopology,
        21: GetStatus,
        22: GetDiagnosis,
        23: AskTasks,
        24: Repair,
        25: AskHints,
        26: AskTombstones,
        28: Why,
        29: ListConflicts,
        30: CreateBucket,
        31: SetBucket,
        32: ShowBucket,
        33: ListBuckets,
        34: AskCluster,
        35: ChangeCluster,
        40: CreateToken,
        41: ListTokens,
        42: RevokeToken,
        43: RevokeCertificates,
        50: BeginUpload,
        51: PlacePart,
        52: PutPiece,
        53: SealPart,
        54: GetUploadedParts,
        55: FinishUpload,
        56: AbortUpload,
        57: GetRange,
        58: ListUploads,
        59: TakeParts,
        80: PutFragment,
        81: LocatePart,
        82: ListAtRisk,
        83: DiscardParts,
    }
)


@dataclass(frozen=True, order=True)
class Dot:
    """The name of one write: an actor and how often it wrote."""

    actor: int
    counter: int


@dataclass(frozen=True)
class PutDone:
    """A put or delete is durable in as many places as was asked."""

    context: Annotated[bytes, Context]
    """Covers exactly this write and what it replaced. Empty when nothing exact can be said, because others wrote in between: a write
    with it replaces nothing, so read before replacing."""
    dot: Dot
    replaced: tuple[Dot, ...]
    acked_owners: int
    acked_fallbacks: int
    needed: int
    retry_checked: bool = True
    """``False``, and only in a retry: the operation may have been applied twice."""


@dataclass(frozen=True)
class Manifest:
    """What a large value consists of."""

    parts: tuple[Part, ...]


@dataclass(frozen=True)
class Version(Generic[Data]):
    """One live version."""

    dot: Dot
    value: Data
    """Empty when the value is large."""
    expires_at_ms: int | None = None
    large: Manifest | None = None
    """Of a value over 1 MiB: what it consists of. :meth:`Bucket.pieces <kvorum.aio.Bucket.pieces>` reads it."""
    about: About = dataclasses.field(default=UNTOLD, compare=False)
    left_out: int | None = None
    """The length of a value whose bytes were not asked for."""

    @property
    def written_ms(self) -> int | None:
        """When it was written, in milliseconds since 1970; ``None`` if by a release that did not keep the time."""
        return self.about.written_ms

    @property
    def content_type(self) -> str | None:
        """Its media type, if its writer has named one."""
        return self.about.description.content_type if self.about.description else None

    @property
    def tags(self) -> dict[str, str]:
        """The tags that its writer gave it."""
        return {tag.name: tag.value for tag in self.about.description.tags} if self.about.description else {}

    @property
    def size(self) -> int:
        """The bytes of the value, large or not."""
        if self.left_out is not None:
            return self.left_out
        if self.large is not None:
            return sum(part.length for part in self.large.parts)
        return len(self.value.encode() if isinstance(self.value, str) else self.value)


@dataclass(frozen=True)
class GetDone(Generic[Data]):
    """What a read found. No versions: not found."""

    versions: tuple[Version[Data], ...]
    """Ascending by dot; several are siblings."""
    context: Annotated[bytes, Context]
    """To be handed back with a write that replaces exactly these. Empty when nothing was ever written there: a write with it
    replaces nothing."""
    complete: bool
    """Whether everybody who could know more was heard. When ``False``, "not found" is not certain."""
    owners: int
    fallbacks: int
    needed: int

    @property
    def values(self) -> tuple[Data, ...]:
        """The values alone."""
        return tuple(version.value for version in self.versions)


@dataclass(frozen=True)
class CounterValue:
    """A counter."""

    negative: bool
    magnitude: int

    @property
    def value(self) -> int:
        """The number itself."""
        return -self.magnitude if self.negative else self.magnitude


@dataclass(frozen=True)
class SetValue(Generic[Data]):
    """A set: its elements, ascending."""

    elements: tuple[Data, ...]


@dataclass(frozen=True)
class RegisterValue(Generic[Data]):
    """A register: one value, those of concurrent assignments, or none."""

    values: tuple[Data, ...]


class _AnyJoined(Choice):
    """A value within a map. What they are is looked up when one is written or read."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return JOINED.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return JOINED.take_kind(tag, fields)


@dataclass(frozen=True)
class JoinedField(Generic[Data]):
    """A field of a map."""

    name: Data
    value: Annotated[Joined[Data], _AnyJoined()]


@dataclass(frozen=True)
class MapValue(Generic[Data]):
    """A map: its fields, ascending by name."""

    fields: tuple[JoinedField[Data], ...]


@dataclass(frozen=True)
class OtherValue:
    """A kind of value that a later version added."""

    code: int


Joined = CounterValue | SetValue[Data] | MapValue[Data] | RegisterValue[Data] | OtherValue
JOINED = Choice({2: CounterValue, 3: SetValue, 4: MapValue, 6: RegisterValue}, OtherValue)


@dataclass(frozen=True)
class UpdateDone(Generic[Data]):
    """An operation is durable in as many places as was asked."""

    dot: Dot
    acked_owners: int
    acked_fallbacks: int
    needed: int
    retry_checked: bool = True
    """``False``, and only in a retry: the operation may have been applied twice."""
    value: Annotated[Joined[Data], JOINED] | None = None
    """Of a counter what its coordinator holds now; ``None`` of other values."""


@dataclass(frozen=True)
class MergedDone(Generic[Data]):
    """What a read of a mergeable value found."""

    value: Annotated[Joined[Data], JOINED] | None
    """What all owners that were heard hold together; ``None``: not found."""
    context: Annotated[bytes, Context]
    """To be handed back with a delete of exactly this. Empty when nothing was ever written there."""
    complete: bool
    """Whether everybody who could know more was heard. When ``False``, "not found" is not certain."""
    owners: int
    fallbacks: int
    needed: int
    written_ms: int | None = dataclasses.field(default=None, compare=False)
    """When it was last changed, as :attr:`Version.written_ms`."""


@dataclass(frozen=True)
class ListItem(Generic[Data]):
    """A listed key, with how many live versions the answering owner holds, and their bytes."""

    key: Data
    siblings: int
    value_bytes: int


@dataclass(frozen=True)
class ListDone(Generic[Data]):
    """A page of keys in key order."""

    items: tuple[ListItem[Data], ...]
    next: Data | None
    """To be given as ``after`` for the next page; ``None`` behind the last."""
    uncovered: tuple[int, ...]
    """Partitions that nobody could be asked for; only when a partial page was allowed."""
    prefixes: tuple[Data, ...] = ()
    """What keys were rolled up into, in order, each with the delimiter at its end."""


@dataclass(frozen=True)
class ConflictsDone(ListDone[bytes]):
    """A page of keys that hold siblings."""


@dataclass(frozen=True)
class Failed:
    """A request, or one item of a batch, that was not carried out as asked."""

    error: ErrorField


@dataclass(frozen=True)
class BatchPutDone:
    """What became of a batch of puts, in the order of its items."""

    outcomes: tuple[Annotated[PutDone | Failed, Choice({1: PutDone, 2: Failed})], ...]


@dataclass(frozen=True)
class BatchGetDone(Generic[Data]):
    """What became of a batch of gets, in the order of its keys."""

    outcomes: tuple[
        Annotated[GetDone[Data] | Failed | MergedDone[Data], Choice({1: GetDone, 2: Failed, 3: MergedDone})], ...
    ]


@dataclass(frozen=True)
class Done:
    """Done, and there is nothing to say about it."""


@dataclass(frozen=True)
class TopologyNode:
    """A member of the cluster."""

    id: bytes
    name: str
    zone: str
    weight: int
    peer_address: str
    client_address: str
    admin_address: str
    up: bool


@dataclass(frozen=True)
class LayoutName:
    """A layout's name."""

    lineage: int
    version: int
    hash: bytes


@dataclass(frozen=True)
class TopologyDone:
    """The cluster as the answering node knows it."""

    cluster_name: str
    node: bytes
    nodes: tuple[TopologyNode, ...]
    layout_name: LayoutName
    layout: bytes
    partitions: int


class DiskRoom(OpenEnum):
    """How much room a node's disk has."""

    NOT_KNOWN = 0
    ENOUGH = 1
    LOW = 2
    FULL = 3


class DiskFault(OpenEnum):
    """Why a node's disk does not accept fragments of large values."""

    NO_INODES = 1
    NO_SPACE = 2
    READ_ONLY = 3
    NO_PERMISSION = 4
    IO = 5


@dataclass(frozen=True)
class CertificateErrors:
    """Why others refuse a node's certificate, and why it cannot use its certificate files."""

    in_use: str | None
    files: str | None


@dataclass(frozen=True)
class NodeStatus:
    """One node's figures."""

    node: bytes
    name: str
    version: str
    run: int
    uptime_ms: int
    keys: int
    log_bytes: int
    live_bytes: int
    index_backlog: int
    refilling: bool
    requests: int
    hinted_keys: int = 0
    certificate_expires_at_ms: int = 0
    disk_free_bytes: int = 0
    disk: DiskRoom = DiskRoom.NOT_KNOWN
    clock_ahead_ms: int = 0
    clock_behind_ms: int = 0
    index_bytes: int = 0
    index_limit_bytes: int = 0
    disk_fault: DiskFault | None = None
    certificate_errors: CertificateErrors | None = None


@dataclass(frozen=True)
class PeerStatus:
    """A peer as the answering node sees it."""

    node: bytes
    name: str
    up: bool
    p95_us: int = 0
    hinted_keys: int = 0
    hinted_ms: int = 0
    may_lack: bool = False
    uncompared: bool = False


@dataclass(frozen=True)
class TaskStatus:
    """A background task."""

    name: str
    done: int
    total: int
    paused: bool
    waits_for: str | None = None


@dataclass(frozen=True)
class ValueCount:
    """A number of large values, as one node sees them."""

    known: int
    counted: int
    """Those that no other node counts."""


@dataclass(frozen=True)
class LargeValueStatus:
    """The large values of which one node holds fragments."""

    fragments: int
    size: int
    """Bytes."""
    is_starting: bool
    unchecked: int
    at_risk: ValueCount
    lost: ValueCount


@dataclass(frozen=True)
class StatusDone:
    """The figures of the node that answers, its view of its peers, and its tasks."""

    node: NodeStatus
    peers: tuple[PeerStatus, ...]
    tasks: tuple[TaskStatus, ...]
    below_quorum: int = 0
    degraded: int = 0
    large: LargeValueStatus | None = None


@dataclass(frozen=True)
class HoldsNothing:
    """An owner has no record of a key."""


@dataclass(frozen=True)
class HoldsRecord:
    """What an owner holds of a key."""

    values: int
    size: int
    """Bytes."""
    digest: bytes


@dataclass(frozen=True)
class HoldsDamaged:
    """An owner cannot read its record of a key."""


HOLDING = Choice({1: HoldsNothing, 2: HoldsRecord, 3: HoldsDamaged})
Holding = HoldsNothing | HoldsRecord | HoldsDamaged


@dataclass(frozen=True)
class RepairedOwner:
    """What a repair found and did at one owner."""

    node: bytes
    before: Annotated[Holding, HOLDING] | None
    given: int
    size: int
    """Bytes of the records that it was given."""
    cause: OwnerCause | None
    """Why it is not known to hold what the others hold."""


@dataclass(frozen=True)
class RepairedValue:
    """Whether the bytes of a large value are whole."""

    dot: Dot
    parts: int
    lacking: int
    """Parts of which some fragment was found nowhere."""
    unreadable: int
    """Those of them of which too little was found to compute it."""
    silent: tuple[bytes, ...]
    """Nodes that did not say what they hold."""


@dataclass(frozen=True)
class RepairDone:
    """What a repair found and did."""

    owners: tuple[RepairedOwner, ...]
    after: Annotated[Holding, HOLDING] | None
    compared: int
    differing: int
    left: int
    next: bytes | None
    """The hash at which the next step begins."""
    large: tuple[RepairedValue, ...] | None = None
    """The large values of a key, where they could be found out."""


@dataclass(frozen=True)
class TargetHints:
    """What a node holds for one owner."""

    node: bytes
    name: str
    up: bool
    keys: int
    size: int
    """Bytes."""
    bearing: int
    oldest_ms: int


@dataclass(frozen=True)
class HintsDone:
    """What a node holds for owners that were away."""

    paused: bool
    keys: int
    unread: int
    bearing: int
    bearing_bytes: int
    spare_bytes: int
    delivered: int
    dropped: int
    refused: int
    damaged: int
    targets: tuple[TargetHints, ...]
    unreadable: int = 0
    unread_bytes: int = 0
    spare_refused: int = 0


@dataclass(frozen=True)
class DiagnosisSection:
    """A part of a diagnosis, for a person to read."""

    name: str
    text: str


@dataclass(frozen=True)
class Diagnosis:
    """A diagnosis of one node."""

    sections: tuple[DiagnosisSection, ...]


@dataclass(frozen=True)
class Buckets:
    """Buckets with their settings, ascending by name."""

    buckets: tuple[BucketDescription, ...]


@dataclass(frozen=True)
class ListedToken:
    """An access token as it is listed."""

    id: int
    name: str
    grants: tuple[Grant, ...]
    created_at_ms: int
    expires_at_ms: int | None
    revoked_at_ms: int | None
    in_flight: int | None = None
    rate: int | None = None


@dataclass(frozen=True)
class RevocationLists:
    """The certificate revocation lists that a node enforces, in DER."""

    lists: tuple[bytes, ...]


@dataclass(frozen=True)
class Tokens:
    """One access token or all of them."""

    tokens: tuple[ListedToken, ...]


@dataclass(frozen=True)
class Placed:
    """Where a part is to be stored."""

    place: PartPlace


@dataclass(frozen=True)
class PieceDone:
    """A piece has come."""

    hash: bytes
    """Of what came."""


@dataclass(frozen=True)
class Sealed:
    """A part is durable."""

    part: Part


@dataclass(frozen=True)
class UploadedPart:
    """A part that an open upload has."""

    number: int
    part: Part


@dataclass(frozen=True)
class UploadedParts:
    """The durable parts of an open upload, ascending by number. One that was sent twice may stand there twice."""

    parts: tuple[UploadedPart, ...]


@dataclass(frozen=True)
class PartHolders:
    """Who holds each fragment of a part, as far as is known."""

    holders: tuple[bytes | None, ...]


@dataclass(frozen=True)
class ValueAtRisk:
    """A large value that is below full redundancy or lost."""

    bucket: BucketName
    key: bytes
    upload: int
    is_lost: bool


@dataclass(frozen=True)
class AtRiskPage:
    """A page of large values that are below full redundancy or lost."""

    values: tuple[ValueAtRisk, ...]
    next: bytes | None


@dataclass(frozen=True)
class RangeDone:
    """The bytes that were asked for."""

    content: bytes


@dataclass(frozen=True)
class OpenUpload(Generic[Data]):
    """An upload that has neither become a value nor been given up."""

    key: Data
    upload: int
    begun_ms: int
    """When it was begun, since 1970."""


@dataclass(frozen=True)
class UploadsDone(Generic[Data]):
    """A page of open uploads in key order."""

    uploads: tuple[OpenUpload[Data], ...]
    next: Data | None
    """To be given as ``after`` for the next page; ``None`` behind the last."""
    uncovered: tuple[int, ...]
    """Partitions that nobody could be asked for; only when a partial page was allowed."""


class _AnyResponse(Choice):
    """An answer within an answer. What they are is looked up when one is written or read."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return RESPONSE.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return RESPONSE.take_kind(tag, fields)


@dataclass(frozen=True)
class StoredDone(GetDone[bytes]):
    """What a key holds as it is stored."""


@dataclass(frozen=True)
class SessionDone:
    """A request of a session succeeded."""

    session: bytes
    """For the session's next request."""
    response: Annotated[DataResponse, _AnyResponse()]


DataResponse = PutDone | GetDone | ListDone | BatchPutDone | BatchGetDone | UpdateDone | MergedDone
RESPONSE = Choice(
    {
        1: Failed,
        2: Done,
        10: PutDone,
        11: GetDone,
        13: ListDone,
        14: BatchPutDone,
        15: BatchGetDone,
        16: UpdateDone,
        17: MergedDone,
        18: SessionDone,
        19: StoredDone,
        20: TopologyDone,
        21: StatusDone,
        22: Diagnosis,
        23: TasksDone,
        24: RepairDone,
        25: HintsDone,
        26: TombstonesDone,
        28: WhyDone,
        29: ConflictsDone,
        30: Buckets,
        34: ClusterDone,
        40: Tokens,
        43: RevocationLists,
        51: Placed,
        52: PieceDone,
        53: Sealed,
        54: UploadedParts,
        57: RangeDone,
        58: UploadsDone,
        81: PartHolders,
        82: AtRiskPage,
    }
)

UploadRequest = (
    BeginUpload | PlacePart | PutPiece | SealPart | GetUploadedParts | FinishUpload | AbortUpload | GetRange | TakeParts
    | PutFragment | LocatePart | DiscardParts
)  # fmt: skip
DataRequest = Put | Get | GetStored | Delete | List | BatchPut | BatchGet | Update | UploadRequest
Request = (
    DataRequest | InSession | GetTopology | GetStatus | GetDiagnosis | CreateBucket | SetBucket | ShowBucket | ListBuckets
    | AskTasks | AskHints | AskTombstones | Repair | Why | ListConflicts | CreateToken | ListTokens | RevokeToken
    | AskCluster | ChangeCluster | ListAtRisk | RevokeCertificates
)  # fmt: skip
Response = (
    DataResponse | Failed | Done | SessionDone | TopologyDone | StatusDone | Diagnosis | TasksDone | RepairDone | HintsDone
    | TombstonesDone | WhyDone | ConflictsDone | Buckets | Tokens | StoredDone | Placed | PieceDone | Sealed | UploadedParts
    | RangeDone | UploadsDone | PartHolders | ClusterDone | AtRiskPage | RevocationLists
)  # fmt: skip


def with_options(request: DataRequest, deadline_ms: int, retry: bool) -> DataRequest:
    """The same request with the time that is left and whether it was sent before."""
    options = dataclasses.replace(request.options, deadline_ms=deadline_ms, retry=retry)
    return dataclasses.replace(request, options=options)


def needs(request: Request) -> int:
    """The features that a node must have to carry a request out whole. Any other would leave something out without a word, or
    refuse it without saying who is old."""
    if isinstance(request, InSession):
        return needs(request.request)
    if isinstance(request, Put | Update | FinishUpload) and request.about != UNTOLD:
        return ABOUT
    if isinstance(request, BatchPut) and any(about != UNTOLD for about in request.about):
        return ABOUT
    if isinstance(request, BeginUpload | ListUploads):
        return LARGE_VALUES
    if isinstance(request, ListAtRisk | DiscardParts):
        return REDUNDANCY
    if isinstance(request, List) and (request.delimiter or request.quorum):
        return LISTINGS
    if isinstance(request, AskCluster | ChangeCluster):
        return EPOCHS
    return 0
