"""The client's exceptions.

Each error code of the protocol has its own class. :attr:`~KvorumError.not_applied` says whether it is *certain* that nothing was
applied, and :attr:`~KvorumError.retry` says whether the same request may succeed later.

>>> NoSuchBucket().not_applied
True
>>> OutcomeUnknown(operation=bytes(16)).not_applied
False
>>> Overloaded(retry_after_ms=50).retry
Retry(after_ms=50, refresh=False)
>>> NoSuchBucket().retry is None
True
"""

import enum
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from kvorum.refusals import CHANGE_REFUSAL, ChangeRefusal
from kvorum.wire import Choice, Name


@dataclass(frozen=True)
class Retry:
    """What to do before the same request is sent again, under the same operation id."""

    after_ms: int = 0
    """The minimum delay."""
    refresh: bool = False
    """Ask for the topology first."""


class OpenEnum(enum.IntEnum):
    """An enum that also accepts unknown values from later versions."""

    @classmethod
    def _missing_(cls, value: object) -> Any:
        if not isinstance(value, int):
            return None
        unknown = int.__new__(cls, value)
        unknown._name_ = f"UNKNOWN_{value}"
        unknown._value_ = value
        return unknown


class OwnerCause(OpenEnum):
    """Why an owner does not count towards the quorum."""

    UNREACHABLE = 1
    TIMED_OUT = 2
    OVERLOADED = 3
    DAMAGED = 4
    REFILLING = 5
    WRONG_LAYOUT = 6
    STOPPING = 7
    DISK_FULL = 8
    NOT_AN_OWNER = 9
    OVERSIZED = 10
    CLOCK_SKEW = 11
    DISK_ERROR = 12
    BUCKET_CLOSED = 15
    STALLED = 16
    CATALOG_LOST = 17


class ContextReason(OpenEnum):
    """Why a context was not accepted."""

    MALFORMED = 1
    VERSION = 2
    TAG = 3
    KEY = 4


class Argument(OpenEnum):
    """The argument that is wrong."""

    MALFORMED = 1
    READ_QUORUM = 2
    WRITE_QUORUM = 3
    DEADLINE = 4
    CLASS = 5
    FIXED_SETTING = 6
    NOTHING_TO_DELETE = 7
    EMPTY = 8
    UNKNOWN_REQUEST = 9
    EXPIRED = 10
    TOKEN = 11
    RIGHTS = 12
    STRICT_WRITE_QUORUM = 13
    TOKEN_LIMIT = 14
    RULE = 15
    FIELD_KIND = 16
    FIELD = 17
    AMOUNT = 18
    SESSION = 19
    PART = 20
    ABOUT = 21
    COPIES = 22
    REVOCATION_LIST = 23
    CONDITION = 24
    OPERATION_TIME = 25
    MAJORITY = 26
    VERSIONING = 27
    DEFAULT_BUCKET = 28
    TOKEN_TIME = 35
    S3_STATE = 36
    INLINE_BYTES = 37
    NO_OBJECT_LOCK = 38
    OBJECT_LOCK = 39
    RETENTION = 40
    LOCKED_EXPIRY = 41
    UNFINISHED_UPGRADE = 42


_REMEDIES = {
    Argument.COPIES: "a value over 1 MiB needs a bucket with 3 copies or more",
    Argument.CONDITION: "a condition needs a bucket with the rule consensus",
    Argument.OPERATION_TIME: "use an id from kvorum.draw_operation(), and check that the clock is not over a minute fast",
    Argument.VERSIONING: "versions need a consensus bucket; once enabled, versioning can only be suspended",
    Argument.DEFAULT_BUCKET: "the bucket default cannot be deleted",
    Argument.TOKEN_TIME: "the token's creation time is too old or too far ahead: check this machine's clock",
    Argument.S3_STATE: "this bucket holds the S3 gateways' records, which must not expire, keep versions or have a quota",
    Argument.NO_OBJECT_LOCK: "a retention or a legal hold needs a value in a bucket with Object Lock",
    Argument.OBJECT_LOCK: "a bucket with Object Lock keeps versioning enabled, and has no time to live",
    Argument.RETENTION: "a retention lasts at most 10 years in compliance mode, and 1,000 in governance mode",
    Argument.LOCKED_EXPIRY: "a locked version cannot have a time to live",
    Argument.UNFINISHED_UPGRADE: "the cluster's upgrade is not finished: run kv cluster upgrade finish",
    Argument.MAJORITY: "a consensus bucket keeps 3 copies or more and always uses a majority: leave out r and w",
}


