"""Request and response types, with the fields specified in ``protocol/README.md``."""

import dataclasses
import os
import time
from dataclasses import dataclass
from typing import Annotated, Any, Generic

from kvorum.about import UNTOLD, About, Tag
from kvorum.changes import ChangeStep, ClusterDone, RequireEncryption, StartCatalog
from kvorum.data import Data
from kvorum.errors import ERRORS, OpenEnum, OwnerCause, RequestError, UnknownError
from kvorum.errors import MergeRule as MergeRule
from kvorum.lock import BucketLock, DefaultRetention, Lock, Retention
from kvorum.testimony import AskTasks, SetTasksFloor, TasksDone, TombstonesDone, WhyDone
from kvorum.wire import Choice, Context, Name

PROTOCOL_VERSION = 1
DEADLINE_DEFAULT_MS = 10_000
DEADLINE_MAX_MS = 60_000
PIECE_BYTES = 4 * 1024 * 1024
"""The most bytes of a large value that one message carries."""
LARGE_VALUES = 1
"""Feature bit: the client supports large values."""
ABOUT = 2
"""Feature bit: the node stores value metadata."""
LISTINGS = 4
"""Feature bit: the node supports listings with a delimiter or a quorum."""
EPOCHS = 8
"""Feature bit: the node supports layout changes."""
REDUNDANCY = 16
"""Feature bit: the node tracks the redundancy of large values."""
CONSENSUS = 64
"""Feature bit: the client or node supports ``consensus`` buckets."""
OBJECTS = 128
"""Feature bit: the node supports versions, deleting buckets and the scopes of tokens."""
WATCH = 256
"""Feature bit: the node supports digests and recently changed keys."""
CATALOG = 2048
"""Feature bit: the client or node supports the catalog, in which a majority decides buckets and tokens."""
STATE_REPLACEMENT = 16384
"""Feature bit: the node can replace a CRDT state or a ``lossy-lww`` value with an exported one."""
PROTECT = 65536
"""Feature bit: the client or node supports Object Lock, usage and quotas."""

FEATURES = (
    LARGE_VALUES | ABOUT | LISTINGS | EPOCHS | REDUNDANCY | CONSENSUS | OBJECTS | WATCH | CATALOG | STATE_REPLACEMENT
    | PROTECT
)  # fmt: skip
"""All features that this client supports."""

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
    members: tuple[bytes, ...] = ()
    """The members that it knows."""


@dataclass(frozen=True)
class Refused:
    """The node does not accept us and closes the connection."""

    error: ErrorField


GREETING = Choice({1: Hello, 2: Welcome, 3: Refused})


@dataclass(frozen=True)
class Options:
    """The quorum, deadline and retry options of a request."""

    operation: bytes
    r: int | None = None
    w: int | None = None
    strict: bool = False
    sloppy: bool = True
    deadline_ms: int = DEADLINE_DEFAULT_MS
    retry: bool = False


def now_ms() -> int:
    """The time by this machine's clock, in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def draw_operation() -> bytes:
    """A new operation id: 9 random bytes, then the current time."""
    return operation_at(os.urandom(9), time.time_ns() // 1_000)


def operation_at(operation: bytes, time_us: int) -> bytes:
    """The same operation id with another time, in microseconds since 1970."""
    return operation[:9] + (time_us % (1 << 56)).to_bytes(7, "big")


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


@dataclass(frozen=True)
class Revision:
    """A write replaces the value with this revision, or fails. With 0, the key must have no value."""

    revision: int


@dataclass(frozen=True)
class AsVersion:
    """A write adds a version with this role, to copy a key's history."""

    is_null: bool
    is_marker: bool


@dataclass(frozen=True)
class AsOldVersion:
    """The same, but beneath the newest version, which must have the revision ``beneath``."""

    is_null: bool
    is_marker: bool
    beneath: int


Replaces = Annotated[
    Latest | Nothing | Read | Revision | AsVersion | AsOldVersion,
    Choice({1: Latest, 2: Nothing, 3: Read, 4: Revision, 5: AsVersion, 6: AsOldVersion}),
]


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
    """Reads a key in its stored form, for copying to another cluster."""


@dataclass(frozen=True)
class Delete:
    """Deletes a key."""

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
    """Stores several values; each succeeds or fails independently."""

    bucket: BucketName
    items: tuple[PutItem, ...]
    options: Options
    about: tuple[About, ...] = ()


