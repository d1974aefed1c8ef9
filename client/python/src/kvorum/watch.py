"""Watches the keys of a prefix, by the rules in section 23 of ``protocol/README.md``.

Polls and scans only name the keys that may have changed. Their state comes from strict reads, one at a time for each key.
"""

import asyncio
import contextlib
import dataclasses
import heapq
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Generic, Self

import msgpack

from kvorum import errors, messages
from kvorum.cluster import CUT_OFF_PATIENCE_S, is_revoked
from kvorum.data import Data, returned

if TYPE_CHECKING:
    from kvorum.aio import Bucket
    from kvorum.routing import Topology

POLL_INTERVAL_S = 0.2
"""The interval between two polls of a node, and the pause after a failed request."""

POLL_SILENCE_S = 10.0
"""A node that has not answered a poll for this long counts as silent."""

CHANGED_KEYS = 250_000
"""The most keys that wait to be read. If there are more, a scan finds them later."""

OVERDUE_PAUSE_MS = 2_000
"""The pause between reads of a value that has expired only by the client's clock."""

NEVER_MS = 2**64 - 1
"""The expiry time of a key whose values do not expire."""

PARTIAL_PAUSE_S = 5.0
"""The shortest pause between two partial scans."""

PARTIAL_PAUSE_FACTOR = 10
"""A pause lasts at least this many times as long as the partial scan before it."""

DIGEST_PAGE_ITEMS = 10_000
BATCH_KEYS = 128
BATCHED_KEYS = 4 * BATCH_KEYS
"""The most keys in batches. It limits the readers, who are many because a small batch of unavailable keys takes its whole deadline."""

BATCH_READERS = 32
BATCH_RETRIERS = 4
SINGLE_READERS = 16

_ABSENT = bytes(16)
_PERMANENT = (
    errors.NoSuchBucket, errors.Forbidden, errors.Unauthenticated, errors.OldNode, errors.InvalidArgument, errors.TooLarge,
)  # fmt: skip


@dataclasses.dataclass(frozen=True)
class WatchEvent(Generic[Data]):
    """The new state of a key."""

    key: Data
    versions: tuple[messages.Version[Data], ...]
    """Several are siblings. Read a large one with :meth:`Bucket.pieces <kvorum.aio.Bucket.pieces>`."""
    merged: messages.Joined[Data] | None
    """The value of a CRDT."""
    context: bytes
    """Pass it to a write to replace exactly these versions."""

    @property
    def values(self) -> tuple[Data, ...]:
        """The values alone. Raises :class:`LargeValue` if one is over 1 MiB."""
        if any(version.large for version in self.versions):
            raise errors.LargeValue
        return tuple(version.value for version in self.versions)

    @property
    def deleted(self) -> bool:
        """Whether the key was deleted or has expired."""
        return not self.versions and self.merged is None


class Watch(Generic[Data]):
    """An endless iterator of events. It starts with the first wait for an event. Cancelling a wait loses no event."""

    def __init__(self, feed: Feed, text: bool) -> None:
        self._feed, self._text = feed, text
        self._delivered = dict(feed.digests)

    def __del__(self) -> None:
        self._feed.is_closed = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> WatchEvent[Data]:
        if not await self._feed.wait():
            raise StopAsyncIteration
        return self._take()

    async def catch_up(self) -> AsyncIterator[WatchEvent[Data]]:
        """Yields events until all changes from before the start of the watch have been delivered. The watch stays open."""
        while await self._feed.wait(backlog_only=True):
            yield self._take()

    def state(self) -> bytes:
        """The keys and digests of the events returned so far, to resume from. Save it only after handling those events."""
        while self._feed.converted:
            key, old, new = self._feed.converted.popleft()
            if self._delivered.get(key) == old:
                self._delivered[key] = new
        return bytes(msgpack.packb(self._delivered))

    @property
    def error(self) -> errors.KvorumError | None:
        """The error that delays the watch at present, if any."""
        return next(iter(self._feed.delays.copy().values()), None)

    async def close(self) -> None:
        """Stops polling, and ends the iteration."""
        await self._feed.close()

    def _take(self) -> WatchEvent[Any]:
        """The blocking client calls this in the caller's thread, so that an interrupted wait loses no event."""
        event, digest, _ = self._feed.events.popleft()
        decoded = returned(event) if self._text else event
        _note(self._delivered, event.key, digest)
        return decoded