class Limit(OpenEnum):
    """What is too large."""

    VALUE = 1
    BATCH = 2
    PAGE = 3
    ANSWER = 4
    BUCKETS = 5
    TOKENS = 6
    GRANTS = 7
    RECORD = 8
    MERGEABLE = 9
    ITEMS = 10
    PARTS = 11
    TOKEN_BYTES = 15


class AccessReason(OpenEnum):
    """Why authentication failed."""

    NOTHING = 1
    WRONG = 2
    EXPIRED = 3
    REVOKED = 4


@dataclass(frozen=True)
class NeededRights:
    """Rights on a bucket, as a bit mask: 1 read, 2 write, 4 admin, 8 unlock."""

    bucket: Annotated[str, Name]
    rights: int


@dataclass(frozen=True)
class NeededOperator:
    """The operator's client certificate: no token allows this."""


@dataclass(frozen=True)
class NeededOther:
    """Something that a later version asks for."""

    code: int


Needed = Annotated[
    NeededRights | NeededOperator | NeededOther, Choice({1: NeededRights, 2: NeededOperator}, NeededOther)
]


@dataclass(frozen=True)
class OwnerFailure:
    """An owner that does not count towards the quorum."""

    node: bytes
    cause: OwnerCause


class KvorumError(Exception):
    """The base class of all cluster errors."""

    not_applied: ClassVar[bool] = True
    """Whether it is certain that nothing was applied."""

    operation_id: bytes | None = None
    """The id of the failed operation. Retry with it so that the write takes effect once."""

    @property
    def retry(self) -> Retry | None:
        """What to do before trying again; ``None`` when the same request fails again."""
        return None


class ProtocolError(KvorumError):
    """The response violates the protocol. A write may have been applied."""

    not_applied = False


class ConnectError(KvorumError):
    """No node was reachable, or all refused the connection. At most a greeting was sent."""

    def __init__(self, text: str, refusal: RequestError | None = None) -> None:
        super().__init__(text)
        self.refusal = refusal
        """The error from a node that refused the connection, such as :class:`Unauthenticated`."""

    @property
    def retry(self) -> Retry | None:
        return Retry(refresh=True)


class NoAnswer(KvorumError):
    """A read got no response before the deadline."""

    @property
    def retry(self) -> Retry | None:
        return Retry(refresh=True)


class LeaseHeld(KvorumError):
    """Another holder has the lease."""

    def __init__(self, holder: bytes) -> None:
        super().__init__(holder)
        self.holder = holder
        """The value of the lease's key, which describes the holder."""

    def __str__(self) -> str:
        return f"the lease is held by {self.holder[:200].decode(errors='replace')}"


class LeaseLost(KvorumError):
    """A lease was lost before the end of its ``with`` block, so another holder may have worked at the same time."""

    not_applied = False


class RequestError(KvorumError):
    """An error that a node sent."""

    code: ClassVar[int] = 0
    _advice: ClassVar[Retry | None] = None
    _text: ClassVar[str] = "failed"

    explanation: str | None = None
    """A more detailed message from the client, which replaces the default text."""

    @property
    def retry(self) -> Retry | None:
        return self._advice

    def __str__(self) -> str:
        return self.explanation or self._text.format(**vars(self))