@dataclass(frozen=True)
class BatchGet:
    """Reads several keys; each succeeds or fails independently."""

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
    """Subtracts from a counter, up to 2**63."""

    by: int


@dataclass(frozen=True)
class Add(Generic[Data]):
    """Adds elements to a set. Wins over a concurrent remove."""

    elements: tuple[Data, ...]


@dataclass(frozen=True)
class Remove(Generic[Data]):
    """Removes elements from a set. Affects only the adds that the coordinator has seen."""

    elements: tuple[Data, ...]


@dataclass(frozen=True)
class Assign(Generic[Data]):
    """Sets a register, replacing the values that the coordinator has seen."""

    value: Data


@dataclass(frozen=True)
class Clear:
    """Removes a field of a map."""


@dataclass(frozen=True)
class Join:
    """Merges an exported CRDT state into a value."""

    state: bytes


@dataclass(frozen=True)
class Restore:
    """Writes an exported ``lossy-lww`` value with its original timestamp."""

    stamped: bytes
    expires_at_ms: int | None = None


class _AnyOperation(Choice):
    """A nested operation. The type is recursive, so its variants are looked up lazily."""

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
    """Applies an operation to a CRDT."""

    bucket: BucketName
    key: bytes
    change: Annotated[Operation, OPERATION]
    options: Options
    about: About = UNTOLD
    replaces: Annotated[bytes, Context] = b""
    """For a join or restore: it replaces the versions that were read with this context, instead of being merged with them."""


class _AnyRequest(Choice):
    """A nested request. The type is recursive, so its variants are looked up lazily."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return REQUEST.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return REQUEST.take_kind(tag, fields)


@dataclass(frozen=True)
class InSession:
    """Wraps a data request in a session."""

    session: bytes
    request: Annotated[DataRequest, _AnyRequest()]


@dataclass(frozen=True)
class GetTopology:
    """Asks for nodes, addresses and layout."""


@dataclass(frozen=True)
class GetStatus:
    """Requests a node's status."""


@dataclass(frozen=True)
class GetDiagnosis:
    """Asks for a diagnosis of the node that answers; no sections mean all."""

    sections: tuple[str, ...]


@dataclass(frozen=True)
class AskCluster:
    """Requests the members and the progress of a layout change."""

    options: Options


@dataclass(frozen=True)
class ChangeCluster:
    """Proposes a membership or layout change."""

    step: ChangeStep
    options: Options


_CLASSES = {1: 1, 2: 2, 3: 0, 4: 4, 5: 5}
"""The replication class of each number of copies."""


class Versioning(OpenEnum):
    """Whether writes keep the values that they replace."""

    OFF = 1
    ENABLED = 2
    SUSPENDED = 3


@dataclass(frozen=True)
class BucketState:
    """The state of a ``consensus`` bucket. Clients can set only its versioning."""

    versioning: Versioning = Versioning.OFF
    created_ms: int = 0
    is_deleted: bool = False


@dataclass(frozen=True)
class BucketRevision:
    """Identifies one state of a bucket's settings."""

    catalog: int
    generation: int
    """The revision that created the bucket; 0 for ``default`` and for buckets from before the catalog."""
    number: int
    """The revision that last changed the bucket."""
    is_closed: bool
    """A deletion is checking that the bucket is empty."""


@dataclass(frozen=True)
class Quota:
    """Limits on a bucket. ``None`` means no limit."""

    bytes: int | None = None
    versions: int | None = None