class Expiries:
    """The keys whose values expire. An expiry is no write, so it causes no notice, and need not change the key's digest.

    Such a key is read again at that time. The time is also mixed into its saved digest. That digest changes when one of several siblings
    expires, and it differs from the listed one, so a resumed watch reads the key and learns the time again.
    The digests of the other keys are mixed with ``NEVER_MS``. So those that release 2c35ca4 saved, without any time, differ once too.
    """

    def __init__(self) -> None:
        self._expires_at_ms: dict[bytes, int] = {}
        self._read_at_ms: dict[bytes, int] = {}
        self._heap: list[tuple[int, bytes]] = []
        """The times of the reads, including outdated ones."""

    def note(self, key: bytes, state: messages.KeyState) -> None:
        """Takes a read of a key."""
        times_ms = [it.version.expires_at_ms for it in state.versions if it.version.expires_at_ms is not None]
        if not times_ms:
            self._expires_at_ms.pop(key, None)
            self._read_at_ms.pop(key, None)
            return
        at_ms, now_ms = min(times_ms), messages.now_ms()
        self._expires_at_ms[key] = at_ms
        self._read_at_ms[key] = at_ms if at_ms > now_ms else now_ms + OVERDUE_PAUSE_MS
        heapq.heappush(self._heap, (self._read_at_ms[key], key))
        if len(self._heap) > 2 * len(self._read_at_ms):
            self._heap = sorted((read_at_ms, it) for it, read_at_ms in self._read_at_ms.items())

    def mixed(self, key: bytes, digest: bytes) -> bytes:
        """The digest as it is saved."""
        if digest == _ABSENT:
            return digest
        return (int.from_bytes(digest) ^ self._expires_at_ms.get(key, NEVER_MS)).to_bytes(len(digest))

    def take_due(self) -> Iterator[bytes]:
        """The keys that must be read now."""
        now_ms = messages.now_ms()
        while self._heap and self._heap[0][0] <= now_ms:
            read_at_ms, key = heapq.heappop(self._heap)
            if self._read_at_ms.get(key) == read_at_ms:
                del self._read_at_ms[key]
                yield key


