"""The messages about members and changes of the layout: section 20 of ``protocol/README.md``. ``kv cluster`` plans and orders changes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from kvorum.errors import OpenEnum
from kvorum.wire import Choice


@dataclass(frozen=True)
class Move:
    """Moves the data to another layout. Members that it does not name any more leave the cluster."""

    layout: bytes


@dataclass(frozen=True)
class Cancel:
    """Goes back to the layout that serves, while the data is still being copied."""


@dataclass(frozen=True)
class Lose:
    """These members will never come back."""

    nodes: tuple[bytes, ...]
    anew: bool
    """Begin a new lineage, which needs no majority but every member that is left."""


@dataclass(frozen=True)
class AddClass:
    """Gives the layout a table for buckets with so many copies."""

    n: int


ChangeStep = Annotated[Move | Cancel | Lose | AddClass, Choice({1: Move, 2: Cancel, 3: Lose, 4: AddClass})]


class ChangePhase(OpenEnum):
    """Where a change of the layout stands."""

    RESTING = 1
    COPYING = 2
    HANDING_OVER = 3


class MemberState(OpenEnum):
    """Whether a member stays."""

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
    """How far a member is with what its epoch asks of it."""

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


@dataclass(frozen=True)
class ClusterDone:
    """The epoch of the node that was asked, and what the members told it."""

    epoch: int
    lineage: int
    next_version: int
    phase: ChangePhase
    layout: bytes
    other: bytes | None
    """While copying the new layout; while handing over the one that was left, or cancelled."""
    is_stuck: bool
    members: tuple[ClusterMember, ...]