@dataclass(frozen=True)
class BucketSettings:
    """The settings of a bucket. ``None`` for ``r`` or ``w`` means a majority of the owners."""

    replication_class: int = 0
    rule: MergeRule = MergeRule.SIBLINGS
    r: int | None = None
    w: int | None = None
    ttl_ms: int | None = None
    state: BucketState | None = None
    revision: BucketRevision | None = dataclasses.field(default=None, compare=False)
    """Set by the cluster. A change that names a revision applies only if it is still the newest."""
    inline_bytes: int | None = dataclasses.field(default=None, metadata={"omitted": True})
    """Puts erasure-code longer values. From 128 KiB to 1 MiB, with the rule ``CONSENSUS``. In a change, ``None`` keeps it."""
    lock: BucketLock | None = dataclasses.field(default=None, metadata={"omitted": True})
    """Object Lock. In a change, ``None`` keeps it."""
    has_policy: bool = dataclasses.field(default=False, metadata={"omitted": True})
    """Set by an S3 gateway once the bucket gets a policy."""
    quota: Quota | None = dataclasses.field(default=None, metadata={"omitted": True})
    """Only ``set_quota`` changes it."""

    def with_object_lock(self, default_retention: DefaultRetention | None = None) -> BucketSettings:
        """A copy with Object Lock and enabled versioning, which need the rule ``CONSENSUS``. Object Lock cannot be turned off."""
        return dataclasses.replace(self.with_versioning(), lock=BucketLock(default_retention))

    def with_versioning(self, versioning: Versioning = Versioning.ENABLED) -> BucketSettings:
        """A copy with this versioning, which needs the rule ``CONSENSUS``."""
        return dataclasses.replace(self, state=BucketState(versioning))

    def with_n(self, n: int) -> BucketSettings:
        """A copy with the replication factor ``n``, from 1 to 5. A smaller cluster keeps one replica per member until it grows.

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
    """Lists a node's hints, and optionally pauses (``True``) or resumes (``False``) hinted handoff."""

    paused: bool | None


@dataclass(frozen=True)
class AskTombstones:
    """Lists a node's tombstones and what blocks their removal."""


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
    """Synchronises the replicas of a key or partition."""

    target: Annotated[RepairKey | RepairPartition, Choice({1: RepairKey, 2: RepairPartition})]
    options: Options


@dataclass(frozen=True)
class Why:
    """Requests the replica reports for a key."""

    bucket: BucketName
    key: bytes
    options: Options


@dataclass(frozen=True)
class ListConflicts(List):
    """Lists the keys of a bucket that hold siblings, in key order."""


@dataclass(frozen=True)
class Coding:
    """The erasure coding parameters of a part."""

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
    ttl_ms: int | None = None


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
    """Stores one piece of a part."""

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
    """Makes a part durable once all its pieces are stored."""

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
    """Finishes an upload and makes its value visible."""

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
    """Removes the parts of an upload for which ``FinishUpload`` was never sent."""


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
    unverified: bool = False


@dataclass(frozen=True)
class ListUploads(List):
    """Lists open uploads of a bucket in key order."""


@dataclass(frozen=True)
class TakeParts:
    """Adopts the parts of another upload, which also keeps them."""

    bucket: BucketName
    key: bytes
    upload: int
    source: int
    """The upload that has them."""
    options: Options


@dataclass(frozen=True)
class PutFragment:
    """Sends one fragment of a piece to its holder. This client leaves erasure coding to the nodes."""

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


READ, WRITE, ADMIN, UNLOCK = 1, 2, 4, 8
"""The rights of a :class:`Grant`. Combine them with ``|``."""


@dataclass(frozen=True)
class Grant:
    """Rights on one bucket or on all, as a bit mask: 1 read, 2 write, 4 admin, 8 unlock."""

    bucket: BucketName | None
    rights: int


@dataclass(frozen=True)
class TokenTerms:
    """The definition of an access token, as the cluster stores it."""

    name: str
    digest: bytes
    grants: tuple[Grant, ...]
    created_at_ms: int
    expires_at_ms: int | None
    in_flight: int | None = None
    rate: int | None = None


@dataclass(frozen=True)
class PrefixGrant:
    """``READ``, ``WRITE`` or both on the keys of one bucket that begin with a prefix."""

    bucket: BucketName
    prefix: bytes
    rights: int


@dataclass(frozen=True)
class S3Key:
    """The token's id is an S3 access key."""

    secret: bytes | None = dataclasses.field(repr=False)


@dataclass(frozen=True)
class S3Anonymous:
    """The token's grants apply to every S3 request."""


@dataclass(frozen=True)
class TokenScope:
    """What a token allows beyond its terms."""

    prefixes: tuple[PrefixGrant, ...] = ()
    s3: Annotated[S3Key | S3Anonymous, Choice({1: S3Key, 2: S3Anonymous}, lambda _: None)] | None = None


@dataclass(frozen=True)
class CreateToken:
    """Registers an access token."""

    id: int
    terms: TokenTerms
    scope: TokenScope = TokenScope()


@dataclass(frozen=True)
class ListTokens:
    """Asks for all access tokens."""