class Feed:
    """The background tasks of a watch. They do not refer to the :class:`Watch`, so dropping that ends them."""

    def __init__(self, bucket: Bucket, prefix: bytes, state: bytes | None) -> None:
        self.digests = {} if state is None else _parse_state(state, prefix)
        """The digest of each key's last read."""
        self.events: deque[tuple[WatchEvent, bytes, bool]] = deque()
        """Each with its digest, and whether it was read after catching up."""
        self.converted: deque[tuple[bytes, bytes, bytes]] = deque()
        """The unchanged keys of a state of release 2c35ca4, each with its old and its new digest."""
        self._expiries = Expiries()
        self._next_partial_scan_s = 0.0
        self._checked_silence: tuple[frozenset[bytes], Topology] | None = None
        self.delays: dict[bytes | str, errors.KvorumError] = {}
        """The last error of each key that cannot be read, of the polls and of the scan."""
        self.is_closed = False
        self._bucket, self._core, self._prefix = bucket, bucket._core, prefix
        self._tasks: list[asyncio.Task[None]] = []
        self._progress = asyncio.Event()
        self._pending: set[bytes] = set()
        self._ready: deque[bytes] = deque()
        """The pending keys that are not being read, the oldest first."""
        self._reading: set[bytes] = set()
        self._batched_keys = 0
        self._unavailable: deque[bytes] = deque()
        self._failed: asyncio.Queue[bytes] = asyncio.Queue()
        self._backlog: set[bytes] = set()
        """The unread keys of the first scan."""
        self._has_gap, self._has_positions, self._has_scanned = True, False, False
        self._failure: BaseException | None = None
        self._is_supported = False

    async def wait(self, timeout_s: float | None = None, backlog_only: bool = False) -> bool:
        """Waits for an event. Returns whether there is one."""
        if self.is_closed:
            return False
        if not self._tasks:
            self._home = self._core.home
            jobs = [
                self._poll,
                self._scan,
                *[self._read_batches] * BATCH_READERS,
                *[self._retry_batches] * BATCH_RETRIERS,
                *[self._read_failed] * SINGLE_READERS,
            ]
            self._tasks = [asyncio.create_task(job()) for job in jobs]
            for task in self._tasks:
                task.add_done_callback(self._stop)
        if self._tasks[0].get_loop() is not asyncio.get_running_loop():
            raise RuntimeError("this watch belongs to another process or event loop: start a new one from its state()")
        if not self.events:
            self._progress.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._until(lambda: self.events or self._failure or (backlog_only and self._is_caught_up))
        if self._failure and not self.events and not self.is_closed:
            raise self._failure
        return bool(self.events) and not (backlog_only and self.events[0][2])

    async def close(self) -> None:
        """Cancels the tasks. In a forked child, they are not running."""
        self.is_closed = True
        if self._tasks and self._tasks[0].get_loop() is asyncio.get_running_loop():
            self._tasks[0].cancel()
            await asyncio.wait(self._tasks)

    def _stop(self, ended: asyncio.Task[None]) -> None:
        """Ends all tasks when one has ended."""
        error = None if ended.cancelled() else ended.exception()
        self._failure = self._failure or error or errors.ConnectError("this client is closed")
        for task in self._tasks:
            task.cancel()
        self._progress.set()

    @property
    def _is_caught_up(self) -> bool:
        return self._has_scanned and not self._backlog

    async def _until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self._progress.clear()
            await self._progress.wait()

    def _queue(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key not in self._pending and key not in self._reading:
                self._ready.append(key)
            self._pending.add(key)
        self._progress.set()

    async def _poll(self) -> None:
        """Polls in rounds, so that the notices of one write usually cause one read. A late answer counts for a later round."""
        polls: dict[bytes, asyncio.Task[messages.RecentPage | errors.KvorumError]] = {}
        positions: dict[bytes, messages.RecentPosition] = {}
        failures: dict[bytes, errors.KvorumError] = {}
        heard_at: dict[bytes, float] = {}
        members, now = self._core.topology.nodes.keys(), asyncio.get_running_loop().time
        try:
            while not self.is_closed and not self._home.is_closed:
                next_round = now() + POLL_INTERVAL_S
                before, members = members, (await self._core.fresh(False, next_round)).nodes.keys()
                self._has_gap |= bool(before - members)
                for node in members - polls.keys():
                    heard_at.setdefault(node, now())
                    polls[node] = asyncio.create_task(self._poll_node(node, positions.get(node)))
                await asyncio.wait(polls.values(), timeout=POLL_INTERVAL_S)
                for node in [node for node, poll in polls.items() if poll.done()]:
                    page = polls.pop(node).result()
                    if isinstance(page, errors.KvorumError):
                        failures[node] = page
                        continue
                    failures.pop(node, None)
                    self._is_supported = True
                    positions[node], heard_at[node] = page.position, now()
                    is_full = len(self._pending) + len(self._reading) >= CHANGED_KEYS
                    self._has_gap |= page.is_gap or (is_full and not self._pending.issuperset(page.keys))
                    self._queue(() if is_full else page.keys)
                    if page.has_more:
                        next_round = now()
                self._queue(self._expiries.take_due())
                with self._retrying("poll"):
                    self._check_polls([failures[node] for node in members & failures.keys()], len(members))
                self._note_silent(frozenset(node for node in members if now() - heard_at[node] > POLL_SILENCE_S))
                self._has_positions = members <= positions.keys() | failures.keys()
                self._progress.set()
                await asyncio.sleep(next_round - now())
        finally:
            for poll in polls.values():
                poll.cancel()

    def _check_polls(self, failed: list[errors.KvorumError], members: int) -> None:
        """Raises the error that ends the watch, or else the one that delays it if no member can be polled.

        A node that is cut off still serves a deleted bucket, and one with a new disk denies a bucket or a token. So a refusal needs a
        majority, except that of a revoked or expired token.
        """
        refusals = [error for error in failed if self._is_ended_by(error)]
        if revoked := [error for error in refusals if is_revoked(error)]:
            raise revoked[0]
        if 2 * len(refusals) > members:
            raise refusals[0]
        if len(failed) == members:
            raise next(error for error in failed if error not in refusals)

    def _note_silent(self, nodes: frozenset[bytes]) -> None:
        """Records a delay if these nodes may hide changes. That check reads the whole layout, so it is not repeated."""
        topology = self._core.topology
        if self._checked_silence == (nodes, topology):
            return
        self._checked_silence = nodes, topology
        if not topology.lacks_write_quorum(self._bucket.name, nodes):
            self.delays.pop("silence", None)
            return
        names = ", ".join(sorted(node.name for node in topology.nodes.values() if node.id in nodes))
        self.delays["silence"] = errors.ConnectError(f"no answer from {names}, so the changes of some keys are delayed")

    async def _poll_node(
        self, node: bytes, position: messages.RecentPosition | None
    ) -> messages.RecentPage | errors.KvorumError:
        request = messages.RecentKeys(self._bucket.name, self._prefix, position, _options())
        try:
            return await self._core.ask_node(node, request, messages.RecentPage, is_poll=True)
        except errors.KvorumError as error:
            return error

    async def _scan(self) -> None:
        # A scan that begins before a node's first answer has to be repeated.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CUT_OFF_PATIENCE_S):
                await self._until(lambda: self._has_positions)
        while True:
            await self._until(lambda: self._has_gap)
            self._has_gap = False
            # A read from before the gap may return a value that has since been deleted.
            self._queue(self._reading)
            missing, after, is_last = set(self.digests), None, False
            while not is_last:
                page = await self._list(after)
                after, is_last = page.next, page.next is None
                missing.difference_update(item.key for item in page.items)
                changed = [item.key for item in page.items if not self._is_saved(item)]
                changed += sorted(missing) if is_last else []
                self._queue(changed)
                if not self._has_scanned:
                    self._backlog.update(changed)
            self._has_scanned = True

    def _is_saved(self, listed: messages.KeyDigest) -> bool:
        if listed.digest is None:
            return False
        return self._expiries.mixed(listed.key, listed.digest) == self.digests.get(listed.key, _ABSENT)

    async def _list(self, after: bytes | None) -> messages.DigestPage:
        now = asyncio.get_running_loop().time
        while True:
            with self._retrying("scan"):
                return await self._page(after, partial=False)
            if isinstance(self.delays["scan"], errors.Uncovered) and now() >= self._next_partial_scan_s:
                began_s = now()
                with contextlib.suppress(errors.KvorumError):
                    await self._scan_partially()
                self._next_partial_scan_s = now() + max(PARTIAL_PAUSE_S, (now() - began_s) * PARTIAL_PAUSE_FACTOR)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _page(self, after: bytes | None, partial: bool) -> messages.DigestPage:
        await self._until(lambda: len(self._pending) + len(self._reading) <= CHANGED_KEYS // 2)
        request = messages.ListDigests(self._bucket.name, self._prefix, after, DIGEST_PAGE_ITEMS, partial, _options())
        return await self._call(request, messages.DigestPage)

    async def _scan_partially(self) -> None:
        """Queues the changed keys of the partitions that have a quorum, while the scan waits for the others."""
        missing, after, is_last = set(self.digests), None, False
        uncovered: set[int] = set()
        while not is_last:
            page = await self._page(after, partial=True)
            after, is_last = page.next, page.next is None
            uncovered.update(page.uncovered)
            missing.difference_update(item.key for item in page.items)
            self._queue(item.key for item in page.items if not self._is_saved(item))
        for key in sorted(missing):
            place = self._core.topology.place(self._bucket.name, key)
            if place is not None and place.partition not in uncovered:
                self._queue([key])
            # Hashing many keys must not block the event loop.
            await asyncio.sleep(0)

    async def _read_batches(self) -> None:
        while True:
            await self._until(self._may_read_batch)
            keys = tuple(self._ready.popleft() for _ in range(min(len(self._ready), BATCH_KEYS)))
            self._pending.difference_update(keys)
            self._reading.update(keys)
            self._batched_keys += len(keys)
            await self._read_batch(keys)
            self._batched_keys -= len(keys)
            self._progress.set()

    async def _retry_batches(self) -> None:
        """Reads the keys that have lacked a quorum. In an outage they are many, and must not delay the others."""
        while True:
            await self._until(lambda: self._unavailable and len(self.events) < BATCH_KEYS)
            keys = tuple(self._unavailable.popleft() for _ in range(min(len(self._unavailable), BATCH_KEYS)))
            await asyncio.sleep(POLL_INTERVAL_S)
            await self._read_batch(keys)

    async def _read_batch(self, keys: tuple[bytes, ...]) -> None:
        unread = set(keys)
        with contextlib.suppress(errors.KvorumError):
            request = messages.BatchGetState(self._bucket.name, keys, False, _options())
            done = await self._call(request, messages.BatchStateDone)
            for key, outcome in zip(keys, done.outcomes, strict=True):
                if isinstance(outcome, messages.KeyState):
                    await self._finish(key, outcome)
                    self.delays.pop(key, None)
                    unread.remove(key)
                elif isinstance(outcome.error, errors.Unavailable):
                    self.delays[key] = outcome.error
                    self._unavailable.append(key)
                    unread.remove(key)
        for key in unread:
            self._failed.put_nowait(key)
        self._progress.set()

    def _may_read_batch(self) -> bool:
        return bool(self._ready) and len(self.events) < BATCH_KEYS and self._batched_keys + BATCH_KEYS <= BATCHED_KEYS

    async def _read_failed(self) -> None:
        """Reads single keys from their owners: their batch may have been too large, or its node silent."""
        while True:
            key = await self._failed.get()
            await self._until(lambda: len(self.events) < BATCH_KEYS)
            with self._retrying(key):
                request = messages.GetState(self._bucket.name, key, False, _options())
                await self._finish(key, await self._call(request, messages.KeyState))
                continue
            if isinstance(self.delays[key], errors.Unavailable):
                self._unavailable.append(key)
                self._progress.set()
            else:
                await asyncio.sleep(POLL_INTERVAL_S)
                self._failed.put_nowait(key)

    async def _finish(self, key: bytes, state: messages.KeyState) -> None:
        self._expiries.note(key, state)
        digest = self._expiries.mixed(key, state.digest)
        if state.digest == self.digests.get(key) and not state.hides_expiry:
            # Release 2c35ca4 saved the digest as it was read, perhaps before a sibling expired.
            self.converted.append((key, state.digest, digest))
            self.digests[key] = digest
        elif digest != self.digests.get(key, _ABSENT):
            versions = tuple([await self._bucket._inlined(key, found.version, None) for found in state.versions])
            event = WatchEvent(key, versions, state.merged, state.context)
            self.events.append((event, digest, self._is_caught_up))
            _note(self.digests, key, digest)
        self._reading.remove(key)
        self._backlog.discard(key)
        if key in self._pending:
            self._ready.append(key)
        self._progress.set()

    async def _call[T](self, request: messages.Request, kind: type[T]) -> T:
        if self._home.is_closed:
            # A request would open the client's connections again.
            raise errors.ConnectError("this client is closed")
        return await self._core.call(request, kind)

    @contextlib.contextmanager
    def _retrying(self, subject: bytes | str) -> Iterator[None]:
        """Records and suppresses a transient error."""
        try:
            yield
            self.delays.pop(subject, None)
        except errors.KvorumError as error:
            if self._is_ended_by(error):
                raise
            self.delays[subject] = error.with_traceback(None)

    def _is_ended_by(self, error: errors.KvorumError) -> bool:
        # A node with a new disk reports the members that it has not met yet as old.
        if isinstance(error, errors.OldNode):
            is_down = any(node.name == error.node and not node.up for node in self._core.topology.nodes.values())
            return not self._is_supported and not is_down
        return isinstance(error.refusal if isinstance(error, errors.ConnectError) else error, _PERMANENT)


def _options() -> messages.Options:
    return messages.Options(messages.draw_operation())


def _note(digests: dict[bytes, bytes], key: bytes, digest: bytes) -> None:
    digests[key] = digest
    if digest == _ABSENT:
        del digests[key]


def _parse_state(state: bytes, prefix: bytes) -> dict[bytes, bytes]:
    with contextlib.suppress(ValueError, TypeError):
        saved = msgpack.unpackb(state)
        if isinstance(saved, dict) and all(isinstance(digest, bytes) for digest in saved.values()):
            return {key: digest for key, digest in saved.items() if key.startswith(prefix)}
    raise ValueError("state must be the complete bytes that a watch's state() returned")
