"""Messages for membership and rebalancing, as used by ``kv cluster``: section 20 of ``protocol/README.md``."""

from dataclasses import dataclass
from typing import Annotated

from kvorum.errors import OpenEnum
from kvorum.wire import Choice


@dataclass(frozen=True)
class Move:
    """Rebalances to a new layout. Members dropped from the layout leave the cluster."""

    layout: bytes


@dataclass(frozen=True)
class Cancel:
    """Returns to the active layout. Possible only while copying."""


@dataclass(frozen=True)
class Lose:
    """Declares members permanently lost."""

    nodes: tuple[bytes, ...]
    anew: bool
    """Forced recovery: starts a new generation, which needs all remaining members instead of a majority."""


@dataclass(frozen=True)
class AddClass:
    """Adds a layout table for another replication factor."""

    n: int


@dataclass(frozen=True)
class AllowConsensus:
    """Allows ``consensus`` buckets. Releases without them can no longer be members."""


@dataclass(frozen=True)
class StartCatalog:
    """Starts the catalog of buckets and tokens, which finishes an upgrade. Releases without it can no longer be members."""


@dataclass(frozen=True)
class RequireEncryption:
    """Requires encrypted disks, for good. Nodes without the setting ``encryption`` can no longer be members."""


ChangeStep = Annotated[
    Move | Cancel | Lose | AddClass | AllowConsensus | StartCatalog | RequireEncryption,
    Choice({1: Move, 2: Cancel, 3: Lose, 4: AddClass, 5: AllowConsensus, 6: StartCatalog, 7: RequireEncryption}),
]


class ChangePhase(OpenEnum):
    """The phase of a layout change."""

    RESTING = 1
    COPYING = 2
    HANDING_OVER = 3


class MemberState(OpenEnum):
    """The membership state of a node."""

    MEMBER = 1
    LEAVING = 2
    GONE = 3


@dataclass(frozen=True)
class FragmentsLeft:
    """The fragments of large values on one node."""

    held: int
    to_move: int


@dataclass(frozen=True)
class Duty:
    """A member's migration progress in the current epoch."""

    done: bool
    partitions_done: int
    partitions: int
    records: int
    size: int
    """Bytes of those records."""
    fragments: FragmentsLeft | None


@dataclass(frozen=True)
class ClusterMember:
    """A member of the cluster, or a former one."""

    id: bytes
    name: str
    zone: str
    weight: int
    client_address: str
    state: MemberState
    up: bool
    can_change: bool
    duty: Duty | None
    """``None`` if it did not answer."""
    is_unlisted: bool = False
    """It has a new store, and does not count towards the majority that a change needs."""


@dataclass(frozen=True)
class ClusterDone:
    """The responding node's epoch and the progress reported by the members."""

    epoch: int
    lineage: int
    next_version: int
    phase: ChangePhase
    layout: bytes
    other: bytes | None
    """While copying, the new layout. While handing over, the previous or cancelled one."""
    is_stuck: bool
    members: tuple[ClusterMember, ...]