@dataclass(frozen=True)
class RevokeToken:
    """Revokes an access token permanently."""

    id: int
    revoked_at_ms: int


@dataclass(frozen=True)
class RevokeCertificates:
    """Sends a node a signed DER certificate revocation list. An empty one only queries the current lists."""

    list: bytes


@dataclass(frozen=True)
class DeleteBucket(ShowBucket):
    """Deletes an empty bucket."""


@dataclass(frozen=True)
class BucketVacancy:
    """Checks that no member has a record of a deleted bucket."""

    name: BucketName
    options: Options


@dataclass(frozen=True)
class GatewayTokens:
    """Lists the tokens that S3 gateways honour."""


@dataclass(frozen=True)
class ExportTokens:
    """Lists all tokens with their digests and S3 secrets, for a backup."""


@dataclass(frozen=True)
class SetQuota:
    """Replaces a bucket's quota."""

    name: BucketName
    quota: Quota


@dataclass(frozen=True)
class AskUsage:
    """Asks for the usage of one bucket, or of all."""

    bucket: BucketName | None
    options: Options


class CatalogList(OpenEnum):
    """A list that a node can answer from its own copy of the catalog."""

    BUCKETS = 1
    TOKENS = 2
    GATEWAY_TOKENS = 3


@dataclass(frozen=True)
class LocalList:
    """Reads a list from one node's copy of the catalog. It needs no majority, and may be stale."""

    list: CatalogList


@dataclass(frozen=True)
class GetVersions:
    """Reads the metadata of all versions of a key, and the bytes of one."""

    bucket: BucketName
    key: bytes
    revision: int | None
    options: Options


@dataclass(frozen=True)
class ListVersions:
    """Lists keys with their metadata."""

    list: List
    history: bool

    @property
    def options(self) -> Options:
        return self.list.options


@dataclass(frozen=True)
class RemoveVersion:
    """Removes a version permanently."""


@dataclass(frozen=True)
class Retag:
    """Replaces a version's tags that begin with a prefix."""

    prefix: str
    tags: tuple[Tag, ...]


@dataclass(frozen=True)
class Retain:
    """Sets or removes a version's retention."""

    retention: Retention | None
    bypass: bool


@dataclass(frozen=True)
class Hold:
    """Places or lifts a version's legal hold."""

    hold: bool


@dataclass(frozen=True)
class RemoveBypassing:
    """Removes a version even under a retention in governance mode."""


VersionEdit = Annotated[
    RemoveVersion | Retag | Retain | Hold | RemoveBypassing,
    Choice({1: RemoveVersion, 2: Retag, 3: Retain, 4: Hold, 5: RemoveBypassing}),
]


@dataclass(frozen=True)
class EditVersion:
    """Changes one version of a key."""

    bucket: BucketName
    key: bytes
    revision: int
    edit: VersionEdit
    condition: int | None
    options: Options


@dataclass(frozen=True)
class ListDigests(List):
    """Lists keys with their digests, always from a quorum."""


@dataclass(frozen=True)
class GetState:
    """Reads a key with its digest, from enough owners to find every acknowledged write."""

    bucket: BucketName
    key: bytes
    stored: bool
    options: Options
    manifests_through: int | None = None


@dataclass(frozen=True)
class BatchGetState:
    """Reads several keys with their digests; each succeeds or fails independently."""

    bucket: BucketName
    keys: tuple[bytes, ...]
    stored: bool
    options: Options


@dataclass(frozen=True)
class RecentPosition:
    """A position in one node's buffer of recently changed keys."""

    buffer: int
    offset: int


@dataclass(frozen=True)
class RecentKeys:
    """Asks which keys have changed on the responding node."""

    bucket: BucketName
    prefix: bytes
    position: RecentPosition | None
    options: Options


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
        36: SetTasksFloor,
        37: DeleteBucket,
        38: BucketVacancy,
        40: CreateToken,
        41: ListTokens,
        42: RevokeToken,
        43: RevokeCertificates,
        44: GatewayTokens,
        45: LocalList,
        46: ExportTokens,
        47: SetQuota,
        48: AskUsage,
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
        84: GetVersions,
        85: ListVersions,
        86: EditVersion,
        87: ListDigests,
        88: GetState,
        89: BatchGetState,
        90: RecentKeys,
    }
)


@dataclass(frozen=True, order=True)
class Dot:
    """The id of one write: an actor and its counter."""

    actor: int
    counter: int


