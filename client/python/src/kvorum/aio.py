"""The asyncio client.

>>> import kvorum.aio
>>> async def example() -> None:
...     async with await kvorum.aio.connect("127.0.0.1:7401") as client:
...         carts = client.bucket("default")
...         await carts.put(b"cart/17", b"milk")
...         read = await carts.get(b"cart/17")
...         # Replaces exactly the versions read. A concurrent write survives as a sibling.
...         await carts.put(b"cart/17", b", ".join([*read.values, b"eggs"]), context=read.context)
...         async for item in carts.keys(b"cart/"):
...             print(item.key, item.siblings)

Requests that are awaited together (``asyncio.gather``) share one connection to each node and are in flight at the same time.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence, Sized
from types import TracebackType
from typing import Any, Generic, Literal, TypedDict, Unpack, cast, overload

from kvorum import config, download, errors, messages, upload
from kvorum.about import described
from kvorum.blake3 import derived
from kvorum.cluster import CUT_OFF_PATIENCE_S, Cluster
from kvorum.consensus import Updater, send_retiming
from kvorum.data import Data, returned, sent
from kvorum.endpoint import Endpoint, Identity, bare
from kvorum.errors import ConnectError, LargeValue, Limit, RequestError, TooLarge
from kvorum.lease import TTL_S
from kvorum.lease import Lease as Lease
from kvorum.lock import Lock, Retention
from kvorum.messages import draw_operation
from kvorum.routing import Topology
from kvorum.session import Session
from kvorum.source import Given
from kvorum.watch import Feed
from kvorum.watch import Watch as Watch

KEY_BYTES = 4096
PAGE_ITEMS = 1000
BATCH_ITEMS = 1024
OPERATION_ITEMS = 1024


def check_key(key: Any, text: bool = False) -> bytes:
    """The bytes of a key.

    :raises ValueError: when it is empty or too long. Nothing was sent.
    """
    key = sent(key, text)
    if not 1 <= len(key) <= KEY_BYTES:
        raise ValueError(f"a key is 1 to {KEY_BYTES} bytes long, this one is {len(key)}")
    return cast(bytes, key)


def check_bucket(name: str) -> str:
    """Returns the name of a bucket, checked.

    :raises ValueError: when it is malformed. Nothing was sent.
    """
    letters = "abcdefghijklmnopqrstuvwxyz0123456789"
    if not (1 <= len(name) <= 64 and name[0] in letters and all(sign in letters + "._-" for sign in name)):
        raise ValueError(f"{name!r}: a bucket's name is 1 to 64 of a-z 0-9 . _ -, the first a letter or a digit")
    return name


def replaces_of(
    context: bytes | None, sibling: bool, if_revision: int | None = None, if_absent: bool = False
) -> messages.Replaces:
    """Converts the arguments to the wire form. The empty context, from a key that was never written, replaces nothing."""
    if if_absent or if_revision is not None:
        if context is not None or sibling or (if_absent and if_revision is not None):
            raise ValueError("pass only one of if_absent, if_revision, context and sibling")
        revision = 0 if if_absent else if_revision
        if type(revision) is not int or not 0 <= revision < 1 << 64:
            raise ValueError(f"if_revision must be the revision of a result, not {revision!r}")
        return messages.Revision(revision)
    if context is None:
        return messages.Nothing() if sibling else messages.Latest()
    if sibling:
        raise ValueError("pass either context or sibling=True, not both")
    if not isinstance(context, bytes):
        raise TypeError(f"context must be the bytes from a result's context field, not {type(context).__name__}")
    return messages.Read(context) if context else messages.Nothing()


def ttl_ms_of(ttl: float | None) -> int | None:
    """Converts a TTL to milliseconds. A positive TTL becomes at least 1, because 0 means "never expires"."""
    if ttl is None or ttl == 0:
        return None if ttl is None else 0
    if ttl < 0:
        raise ValueError("ttl must not be negative")
    return max(1, round(ttl * 1_000))


def put_item(
    key: Data,
    value: Data,
    *,
    context: bytes | None = None,
    sibling: bool = False,
    if_revision: int | None = None,
    if_absent: bool = False,
    operation: bytes | None = None,
    expires_at_ms: int | None = None,
    ttl: float | None = None,
) -> messages.PutItem[Data]:
    """One put of a batch; the arguments are those of :meth:`Bucket.put`."""
    check_key(key, text=True)
    replaces = replaces_of(context, sibling, if_revision, if_absent)
    return messages.PutItem(key, value, replaces, operation or draw_operation(), expires_at_ms, ttl_ms_of(ttl))


async def connect(
    *endpoints: str | Endpoint,
    identity: Identity | None = None,
    token: str = "",
    cluster: str | None = None,
    deadline: float = messages.DEADLINE_DEFAULT_MS / 1000,
) -> Client:
    """Connects to the first endpoint that answers, and fetches the topology from there.

    :param endpoints: ``[ID@]HOST:PORT``, or several with commas between them. One that answers is enough. Without any, the cluster,
        identity and token are found as ``kv`` finds them: ``KVORUM_ENDPOINTS`` and ``KVORUM_TOKEN``, then
        ``~/.config/kvorum/config.toml``, then the ports of ``kv dev``.
    :param identity: the cluster's authority and the client's certificate, if it has one. Needed for every address that is not loopback.
    :param token: an access token, in place of a certificate.
    :param cluster: the cluster's name. Nodes of other clusters are refused.
    :param deadline: the default deadline of a request in seconds, retries included. At most 60.
    :raises ConnectError: says why each endpoint cannot be used.
    :raises ValueError: for invalid endpoints, variables and files.
    """
    origin, members = "the arguments", config.Members()
    seeds = [seed for endpoint in endpoints for seed in _endpoints_in(endpoint)]
    if not endpoints:
        found = config.find()
        seeds, origin, cluster = found.endpoints, found.origin, cluster or found.cluster
        identity, token = identity or found.identity, token or found.token
        members = found.members
    core = Cluster(seeds, identity, bare(token), cluster, deadline)
    try:
        await core.connect(members)
    except ConnectError as error:
        await core.close()
        raise ConnectError(f"{error} (endpoints from {origin})", error.refusal) from error.__cause__
    return Client(core)


def _endpoints_in(given: str | Endpoint) -> list[Endpoint]:
    if isinstance(given, Endpoint):
        return [given]
    if isinstance(given, str):
        return Endpoint.parse_all(given)
    raise TypeError(f"an endpoint is text or kvorum.Endpoint, not {type(given).__name__}; separate several by commas")


class Client:
    """A handle to a cluster. See :func:`connect`."""

    def __init__(self, core: Cluster) -> None:
        self._core = core

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections."""
        await self._core.close()

    @overload
    def bucket(self, name: str = "default", *, text: Literal[False] = False) -> Bucket: ...
    @overload
    def bucket(self, name: str = "default", *, text: Literal[True]) -> Bucket[str]: ...
    def bucket(self, name: str = "default", *, text: bool = False) -> Bucket[Any]:
        """A bucket of this cluster. Only a request finds out whether it exists.

        :param text: keys and values are ``str`` and stored as UTF-8, and reads return ``str``.
        """
        return Bucket(self._core, check_bucket(name), text)

    @property
    def topology(self) -> Topology:
        """The last known topology."""
        return self._core.topology

    async def refresh_topology(self) -> Topology:
        """Fetches the topology now."""
        return await self._core.refresh()

    async def status_of(self, node: bytes) -> messages.StatusDone:
        """Fetches the status of one node."""
        return await self._core.ask_node(node, messages.GetStatus(), messages.StatusDone)

    async def diagnosis_of(self, node: bytes, sections: Sequence[str] = ()) -> messages.Diagnosis:
        """Fetches a diagnostic report from one node. An empty ``sections`` selects all sections."""
        return await self._core.ask_node(node, messages.GetDiagnosis(tuple(sections)), messages.Diagnosis)

    async def create_bucket(
        self, name: str, settings: messages.BucketSettings | None = None
    ) -> messages.BucketDescription:
        """Creates a bucket. It keeps three copies of each key unless the settings say otherwise: ``BucketSettings().with_n(5)``.

        :raises BucketExists: when there is one of this name.
        :raises ChangeRefused: when it is the first with this number of copies, and the cluster cannot change its layout now.
        """
        # The settings may come from another cluster, and a release without the catalog would store their revision.
        settings = dataclasses.replace(settings or messages.BucketSettings(), revision=None)
        bucket = messages.BucketDescription(check_bucket(name), settings)
        return (await self._core.call(messages.CreateBucket(bucket), messages.Buckets)).buckets[0]

    async def set_bucket(self, name: str, settings: messages.BucketSettings) -> messages.BucketDescription:
        """Replaces a bucket's settings, except the number of copies and the merge rule.

        :raises BucketChanged: if the settings were read from the cluster, and the bucket has changed since.
        """
        bucket = messages.BucketDescription(check_bucket(name), settings)
        return (await self._core.call(messages.SetBucket(bucket), messages.Buckets)).buckets[0]

    async def update_bucket(
        self, name: str, change: Callable[[messages.BucketSettings], messages.BucketSettings]
    ) -> messages.BucketDescription:
        """Reads a bucket's settings, and replaces them with the result of ``change``. If another change comes first, it
        starts over, so neither is lost.

        :raises BucketChanged: if other changes keep coming first until the client's deadline.
        """
        clock = asyncio.get_running_loop().time
        end = clock() + self._core.deadline_s
        while True:
            read = (await self.show_bucket(name)).settings
            try:
                return await self.set_bucket(name, dataclasses.replace(change(read), revision=read.revision))
            except errors.BucketChanged:
                if clock() >= end:
                    raise

    async def delete_bucket(self, name: str, *, force: bool = False) -> None:
        """Deletes an empty bucket. Its name is free at once, and a new bucket of that name inherits nothing.

        :param force: first delete all its keys and their versions, permanently.
        :raises BucketNotEmpty: if it has keys or versions.
        :raises Locked: with ``force``, if a version is protected. Nothing is deleted then.
        """
        if not force:
            return await self._delete_empty(check_bucket(name))
        settings = (await self.show_bucket(name)).settings
        # With its generation, the name never reaches a bucket that another client creates meanwhile.
        exact = name if settings.revision is None else f"{name}#{settings.revision.generation}"
        try:
            await self._delete_empty(exact)
        except errors.BucketNotEmpty:
            if settings.lock is not None:
                await self._check_unprotected(exact)
            await self._clear(Bucket(self._core, exact, False), settings.rule)
            await self._delete_empty(exact)

    async def _delete_empty(self, name: str) -> None:
        await self._core.call(messages.DeleteBucket(name), messages.Done, messages.DEADLINE_MAX_MS / 1000)

    async def _clear(self, bucket: Bucket[bytes], rule: messages.MergeRule) -> None:
        async def clear_key(item: messages.KeyVersions[bytes]) -> None:
            if rule == messages.MergeRule.CONSENSUS:
                for version in reversed(item.versions):
                    with contextlib.suppress(errors.NoSuchVersion):
                        await bucket.delete_version(item.key, version.revision)
                return
            get = messages.GetStored(bucket.name, item.key, messages.Options(draw_operation(), strict=True))
            if (read := await self._core.call(get, messages.StoredDone)).versions:
                await bucket.delete(item.key, context=read.context, strict=True)

        async for page in self._version_pages(bucket.name):
            await asyncio.gather(*map(clear_key, page.items))

    async def _check_unprotected(self, name: str) -> None:
        async for page in self._version_pages(name):
            if any(it.version.lock.protects(messages.now_ms()) for item in page.items for it in item.versions):
                raise errors.Locked

    async def _version_pages(self, name: str) -> AsyncIterator[messages.VersionPage]:
        after: bytes | None = None
        while True:
            keys = messages.List(name, b"", after, PAGE_ITEMS // 10, False, messages.Options(draw_operation()))
            page = await self._core.call(messages.ListVersions(keys, history=True), messages.VersionPage)
            yield page
            if (after := page.next) is None:
                return

    async def usage(self, name: str | None = None) -> messages.UsageDone:
        """How many keys, versions and bytes one bucket holds, or each bucket. No keys are read."""
        request = messages.AskUsage(None if name is None else check_bucket(name), messages.Options(draw_operation()))
        return await self._core.call(request, messages.UsageDone)

    async def set_quota(self, name: str, quota: messages.Quota) -> None:
        """Replaces a bucket's quota; ``Quota()`` removes it. Operator only."""
        await self._core.call(messages.SetQuota(check_bucket(name), quota), messages.Buckets)

    async def show_bucket(self, name: str) -> messages.BucketDescription:
        """A bucket's settings.

        :raises NoSuchBucket: when there is none of this name.
        """
        return (await self._core.call(messages.ShowBucket(check_bucket(name)), messages.Buckets)).buckets[0]

    async def list_buckets(self) -> tuple[messages.BucketDescription, ...]:
        """All buckets, ascending by name."""
        return (await self._core.call(messages.ListBuckets(), messages.Buckets)).buckets

    async def create_token(
        self,
        name: str,
        grants: Iterable[messages.Grant | messages.PrefixGrant],
        *,
        expires_at_ms: int | None = None,
        in_flight: int | None = None,
        rate: int | None = None,
    ) -> tuple[str, messages.ListedToken]:
        """Creates an access token. Returns its text, which cannot be retrieved later, and its list entry. The cluster receives only a
        digest of the secret. Requires the operator's certificate.

        :param name: a label, which need not be unique.
        :param grants: rights on one bucket or on all: ``Grant("carts", READ | WRITE)``, ``Grant(None, READ)``. A ``PrefixGrant`` covers
            only some keys.
        :param expires_at_ms: the expiry in milliseconds since 1970.
        :param in_flight: the per-node limit on concurrent data requests, counting each batch item.
        :param rate: the per-node limit on data requests per second, counting each batch item.
        :raises Forbidden: if this client uses a token.
        """
        number, secret = int.from_bytes(os.urandom(8), "big"), os.urandom(32)
        digest = derived("kvorum 2026-11 access token", number.to_bytes(8, "big") + secret)
        grants = list(grants)
        scope = messages.TokenScope(tuple(grant for grant in grants if isinstance(grant, messages.PrefixGrant)))
        whole = tuple(grant for grant in grants if not isinstance(grant, messages.PrefixGrant))
        terms = messages.TokenTerms(name, digest, whole, messages.now_ms(), expires_at_ms, in_flight, rate)
        made = await self._core.call(messages.CreateToken(number, terms, scope), messages.Tokens)
        return f"kvorum_{number:016x}_{secret.hex()}", made.tokens[0]

    async def list_tokens(self) -> tuple[messages.ListedToken, ...]:
        """All access tokens, including revoked and expired ones, without their secrets. Needs the operator's certificate."""
        return (await self._core.call(messages.ListTokens(), messages.Tokens)).tokens

    async def revoke_token(self, number: int) -> messages.ListedToken:
        """Revokes an access token permanently. Nodes refuse it within seconds. Needs the operator's certificate.

        :raises NoSuchToken: when there is none.
        """
        request = messages.RevokeToken(number, messages.now_ms())
        first = self._core.operation(request, None)
        revoked = await first.run(messages.Tokens)

        async def tell(node: bytes) -> None:
            with contextlib.suppress(errors.KvorumError, TimeoutError):
                async with asyncio.timeout(CUT_OFF_PATIENCE_S):
                    await self._core.ask_node(node, request, messages.Tokens)

        # The node that has answered may be cut off from the others.
        await asyncio.gather(*(tell(node) for node in self._core.topology.nodes if node != first.node))
        return revoked.tokens[0]


def _batch[T](items: Iterable[T]) -> list[T]:
    """The items of a batch. An iterator is read no further than the limit.

    :raises TooLarge: when there are too many. Nothing was sent.
    """
    taken = list(itertools.islice(items, BATCH_ITEMS + 1))
    if len(taken) > BATCH_ITEMS:
        raise TooLarge(Limit.BATCH, len(items) if isinstance(items, Sized) else len(taken), BATCH_ITEMS)
    return taken


def _check_items(change: messages.Operation[Any]) -> None:
    """Checks item limits locally, because a node cannot report ``TooLarge`` for a list that is too long to decode."""
    count = 0
    if isinstance(change, messages.Add | messages.Remove) and isinstance(change.elements, tuple | list):
        count = len(change.elements)
    elif isinstance(change, messages.Fields):
        count = len(change.changes)
        for field in change.changes:
            _check_items(field.change)
    if count > OPERATION_ITEMS:
        raise TooLarge(Limit.ITEMS, count, OPERATION_ITEMS)


def _holds_large(found: Any) -> bool:
    """Whether a read found a large value, which a caller could mistake for an empty one."""
    return isinstance(found, messages.GetDone) and any(version.large for version in found.versions)


class UpdateOptions(TypedDict, total=False):
    """The options of :meth:`Bucket.update` for a CRDT."""

    w: int | None
    strict: bool
    deadline: float | None
    operation: bytes | None
    retry: bool
    session: Session | None


class Bucket(Generic[Data]):
    """A named set of keys.

    ``r`` and ``w`` are the read and write quorums, and default to the bucket's settings. With ``strict``, fallbacks do not count and
    a read completes read repair before it returns. ``deadline`` is in seconds and includes retries.

    Every read returns a context, even for a key that was never written. A write with it replaces exactly what was read.
    """

    def __init__(self, core: Cluster, name: str, text: bool = False) -> None:
        self._core = core
        self.name = name
        self.text = text

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        context: bytes | None = None,
        sibling: bool = False,
        if_revision: int | None = None,
        if_absent: bool = False,
        w: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        expires_at_ms: int | None = None,
        ttl: float | None = None,
        content_type: str | None = None,
        tags: Mapping[str, str] | None = None,
        lock: Lock | None = None,
        operation: bytes | None = None,
        retry: bool = False,
        session: Session | None = None,
    ) -> messages.PutDone:
        """Stores a value, by default replacing the latest versions. A value over 1 MiB takes several requests: see :meth:`put_from`.

        :param context: replace exactly the versions read with this context, which may be none.
        :param sibling: replace nothing, so that the value becomes a sibling of the existing versions.
        :param if_revision: in a ``consensus`` bucket, raise :class:`ConditionFailed` unless the key's value has this revision.
        :param if_absent: the same as ``if_revision=0``: the key must have no value.
        :param expires_at_ms: the expiry in milliseconds since 1970. An expired value reads as deleted.
        :param ttl: the time to live in seconds, by the cluster's clock. 0 means never, regardless of the bucket's default.
        :param content_type: a media type such as ``image/png``.
        :param tags: user-defined metadata. Up to 4,096 bytes including the content type, without control characters.
        :param lock: a retention or a legal hold, in a bucket with Object Lock. Without a retention, the bucket's default applies.
        :param operation: the operation id; by default a new one from :func:`draw_operation`.
        :param retry: the same operation was sent before, perhaps by another process.
        :raises KvorumError: its ``not_applied`` says whether it is certain that nothing was applied.
        """
        options = self._options(None, w, strict, operation, retry)
        replaces = replaces_of(context, sibling, if_revision, if_absent)
        ttl_ms = ttl_ms_of(ttl)
        data = check_key(key, self.text), sent(value, self.text)
        request = messages.Put(
            self.name, *data, replaces, options, expires_at_ms, ttl_ms, described(content_type, tags, lock)
        )
        if len(request.value) <= upload.inline_bytes(self._core, self.name):
            with contextlib.suppress(errors.NeedsUpload):
                return await self._call(request, messages.PutDone, deadline, session)
        return await upload.store(self._core, request, request.value, deadline, session)

    async def put_from(
        self,
        key: Data,
        source: Given,
        *,
        resume: bool = False,
        context: bytes | None = None,
        sibling: bool = False,
        if_revision: int | None = None,
        if_absent: bool = False,
        w: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        expires_at_ms: int | None = None,
        ttl: float | None = None,
        content_type: str | None = None,
        tags: Mapping[str, str] | None = None,
        lock: Lock | None = None,
        operation: bytes | None = None,
        retry: bool = False,
        session: Session | None = None,
    ) -> messages.PutDone:
        """Streams a value of up to 1 TiB in bounded memory. It becomes visible once it is completely stored. The other arguments are
        those of :meth:`put`, but the deadline applies to each request.

        :param source: a path, a binary file (from its current position), bytes, or an iterator of bytes. Read in another thread.
        :param resume: reuse matching parts of the key's interrupted uploads, and keep the stored parts if this one fails. Ignored for
            a source that can be read only once.
        :raises KvorumError: its ``not_applied`` says whether it is certain that nothing was applied.
        """
        options = self._options(None, w, strict, operation, retry)
        replaces = replaces_of(context, sibling, if_revision, if_absent)
        key_bytes = check_key(key, self.text)
        about = described(content_type, tags, lock)
        request = messages.Put(self.name, key_bytes, b"", replaces, options, expires_at_ms, ttl_ms_of(ttl), about)
        return await upload.store(self._core, request, source, deadline, session, resume)

    async def get(
        self,
        key: Data,
        *,
        any_size: bool = False,
        r: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        session: Session | None = None,
    ) -> messages.GetDone[Data]:
        """Reads all siblings of a key. For a missing key, ``versions`` is empty.

        :param any_size: also return values over 1 MiB. Their ``value`` is empty; read them with :meth:`pieces` or :meth:`get_into`.
        :raises LargeValue: if a value is over 1 MiB and ``any_size`` is not set.
        """
        request = messages.Get(self.name, check_key(key, self.text), self._options(r, None, strict, None, False))
        end = time.monotonic() + (self._core.deadline_s if deadline is None else deadline)
        found = await self._call(request, messages.GetDone, deadline, session)
        while _holds_large(found) and self._core.topology.is_consensus(self.name):
            try:
                found = dataclasses.replace(found, versions=(await self._inlined(key, found.versions[0], deadline),))
                break
            except errors.Replaced:
                if time.monotonic() >= end:
                    raise
                found = await self._call(request, messages.GetDone, deadline, session)
        if not any_size and _holds_large(found):
            raise LargeValue
        return found

    async def _inlined(
        self, key: Data, version: messages.Version[Data], deadline: float | None
    ) -> messages.Version[Data]:
        """With versioning, a small value may be stored like a large one. This fetches its bytes."""
        if version.large is None or version.size > upload.INLINE_BYTES:
            return version
        value = b"".join([piece async for piece in self.pieces(key, version, deadline=deadline)])
        return dataclasses.replace(version, value=cast(Data, value.decode() if self.text else value), large=None)

    async def versions(self, key: Data, *, deadline: float | None = None) -> tuple[messages.KeyVersion[Data], ...]:
        """The metadata of a key's versions and delete markers in a ``consensus`` bucket, the newest first."""
        request = messages.GetVersions(self.name, check_key(key, self.text), None, messages.Options(draw_operation()))
        return (await self._call(request, messages.KeyVersions, deadline)).versions

    async def get_version(self, key: Data, revision: int, *, deadline: float | None = None) -> messages.Version[Data]:
        """Reads one version. If it is over 1 MiB, its ``value`` is empty; read it with :meth:`pieces` or :meth:`get_into`.

        :raises NoSuchVersion: if the key has no such version, or that is a delete marker.
        """
        request = messages.GetVersions(
            self.name, check_key(key, self.text), revision, messages.Options(draw_operation())
        )
        for found in (await self._call(request, messages.KeyVersions, deadline)).versions:
            if found.revision == revision and not found.is_marker:
                return await self._inlined(key, found.version, deadline)
        raise errors.NoSuchVersion

    async def delete_version(
        self, key: Data, revision: int, *, bypass_governance: bool = False, deadline: float | None = None
    ) -> None:
        """Permanently removes a version or delete marker. If it is the newest, the next one becomes current.

        :param bypass_governance: remove it even under a retention in governance mode. That needs the right ``UNLOCK``.
        :raises NoSuchVersion: if the key does not have it.
        :raises Locked: if it has a legal hold or a running retention.
        """
        edit = messages.RemoveBypassing() if bypass_governance else messages.RemoveVersion()
        await self._edit_version(key, revision, edit, deadline)

    async def set_retention(
        self,
        key: Data,
        revision: int,
        retention: Retention | None,
        *,
        bypass_governance: bool = False,
        deadline: float | None = None,
    ) -> None:
        """Sets or removes the retention of a version in a bucket with Object Lock.

        :raises Locked: if that would weaken a running retention, unless it is in governance mode and is bypassed.
        """
        await self._edit_version(key, revision, messages.Retain(retention, bypass_governance), deadline)

    async def set_legal_hold(self, key: Data, revision: int, hold: bool, *, deadline: float | None = None) -> None:
        """Places or lifts the legal hold of a version. Lifting it needs the right ``UNLOCK``."""
        await self._edit_version(key, revision, messages.Hold(hold), deadline)

    async def _edit_version(self, key: Data, revision: int, edit: messages.VersionEdit, deadline: float | None) -> None:
        options = messages.Options(draw_operation())
        request = messages.EditVersion(self.name, check_key(key, self.text), revision, edit, None, options)
        await self._call(request, messages.PutDone, deadline)

    async def stat(
        self,
        key: Data,
        *,
        r: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        session: Session | None = None,
    ) -> messages.GetDone[Data]:
        """Reads only the metadata of values of any size: each version has ``size``, ``written_ms``, ``content_type`` and ``tags``."""
        options = self._options(r, None, strict, None, False)
        request = messages.Get(self.name, check_key(key, self.text), options, about_only=True)
        return await self._call(request, messages.GetDone, deadline, session)

    async def pieces(
        self,
        key: Data,
        version: messages.Version[Data],
        *,
        start: int = 0,
        stop: int | None = None,
        deadline: float | None = None,
    ) -> AsyncIterator[bytes]:
        """Streams a version returned by :meth:`get`, large or small, in pieces of up to 4 MiB. The deadline applies to each piece.

        :param start: the offset of the first byte.
        :param stop: the exclusive end offset, truncated at the end of the value.
        :raises Replaced: if the value is replaced or deleted during the read. The bytes read so far are incomplete.
        """
        if start < 0 or (stop is not None and stop < 0):
            raise ValueError("start and stop must not be negative")
        address = self.name, check_key(key, self.text)
        left = download.pieces(self._core, *address, version, start, stop, deadline)
        async with contextlib.aclosing(left):
            async for piece in left:
                yield piece

    async def get_into(
        self,
        key: Data,
        version: messages.Version[Data],
        target: download.Target,
        *,
        start: int = 0,
        stop: int | None = None,
        deadline: float | None = None,
    ) -> int:
        """Downloads a version, or a range of it, to a file and returns the byte count. See :meth:`pieces` for the other arguments.

        :param target: a binary file, written in another thread, or a path. An existing file is replaced only after a complete
            download.
        """
        written = 0
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(download.opened(target))
            async for piece in self.pieces(key, version, start=start, stop=stop, deadline=deadline):
                await asyncio.to_thread(file.write, piece)
                written += len(piece)
            # Closing waits for the disk.
            await asyncio.to_thread(stack.pop_all().close)
        return written

    async def uploads(
        self, prefix: Data | Literal[b""] = b"", *, deadline: float | None = None
    ) -> AsyncIterator[messages.OpenUpload[Data]]:
        """Lists the running and interrupted uploads of keys that start with ``prefix``. The cluster aborts them after 30 days."""
        after: bytes | None = None
        while True:
            options = self._options(None, None, False, None, False)
            request = messages.ListUploads(self.name, sent(prefix, self.text), after, PAGE_ITEMS, False, options)
            page = await self._core.call(request, messages.UploadsDone, deadline)
            for found in page.uploads:
                yield returned(found) if self.text else found
            after = page.next
            if after is None:
                return

    async def abort_upload(self, key: Data, number: int, *, deadline: float | None = None) -> None:
        """Aborts an upload and deletes its parts. ``number`` is the upload id from :meth:`uploads`.

        :raises NoSuchUpload: when it has ended.
        """
        options = self._options(None, None, False, None, False)
        request = messages.AbortUpload(self.name, check_key(key, self.text), number, options)
        await self._call(request, messages.PutDone, deadline)

    async def delete(
        self,
        key: Data,
        *,
        context: bytes | None = None,
        if_revision: int | None = None,
        w: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        operation: bytes | None = None,
        retry: bool = False,
        session: Session | None = None,
    ) -> messages.PutDone:
        """Deletes the latest versions of a key, or exactly the versions read with ``context``.

        :param if_revision: as in :meth:`put`.
        :raises InvalidArgument: with ``NOTHING_TO_DELETE`` if the key was never written.
        """
        options = self._options(None, w, strict, operation, retry)
        replaces = replaces_of(context, False, if_revision)
        request = messages.Delete(self.name, check_key(key, self.text), replaces, options)
        return await self._call(request, messages.PutDone, deadline, session)

    @overload
    async def update(
        self, key: Data, change: messages.Operation[Data], **options: Unpack[UpdateOptions]
    ) -> messages.UpdateDone[Data]: ...
    @overload
    async def update(
        self, key: Data, change: Callable[[Data | None], Data], *, deadline: float | None = None
    ) -> messages.PutDone: ...
    async def update(
        self,
        key: Data,
        change: messages.Operation[Data] | Callable[[Data | None], Data],
        *,
        w: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        operation: bytes | None = None,
        retry: bool = False,
        session: Session | None = None,
    ) -> messages.UpdateDone[Data] | messages.PutDone:
        """Applies an operation to a CRDT. The operation must match the bucket's merge rule. A retry through any node takes effect once,
        provided that it comes within a minute and within eight other operations on the key.

        In a ``consensus`` bucket, ``change`` is a function from the old value, or ``None``, to the new one. If another write intervenes,
        the key is read and the function is called again, for up to 30 seconds; then :class:`ConditionFailed` is raised. The content type
        and tags are kept, and the value gets the bucket's time to live. The deadline applies to each request.

        :param change: :class:`Increment`, :class:`Decrement`, :class:`Add`, :class:`Remove`, :class:`Assign` or :class:`Fields`.
        :raises KvorumError: its ``not_applied`` says whether it is certain that nothing was applied.
        """
        if callable(change):
            updater = Updater(
                self, key, deadline, w=w, strict=strict, operation=operation, retry=retry, session=session
            )
            while (done := await updater.write(change(await updater.read()))) is None:
                pass
            return done
        options = self._options(None, w, strict, operation, retry)
        _check_items(change)
        request = messages.Update(self.name, check_key(key, self.text), sent(change, self.text), options)
        return await self._call(request, messages.UpdateDone, deadline, session)

    async def read(
        self,
        key: Data,
        *,
        r: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        session: Session | None = None,
    ) -> messages.MergedDone[Data]:
        """Reads a CRDT: a counter, set, register or map. For a missing key, ``value`` is ``None``."""
        request = messages.Get(self.name, check_key(key, self.text), self._options(r, None, strict, None, False))
        return await self._call(request, messages.MergedDone, deadline, session)

    async def page(
        self,
        prefix: Data | Literal[b""] = b"",
        *,
        after: Data | None = None,
        limit: int = PAGE_ITEMS,
        delimiter: Data | Literal[b""] = b"",
        partial: bool = False,
        quorum: bool = False,
        deadline: float | None = None,
    ) -> messages.ListDone[Data]:
        """One page of keys, in order. Its ``next`` is the ``after`` of the next page; ``None`` after the last one.

        :param delimiter: group keys that contain it after ``prefix`` into common ``prefixes``, as in S3.
        :param quorum: query a quorum of owners, so that the listing reflects recent writes and deletes.
        """
        options = self._options(None, None, False, None, False)
        behind = None if after is None else sent(after, self.text)
        request = messages.List(
            self.name, sent(prefix, self.text), behind, limit, partial, options, sent(delimiter, self.text), quorum
        )
        return await self._call(request, messages.ListDone, deadline)

    async def pages(
        self,
        prefix: Data | Literal[b""] = b"",
        *,
        limit: int = PAGE_ITEMS,
        delimiter: Data | Literal[b""] = b"",
        partial: bool = False,
        quorum: bool = False,
        deadline: float | None = None,
    ) -> AsyncIterator[messages.ListDone[Data]]:
        """All pages of a listing; the arguments are those of :meth:`page`."""
        after: Data | None = None
        while True:
            page = await self.page(
                prefix, after=after, limit=limit, delimiter=delimiter, partial=partial, quorum=quorum, deadline=deadline
            )
            yield page
            after = page.next
            if after is None:
                return

    async def keys(
        self,
        prefix: Data | Literal[b""] = b"",
        *,
        limit: int = PAGE_ITEMS,
        partial: bool = False,
        quorum: bool = False,
        deadline: float | None = None,
    ) -> AsyncIterator[messages.ListItem[Data]]:
        """All keys that begin with ``prefix``, in order, fetched in pages of ``limit`` keys."""
        async for page in self.pages(prefix, limit=limit, partial=partial, quorum=quorum, deadline=deadline):
            for item in page.items:
                yield item

    def watch(self, prefix: Data | Literal[b""] = b"", state: bytes | None = None) -> Watch[Data]:
        """Delivers every key that begins with ``prefix``, and then each key's latest state at least once, deletes included.

        A watch may skip intermediate values and has no order across keys, but never goes back to a replaced value. It retries through
        node failures, and raises only permanent errors such as :class:`NoSuchBucket` or :class:`Forbidden`.

        :param state: skip the keys that are unchanged since :meth:`Watch.state` returned this, however long ago.
        """
        return Watch(Feed(Bucket(self._core, self.name), sent(prefix, self.text), state), self.text)

    async def acquire(self, key: Data, *, ttl: float = TTL_S, wait: float | None = None) -> Lease:
        """Takes the lease on a key of a ``consensus`` bucket without versioning, and renews it in the background.

        :param ttl: how many seconds the lease outlasts a holder that has died; at least 1.
        :param wait: how many seconds to wait while the lease is held. ``None`` waits without a limit.
        :raises LeaseHeld: if it is still held after that time.
        """
        lease = Lease(Bucket(self._core, self.name), check_key(key, self.text), ttl)
        await lease._acquire(wait)
        return lease

    async def put_batch(
        self,
        items: Iterable[messages.PutItem[Data]],
        *,
        w: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        retry: bool = False,
        session: Session | None = None,
    ) -> list[messages.PutDone | RequestError]:
        """Stores up to 1,024 values (see :func:`put_item`). Each succeeds or fails independently. Returns the outcomes in order.

        :raises KvorumError: when the whole batch failed.
        """
        options = self._options(None, w, strict, None, retry)
        request = messages.BatchPut(self.name, tuple(self._item(item) for item in _batch(items)), options)

        async def send(batch: messages.BatchPut, deadline_s: float) -> list[messages.PutDone | RequestError]:
            done = await self._call(batch, messages.BatchPutDone, deadline_s, session)
            return [item.error if isinstance(item, messages.Failed) else item for item in done.outcomes]

        return await send_retiming(request, self._core.deadline_s if deadline is None else deadline, send)

    async def get_batch(
        self,
        keys: Iterable[Data],
        *,
        r: int | None = None,
        strict: bool = False,
        deadline: float | None = None,
        session: Session | None = None,
    ) -> list[messages.GetDone[Data] | messages.MergedDone[Data] | RequestError]:
        """Reads up to 1,024 keys and returns the outcomes in order. The outcome for a value over 1 MiB is :class:`LargeValue`."""
        options = self._options(r, None, strict, None, False)
        request = messages.BatchGet(self.name, tuple(check_key(key, self.text) for key in _batch(keys)), options)
        done = await self._call(request, messages.BatchGetDone, deadline, session)
        outcomes = [item.error if isinstance(item, messages.Failed) else item for item in done.outcomes]
        return [LargeValue() if _holds_large(item) else item for item in outcomes]

    async def _call[T](
        self,
        request: messages.DataRequest,
        kind: type[T],
        deadline: float | None = None,
        session: Session | None = None,
    ) -> T:
        answer = await self._core.call(request, kind, deadline, session)
        return returned(answer) if self.text else answer

    def _item(self, item: messages.PutItem[Data]) -> messages.PutItem:
        if not isinstance(item, messages.PutItem):
            raise TypeError(f"a batch item must be a kvorum.put_item(key, value), not {type(item).__name__}")
        return cast(messages.PutItem, sent(item, self.text))

    @staticmethod
    def _options(r: int | None, w: int | None, strict: bool, operation: bytes | None, retry: bool) -> messages.Options:
        return messages.Options(operation or draw_operation(), r, w, strict, retry=retry)