@dataclass(eq=False)
class Unavailable(RequestError):
    """Too few nodes are reachable for the quorum. Nothing was applied."""

    code = 1
    _advice = Retry()
    _text = "too few nodes are available: got {got} of the {needed} answers needed"
    needed: int
    got: int
    causes: tuple[OwnerFailure, ...]


@dataclass(eq=False)
class AppliedBelowW(RequestError):
    """The write is durable on fewer nodes than requested. It may still reach more."""

    code = 2
    not_applied = False
    _advice = Retry()
    _text = "stored on only {got} of the {needed} nodes needed; retry the operation"
    needed: int
    got: int
    operation: bytes
    causes: tuple[OwnerFailure, ...]


@dataclass(eq=False)
class OutcomeUnknown(RequestError):
    """The write may have been applied or not."""

    code = 3
    not_applied = False
    _advice = Retry()
    _text = "outcome unknown; retry the operation"
    operation: bytes


@dataclass(eq=False)
class Overloaded(RequestError):
    """Queues are full. Nothing was applied."""

    code = 4
    _text = "overloaded: retry in {retry_after_ms} ms"
    retry_after_ms: int

    @property
    def retry(self) -> Retry | None:
        return Retry(after_ms=self.retry_after_ms)


@dataclass(eq=False)
class BadContext(RequestError):
    """The context was not accepted. Nothing was applied. Read the key again."""

    code = 5
    _text = "bad context: {reason.name}"
    reason: ContextReason


@dataclass(eq=False)
class NoSuchBucket(RequestError):
    """The bucket does not exist. Nothing was applied."""

    code = 6
    _text = "no such bucket"


@dataclass(eq=False)
class BucketExists(RequestError):
    """The bucket exists already. Nothing was applied."""

    code = 7
    _text = "the bucket exists already"


@dataclass(eq=False)
class InvalidArgument(RequestError):
    """The request is invalid. Nothing was applied."""

    code = 8
    _text = "invalid: {argument.name}"
    argument: Argument

    def __str__(self) -> str:
        why = f": {_REMEDIES[self.argument]}" if self.argument in _REMEDIES else ""
        return super().__str__() + why


@dataclass(eq=False)
class TooLarge(RequestError):
    """Something is over its limit. Nothing was applied."""

    code = 9
    _text = "{what.name}: {size}, at most {limit}"
    what: Limit
    size: int
    limit: int


@dataclass(eq=False)
class TooManySiblings(RequestError):
    """The key has too many siblings for a write that replaces none of them: read and resolve them first."""

    code = 10
    _text = "too many siblings: read and resolve them first"


@dataclass(eq=False)
class DeadlineExceeded(RequestError):
    """The deadline passed before anything was applied."""

    code = 11
    _advice = Retry()
    _text = "deadline exceeded"


@dataclass(eq=False)
class WrongLayout(RequestError):
    """Nodes briefly disagree about the layout. Nothing was applied."""

    code = 12
    _advice = Retry(refresh=True)
    _text = "the layout has changed"


@dataclass(eq=False)
class Moved(RequestError):
    """The data lives elsewhere now. Nothing was applied."""

    code = 13
    _advice = Retry(refresh=True)
    _text = "the data has moved"


@dataclass(eq=False)
class Damaged(RequestError):
    """The stored data is corrupt, and no intact copy is reachable."""

    code = 14
    _text = "the stored data is damaged"


@dataclass(eq=False)
class NotAllowed(RequestError):
    """The client may not do this. Nothing was applied."""

    code = 15
    _text = "not allowed"


@dataclass(eq=False)
class UnsupportedVersion(RequestError):
    """No common protocol version: update the older side."""

    code = 16
    _text = "the node speaks protocol versions {min} to {max}"
    min: int
    max: int


@dataclass(eq=False)
class Uncovered(RequestError):
    """A listing would have gaps. Ask for a partial one, or retry."""

    code = 17
    _advice = Retry()
    _text = "{partitions} partitions have too few reachable replicas"
    partitions: int