@dataclass(frozen=True)
class PutDone:
    """A put or delete is durable on the requested number of nodes."""

    context: Annotated[bytes, Context]
    """Covers exactly this write and the versions it replaced. Empty after concurrent writes: read the key before replacing it."""
    dot: Dot
    replaced: tuple[Dot, ...]
    acked_owners: int
    acked_fallbacks: int
    needed: int
    retry_checked: bool = True
    """``False`` if this was a retry that may have been applied twice."""
    versioning: Versioning | None = None
    """The versioning under which a ``consensus`` bucket has stored the write."""

    @property
    def revision(self) -> int:
        """In a ``consensus`` bucket: the write's revision, which is higher than all earlier revisions of the key."""
        return self.dot.counter


@dataclass(frozen=True)
class Manifest:
    """The list of parts that make up a large value."""

    parts: tuple[Part, ...]


@dataclass(frozen=True)
class Version(Generic[Data]):
    """One live version."""

    dot: Dot
    value: Data
    """Empty when the value is large."""
    expires_at_ms: int | None = None
    large: Manifest | None = None
    """The manifest of a value over 1 MiB. Read the value with :meth:`Bucket.pieces <kvorum.aio.Bucket.pieces>`."""
    about: About = dataclasses.field(default=UNTOLD, compare=False)
    left_out: int | None = None
    """The length of a value whose bytes were not asked for."""

    @property
    def written_ms(self) -> int | None:
        """The write time in milliseconds since 1970; ``None`` if an older release wrote the value."""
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
    def lock(self) -> Lock:
        """Its retention and legal hold."""
        return self.about.lock or Lock()

    @property
    def size(self) -> int:
        """The value's length in bytes, whether small or large."""
        if self.left_out is not None:
            return self.left_out
        if self.large is not None:
            return sum(part.length for part in self.large.parts)
        return len(self.value.encode() if isinstance(self.value, str) else self.value)


@dataclass(frozen=True)
class GetDone(Generic[Data]):
    """The result of a get. An empty ``versions`` means "not found"."""

    versions: tuple[Version[Data], ...]
    """Ascending by dot; several are siblings."""
    context: Annotated[bytes, Context]
    """Pass it to a write to replace exactly these versions. Empty if the key was never written; the write then replaces nothing."""
    complete: bool
    """``False`` if a node that might know more did not respond, so "not found" is uncertain."""
    owners: int
    fallbacks: int
    needed: int

    @property
    def values(self) -> tuple[Data, ...]:
        """The values alone."""
        return tuple(version.value for version in self.versions)

    @property
    def revision(self) -> int:
        """In a ``consensus`` bucket: the value's revision, or 0 if the key has no value."""
        return self.versions[0].dot.counter if self.versions else 0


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
    """A value in a map. The type is recursive, so its variants are looked up lazily."""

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
    """A CRDT operation is durable on the requested number of nodes."""

    dot: Dot
    acked_owners: int
    acked_fallbacks: int
    needed: int
    retry_checked: bool = True
    """``False`` if this was a retry that may have been applied twice."""
    value: Annotated[Joined[Data], JOINED] | None = None
    """A counter's new value at the coordinator; ``None`` for other types."""


@dataclass(frozen=True)
class MergedDone(Generic[Data]):
    """The result of reading a CRDT."""

    value: Annotated[Joined[Data], JOINED] | None
    """The merged state of the responding owners; ``None`` means "not found"."""
    context: Annotated[bytes, Context]
    """Pass it to a delete to remove exactly this state. Empty if the key was never written."""
    complete: bool
    """``False`` if a node that might know more did not respond, so "not found" is uncertain."""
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
    """The ``after`` for the next page; ``None`` on the last page."""
    uncovered: tuple[int, ...]
    """The unreachable partitions that a partial page omits."""
    prefixes: tuple[Data, ...] = ()
    """The common prefixes in order, each ending in the delimiter."""


@dataclass(frozen=True)
class ConflictsDone(ListDone[bytes]):
    """A page of keys that hold siblings."""


@dataclass(frozen=True)
class Failed:
    """A request, or one item of a batch, that was not carried out as asked."""

    error: ErrorField


@dataclass(frozen=True)
class BatchPutDone:
    """The outcomes of a batch of puts, in item order."""

    outcomes: tuple[Annotated[PutDone | Failed, Choice({1: PutDone, 2: Failed})], ...]


