"""Why the members or the layout were not changed: the reasons of :class:`kvorum.errors.ChangeRefused`.

>>> print(NoMajority(needed=2, got=1))
2 members must agree, but only 1 can vote
"""

from dataclasses import dataclass
from typing import ClassVar

from kvorum.wire import Choice


class ChangeRefusal:
    """Why a step was not taken."""

    _text: ClassVar[str]

    def __str__(self) -> str:
        return self._text.format(**vars(self))


@dataclass(frozen=True)
class UnderWay(ChangeRefusal):
    """The last change has not ended."""

    _text = "another change is under way: wait for it to finish, or cancel it"


@dataclass(frozen=True)
class Outdated(ChangeRefusal):
    """The layout was planned before another change."""

    _text = "the cluster has changed since this was planned: plan again"


@dataclass(frozen=True)
class NothingToCancel(ChangeRefusal):
    """No data is being copied."""

    _text = "there is no change to cancel: no data is being copied"


@dataclass(frozen=True)
class NoMajority(ChangeRefusal):
    """Too few voting members are reachable."""

    _text = "{needed} members must agree, but only {got} can vote"
    needed: int
    got: int


@dataclass(frozen=True)
class NoMember(ChangeRefusal):
    """The node is not a member, or is leaving."""

    _text = "{node} is not a member, or is leaving the cluster"
    node: str


@dataclass(frozen=True)
class Running(ChangeRefusal):
    """A running node that holds data cannot be declared lost."""

    _text = "{node} is running: remove it with `kv cluster leave`, or stop it first"
    node: str


@dataclass(frozen=True)
class BadLayout(ChangeRefusal):
    """The layout does not fit the cluster, or a number of copies is out of range."""

    _text = "the layout is invalid, or does not match the cluster's partitions, replication classes and machines"


@dataclass(frozen=True)
class TooFewOwners(ChangeRefusal):
    """A bucket's requests would wait for more owners than there are."""

    _text = "bucket {bucket} needs {needed} owners"
    bucket: str
    needed: int


@dataclass(frozen=True)
class LostOwner(ChangeRefusal):
    """The layout still names a member that is lost."""

    _text = "{node} is lost: replace it, or remove it with `kv cluster leave`"
    node: str


@dataclass(frozen=True)
class NobodyLeft(ChangeRefusal):
    """No member with data would remain."""

    _text = "no member that holds data would be left"


@dataclass(frozen=True)
class NotEncrypted(ChangeRefusal):
    """A member's settings do not say that its disks are encrypted."""

    _text = "{node} runs without the setting `encryption`"
    node: str


@dataclass(frozen=True)
class OtherRefusal(ChangeRefusal):
    """A reason that a later version added."""

    _text = "reason {code} of a later version"
    code: int


CHANGE_REFUSAL = Choice(
    {
        1: UnderWay,
        2: Outdated,
        3: NothingToCancel,
        4: NoMajority,
        5: NoMember,
        6: Running,
        7: BadLayout,
        8: TooFewOwners,
        9: LostOwner,
        10: NobodyLeft,
        11: NotEncrypted,
    },
    OtherRefusal,
)