@dataclass(eq=False)
class DiskFull(RequestError):
    """The disk has no room for writes. Nothing was applied. Deletes still work."""

    code = 18
    _text = "the disk is full"


@dataclass(eq=False)
class Stopping(RequestError):
    """The node is stopping. Nothing was applied. Ask another node."""

    code = 19
    _advice = Retry()
    _text = "the node is stopping"


@dataclass(eq=False)
class Unauthenticated(RequestError):
    """Authentication failed. Nothing was applied. Connect again with a valid token or certificate."""

    code = 20
    _text = "authentication failed: {reason.name}"
    reason: AccessReason


@dataclass(eq=False)
class Forbidden(RequestError):
    """The client's token does not allow this. Nothing was applied."""

    code = 21
    _text = "not allowed: this needs {needed}"
    needed: Needed


@dataclass(eq=False)
class NoSuchToken(RequestError):
    """There is no access token of this id. Nothing was applied."""

    code = 22
    _text = "no such access token"


class _Refusal(Choice):
    """A nested error. The type is recursive, so its variants are looked up lazily."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return Choice(ERRORS).put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return Choice(ERRORS, UnknownError).take_kind(tag, fields)


@dataclass(eq=False)
class EarlierAttemptUnknown(RequestError):
    """This attempt was refused and applied nothing; but it is a retry, and an earlier attempt may have been applied."""

    code = 23
    not_applied = False
    _text = "an earlier attempt may have been applied, this one was refused: {refusal}"
    operation: bytes
    refusal: Annotated[RequestError, _Refusal()]

    @property
    def retry(self) -> Retry | None:
        return self.refusal.retry


@dataclass(eq=False)
class ClockSkew(RequestError):
    """In a ``lossy-lww`` bucket, the coordinator's clock differs from most other owners' clocks. Nothing was applied."""

    code = 24
    _advice = Retry()
    _text = "the coordinator's clock is {skew_ms} ms off"
    skew_ms: int


@dataclass(eq=False)
class SessionUnmet(RequestError):
    """The session has seen versions that no reachable node holds. Retry, or start a new session."""

    code = 25
    _advice = Retry()
    _text = "the versions that this session has seen are unreachable: {heard} of {of} nodes answered"
    heard: int
    of: int
    causes: tuple[OwnerFailure, ...]


@dataclass(eq=False)
class LargeValue(RequestError):
    """The value is over 1 MiB: get it with ``any_size=True``, and read it with :meth:`Bucket.pieces <kvorum.aio.Bucket.pieces>`."""

    code = 26
    _text = "the value is large: get it with any_size=True, and read it with Bucket.pieces"


@dataclass(eq=False)
class NoSuchUpload(RequestError):
    """The upload was aborted, finished with another value, or never started. Store the value again."""

    code = 27
    _text = "no such upload"


@dataclass(eq=False)
class PartsMissing(RequestError):
    """These parts of a large value have too few durable fragments. Nothing was applied."""

    code = 28
    _text = "parts of the value are missing: {numbers}"
    numbers: tuple[int, ...]


@dataclass(eq=False)
class Replaced(RequestError):
    """The value was replaced or deleted during the read, so the bytes read are incomplete. Read the key again."""

    code = 29
    _text = "the value was replaced while it was read"


@dataclass(eq=False)
class OldNode(RequestError):
    """A member runs a release that does not support the request, or has never run. Nothing was applied. Upgrade or start it."""

    code = 30
    _text = "the node {node} runs a release that does not support this request, or the others have not heard from it"
    node: str


@dataclass(eq=False)
class ChangeRefused(RequestError):
    """The membership or layout change is not possible now. Nothing was applied. See :mod:`kvorum.refusals` for the reasons."""

    code = 31
    _text = "not changed: {reason}"
    reason: Annotated[ChangeRefusal, CHANGE_REFUSAL]


@dataclass(eq=False)
class MemoryFull(RequestError):
    """The key is new, and its coordinator has no memory for another one. Nothing was applied. Keys that exist are still written."""

    code = 32
    _text = "there is no memory for another key"


@dataclass(eq=False)
class ConditionFailed(RequestError):
    """The key does not have the expected revision. No attempt of the write was applied."""

    code = 33
    revision: int
    """The key's revision; 0 if it has no value."""

    def __str__(self) -> str:
        state = f"is at revision {self.revision}" if self.revision else "has no value"
        return f"the condition failed: the key {state}"