@dataclass(frozen=True)
class BatchGetDone(Generic[Data]):
    """The outcomes of a batch of gets, in request order."""

    outcomes: tuple[
        Annotated[GetDone[Data] | Failed | MergedDone[Data], Choice({1: GetDone, 2: Failed, 3: MergedDone})], ...
    ]


@dataclass(frozen=True)
class Done:
    """Success without a result."""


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
    time_ms: int = 0
    """Cluster time, or 0 if the node does not report it."""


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
    """One node's status and metrics."""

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
    store: int = 0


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
    is_ahead: bool = False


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
    has_new_disk: bool = False
    unreadable: int = 0


class CatalogState(OpenEnum):
    """Where a node keeps buckets and tokens."""

    ACTIVE = 1
    MISSING = 2
    GOSSIPED = 3
    IMPORTING = 4
    STALLED = 5
    LOST = 6


class DiskEncryption(OpenEnum):
    """What encrypts a node's disks."""

    DM_CRYPT = 1
    EXTERNAL = 2


@dataclass(frozen=True)
class CatalogStatus:
    """A node's copy of the catalog."""

    state: CatalogState
    revision: int
    conflicts: tuple[bytes, ...]
    """Peers that have another catalog. The node treats them as down."""
    requires_encryption: bool = False
    encryption: DiskEncryption | None = None


@dataclass(frozen=True)
class LongHistory:
    """A key that is near the limit of its versions."""

    bucket: BucketName
    key: bytes
    versions: int


@dataclass(frozen=True)
class LongHistories:
    """Some of a node's keys that are near the limit of their versions."""

    keys: tuple[LongHistory, ...]


@dataclass(frozen=True)
class CorruptKey:
    """The key of a corrupt record."""

    bucket: BucketName
    key: bytes
    is_old_version: bool = False


@dataclass(frozen=True)
class DepartedNode:
    """A node that has left the cluster in order, and the disk whose data it handed over."""

    node: bytes
    store: int


@dataclass(frozen=True)
class LogStatus:
    """How far a node's log is synced, by the sequence numbers of its current run."""

    newest: int
    synced: int
    hung_ms: int
    """How long the disk has hung on one batch of writes; 0 unless the node takes it for hung."""


@dataclass(frozen=True)
class StatusDone:
    """The responding node's status, its view of its peers, and its tasks."""

    node: NodeStatus
    peers: tuple[PeerStatus, ...]
    tasks: tuple[TaskStatus, ...]
    below_quorum: int = 0
    degraded: int = 0
    large: LargeValueStatus | None = None
    catalog: CatalogStatus | None = None
    corrupt_records: int = 0
    corrupt_keys: tuple[CorruptKey, ...] = ()
    log: LogStatus | None = None
    departed: tuple[DepartedNode, ...] = ()
    cancelled_changes: int = 0
    long_histories: LongHistories | None = None


@dataclass(frozen=True)
class HoldsNothing:
    """An owner has no record of a key."""


@dataclass(frozen=True)
class HoldsRecord:
    """A summary of an owner's record."""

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
    """Why it may still differ from the other owners."""


@dataclass(frozen=True)
class RepairedValue:
    """The state of a large value's fragments."""

    dot: Dot
    parts: int
    lacking: int
    """Parts with a missing fragment."""
    unreadable: int
    """Those parts that have too few fragments for reconstruction."""
    silent: tuple[bytes, ...]
    """Nodes that did not report their fragments."""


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
    """The key's large values, if they could be determined."""


@dataclass(frozen=True)
class TargetHints:
    """A node's hints for one owner."""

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
    """A node's hints. ``bearing`` refers to quorum hints, and ``spare`` to best-effort hints."""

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
    scope: TokenScope = TokenScope()


@dataclass(frozen=True)
class ExportedToken:
    """An access token with all that another cluster needs to accept it."""

    id: int
    terms: TokenTerms
    scope: TokenScope
    revoked_at_ms: int | None


@dataclass(frozen=True)
class ExportedTokens:
    """All access tokens, for a backup."""

    tokens: tuple[ExportedToken, ...]


@dataclass(frozen=True)
class Usage:
    """What a bucket holds. Each value counts once, whatever its number of replicas."""

    keys: int
    versions: int
    bytes: int
    upload_bytes: int