@dataclass(eq=False)
class StaleOperation(RequestError):
    """The time in the operation id is too old for this key. Nothing was applied. Write again with a new id."""

    code = 34
    _text = "the key had too many newer writes, or this machine's clock is slow: try again"
    time_us: int
    """The lowest time to use, in microseconds since 1970."""


class UnknownError(RequestError):
    """An error of a later version: nothing may be concluded about a write."""

    not_applied = False
    _text = "error {code} of a later version"

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code  # type: ignore[misc]


class MergeRule(OpenEnum):
    """How concurrent versions are merged."""

    SIBLINGS = 1
    COUNTER = 2
    SET = 3
    MAP = 4
    LOSSY_LWW = 5
    REGISTER = 6
    CONSENSUS = 7


@dataclass(eq=False)
class BucketNotEmpty(RequestError):
    """The bucket has keys, versions or delete markers."""

    code = 35
    _text = "the bucket is not empty"


@dataclass(eq=False)
class BucketBeingRemoved(RequestError):
    """Use the same rule and replication factor, or first free the name with ``kv cluster upgrade finish``."""

    code = 36
    _text = "a deleted bucket of this name, with another rule or n, is still being removed"
    rule: MergeRule
    n: int


@dataclass(eq=False)
class NoSuchVersion(RequestError):
    """The key has no version with this revision."""

    code = 37
    _text = "no such version"


@dataclass(eq=False)
class TooManyVersions(RequestError):
    """The key is at its limit of versions."""

    code = 38
    _text = "the key has 1,000 versions, or 4 MiB of them in its record: remove old versions first"


@dataclass(eq=False)
class NeedsUpload(RequestError):
    """The key's record has no room for this item of a batch."""

    code = 39
    _text = "the key's versions fill its record: store this value with a single put"


@dataclass(eq=False)
class BucketChanged(RequestError):
    """Read the settings again, and repeat the change. ``update_bucket`` does that."""

    code = 45
    _text = "the bucket's settings have changed since they were read"


@dataclass(eq=False)
class Locked(RequestError):
    """The write would remove or change a version with a legal hold or a running retention. Nothing was applied."""

    code = 46
    _text = "the version is protected by Object Lock"


class QuotaKind(OpenEnum):
    """What a quota limits."""

    BYTES = 1
    VERSIONS = 2


@dataclass(eq=False)
class QuotaExceeded(RequestError):
    """The write would take the bucket over its quota. Nothing was applied. Deletes still work."""

    code = 47
    _text = "the write would exceed the bucket's quota"
    what: QuotaKind
    limit: int


ERRORS: dict[int, type[RequestError]] = {
    kind.code: kind
    for kind in (
        Unavailable, AppliedBelowW, OutcomeUnknown, Overloaded, BadContext, NoSuchBucket, BucketExists, InvalidArgument,
        TooLarge, TooManySiblings, DeadlineExceeded, WrongLayout, Moved, Damaged, NotAllowed, UnsupportedVersion, Uncovered,
        DiskFull, Stopping, Unauthenticated, Forbidden, NoSuchToken,
        EarlierAttemptUnknown, ClockSkew, SessionUnmet, LargeValue, NoSuchUpload, PartsMissing, Replaced, OldNode,
        ChangeRefused, MemoryFull, ConditionFailed, StaleOperation, BucketNotEmpty, BucketBeingRemoved, NoSuchVersion,
        TooManyVersions, NeedsUpload, BucketChanged, Locked, QuotaExceeded,
    )
}  # fmt: skip
"""Every error that a node of this version sends, by its code."""