@dataclass(frozen=True)
class BucketUsage:
    """The usage and the quota of one bucket."""

    name: BucketName
    usage: Usage
    quota: Quota


@dataclass(frozen=True)
class UsageDone:
    """The usage of buckets, ascending by name."""

    buckets: tuple[BucketUsage, ...]
    is_complete: bool
    """False if the share of some partitions is an estimate, because their owners are down."""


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
    """A piece is stored, but not yet durable."""

    hash: bytes
    """The hash of the received bytes."""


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
    """The durable parts of an open upload, sorted by number. A part that was sent twice may appear twice."""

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
class UnverifiedRange:
    """The same, with the hashes against which the client has offered to verify them."""

    piece_hashes: tuple[bytes, ...]
    content: bytes


@dataclass(frozen=True)
class OpenUpload(Generic[Data]):
    """An unfinished upload."""

    key: Data
    upload: int
    begun_ms: int
    """The start time in milliseconds since 1970."""


@dataclass(frozen=True)
class UploadsDone(Generic[Data]):
    """A page of open uploads in key order."""

    uploads: tuple[OpenUpload[Data], ...]
    next: Data | None
    """The ``after`` for the next page; ``None`` on the last page."""
    uncovered: tuple[int, ...]
    """The unreachable partitions that a partial page omits."""


class _AnyResponse(Choice):
    """A nested response. The type is recursive, so its variants are looked up lazily."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, value: Any) -> list[Any]:
        return RESPONSE.put(value)

    def take_kind(self, tag: int, fields: list[Any]) -> Any:
        return RESPONSE.take_kind(tag, fields)


@dataclass(frozen=True)
class StoredDone(GetDone[bytes]):
    """A key's values in stored form."""


@dataclass(frozen=True)
class SessionDone:
    """A request of a session succeeded."""

    session: bytes
    """For the session's next request."""
    response: Annotated[DataResponse, _AnyResponse()]


DataResponse = PutDone | GetDone | ListDone | BatchPutDone | BatchGetDone | UpdateDone | MergedDone


@dataclass(frozen=True)
class KeyVersion(Generic[Data]):
    """A version of a key, or a delete marker."""

    version: Version[Data]
    is_null: bool
    """It was written without versioning, so the next such write replaces it."""
    is_marker: bool
    added_ms: int = 0
    """When it was added to this cluster, by its writer's clock, or 0."""

    @property
    def revision(self) -> int:
        return self.version.dot.counter


@dataclass(frozen=True)
class KeyVersions(Generic[Data]):
    """A key and its versions, the newest first."""

    key: Data
    versions: tuple[KeyVersion[Data], ...]


@dataclass(frozen=True)
class VersionPage:
    """A page of keys with their versions."""

    items: tuple[KeyVersions[bytes], ...]
    next: bytes | None
    prefixes: tuple[bytes, ...]


@dataclass(frozen=True)
class KeyDigest:
    """A listed key. Its digest is ``None`` if the owners differ."""

    key: bytes
    digest: bytes | None
    value_bytes: int


@dataclass(frozen=True)
class DigestPage:
    """A page of keys with their digests, in key order."""

    items: tuple[KeyDigest, ...]
    next: bytes | None
    uncovered: tuple[int, ...] = ()
    """The unreachable partitions that a partial page omits."""


@dataclass(frozen=True)
class KeyState:
    """The state of a key. Its digest changes with every write, and is all zeros if there is no value."""

    digest: bytes
    versions: tuple[KeyVersion[bytes], ...]
    merged: Annotated[Joined[bytes], JOINED] | None
    context: Annotated[bytes, Context]
    hides_expiry: bool = False
    """The digest also covers a value that has an expiry time and is not among ``versions``, such as an expired sibling."""


@dataclass(frozen=True)
class BatchStateDone:
    """The states of several keys, in request order."""

    outcomes: tuple[Annotated[KeyState | Failed, Choice({1: KeyState, 2: Failed})], ...]


@dataclass(frozen=True)
class RecentPage:
    """Keys that have changed on one node. After a gap, any key may have changed."""

    keys: tuple[bytes, ...]
    position: RecentPosition
    is_gap: bool
    has_more: bool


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
        46: ExportedTokens,
        48: UsageDone,
        51: Placed,
        52: PieceDone,
        53: Sealed,
        54: UploadedParts,
        57: RangeDone,
        58: UploadsDone,
        81: PartHolders,
        82: AtRiskPage,
        84: KeyVersions,
        85: VersionPage,
        87: DigestPage,
        88: KeyState,
        89: BatchStateDone,
        90: RecentPage,
        91: UnverifiedRange,
    }
)

UploadRequest = (
    BeginUpload | PlacePart | PutPiece | SealPart | GetUploadedParts | FinishUpload | AbortUpload | GetRange | TakeParts
    | PutFragment | LocatePart | DiscardParts
)  # fmt: skip
VersionRequest = GetVersions | ListVersions | EditVersion
WatchRequest = ListDigests | GetState | BatchGetState | RecentKeys
DataRequest = (
    Put | Get | GetStored | Delete | List | BatchPut | BatchGet | Update | UploadRequest | VersionRequest | WatchRequest
)
Request = (
    DataRequest | InSession | GetTopology | GetStatus | GetDiagnosis | CreateBucket | SetBucket | ShowBucket | ListBuckets
    | AskTasks | AskHints | AskTombstones | Repair | Why | ListConflicts | CreateToken | ListTokens | RevokeToken
    | AskCluster | ChangeCluster | ListAtRisk | RevokeCertificates | SetTasksFloor | BucketVacancy | GatewayTokens
    | LocalList | ExportTokens | SetQuota | AskUsage
)  # fmt: skip
Response = (
    DataResponse | Failed | Done | SessionDone | TopologyDone | StatusDone | Diagnosis | TasksDone | RepairDone | HintsDone
    | TombstonesDone | WhyDone | ConflictsDone | Buckets | Tokens | StoredDone | Placed | PieceDone | Sealed | UploadedParts
    | RangeDone | UploadsDone | PartHolders | ClusterDone | AtRiskPage | RevocationLists | KeyVersions | VersionPage
    | DigestPage | KeyState | BatchStateDone | RecentPage | UnverifiedRange | ExportedTokens | UsageDone
)  # fmt: skip


def with_options(request: DataRequest, deadline_ms: int, retry: bool, operation: bytes | None = None) -> DataRequest:
    """A copy of the request with a new deadline, a new retry flag and optionally a new operation id."""
    operation = operation or request.options.operation
    options = dataclasses.replace(request.options, operation=operation, deadline_ms=deadline_ms, retry=retry)
    if isinstance(request, ListVersions):
        return ListVersions(dataclasses.replace(request.list, options=options), request.history)
    return dataclasses.replace(request, options=options)


def _needs_protection(request: Request) -> bool:
    match request:
        case Put(about=about) | FinishUpload(about=about):
            return about.lock is not None
        case BatchPut():
            return any(about.lock is not None for about in request.about)
        case EditVersion():
            return not isinstance(request.edit, RemoveVersion | Retag)
        case CreateBucket(bucket=bucket) | SetBucket(bucket=bucket):
            return bucket.settings.lock is not None or bucket.settings.has_policy
        case ChangeCluster():
            return isinstance(request.step, RequireEncryption)
        case _:
            return isinstance(request, SetQuota | AskUsage)


def needs(request: Request) -> int:
    """The features that a node needs for a request. An older node would ignore part of it, or fail without naming the cause."""
    if isinstance(request, InSession):
        return needs(request.request)
    if _needs_protection(request):
        return PROTECT
    if isinstance(request, Update) and request.replaces:
        return STATE_REPLACEMENT
    if isinstance(request, WatchRequest) or isinstance(getattr(request, "replaces", None), AsVersion):
        return WATCH
    if isinstance(request, VersionRequest | DeleteBucket):
        return OBJECTS
    if isinstance(request, CreateToken) and request.scope != TokenScope():
        return OBJECTS
    if isinstance(request, Put | Delete | FinishUpload) and isinstance(request.replaces, Revision):
        return CONSENSUS
    if isinstance(request, BatchPut) and any(isinstance(item.replaces, Revision) for item in request.items):
        return CONSENSUS
    if isinstance(request, CreateBucket) and request.bucket.settings.rule == MergeRule.CONSENSUS:
        return CONSENSUS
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
    if isinstance(request, LocalList) or isinstance(getattr(request, "step", None), StartCatalog):
        return CATALOG
    if isinstance(request, AskCluster | ChangeCluster):
        return EPOCHS
    return 0
