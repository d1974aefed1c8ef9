"""A watch finds every change, whatever the order of notices, reads and scans."""

import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from scripted import Node

import kvorum
from kvorum import aio, errors, messages
from kvorum import watch as watching


class Cluster:
    """Three nodes with the same data, of which two are members. A value is its own digest."""

    def __init__(self) -> None:
        self.data: dict[bytes, bytes] = {}
        self.notices: list[list[bytes]] = [[], [], []]
        self.buffer = 1
        self.errors: dict[type | bytes, errors.RequestError] = {}
        """The error for a type of request, or for a key."""
        self.held: dict[type, asyncio.Event] = {}
        """The next answer to this type of request waits for the event."""
        self.nodes = [Node(functools.partial(self.answer, n), node=bytes([n]) * 16) for n in range(3)]
        self.set_members(0, 1)

    def set_members(self, *numbers: int) -> None:
        for node in self.nodes:
            node.features, node.members = messages.FEATURES, [self.nodes[n] for n in numbers]

    def put(self, key: bytes, value: bytes, node: int = 0) -> None:
        self.data[key] = value
        self.notices[node].append(key)

    def count(self, kind: type) -> int:
        return sum(isinstance(request, kind) for node in self.nodes for request in node.asked)

    async def polled(self) -> None:
        enough = self.count(messages.RecentKeys) + 10
        await until(lambda: self.count(messages.RecentKeys) >= enough)

    async def hold(self, kind: type) -> asyncio.Event:
        release = self.held[kind] = asyncio.Event()
        await until(lambda: kind not in self.held)
        return release

    def state(self, key: bytes) -> Any:
        if key in self.errors:
            return messages.Failed(self.errors[key])
        if key not in self.data:
            return messages.KeyState(bytes(16), (), None, b"")
        version = messages.KeyVersion(messages.Version(messages.Dot(1, 1), self.data[key]), True, False)
        return messages.KeyState(self.data[key].ljust(16), (version,), None, b"context")

    async def answer(self, node: int, request: Any) -> Any:
        match request:
            case messages.RecentKeys(position=at):
                is_gap, notices = at is None or at.buffer != self.buffer, self.notices[node]
                keys = () if is_gap else tuple(notices[at.offset :])
                answer = messages.RecentPage(keys, messages.RecentPosition(self.buffer, len(notices)), is_gap, False)
            case messages.ListDigests(after=after):
                keys = sorted(key for key in self.data if key > (after or b""))
                items = tuple(messages.KeyDigest(key, self.data[key].ljust(16), 1) for key in keys[:2])
                answer = messages.DigestPage(items, keys[1] if keys[2:] else None)
            case messages.BatchGetState(keys=keys):
                answer = messages.BatchStateDone(tuple(map(self.state, keys)))
            case _:
                answer = self.state(request.key)
        if release := self.held.pop(type(request), None):
            await release.wait()
        return self.errors.get(type(request), answer)


def scripted(test: Callable[[Cluster, aio.Client, aio.Watch], Awaitable[None]]) -> Callable[..., None]:
    """Runs a test with a watch that has caught up with an empty cluster."""

    async def main() -> None:
        cluster = Cluster()
        async with AsyncExitStack() as stack:
            for node in cluster.nodes:
                await stack.enter_async_context(node.running())
            client = await stack.enter_async_context(await aio.connect(cluster.nodes[0].endpoint))
            async with client.bucket().watch() as watch:
                assert [event async for event in watch.catch_up()] == []
                await test(cluster, client, watch)

    def run(monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(watching, "POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr(watching, "CHANGED_KEYS", 8)
        monkeypatch.setattr("kvorum.cluster.Hedging.spend", lambda _: False)
        asyncio.run(asyncio.wait_for(main(), 30))

    return run


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


async def take(watch: aio.Watch, count: int = 1) -> list[tuple[bytes, ...]]:
    events = [await anext(watch) for _ in range(count)]
    return [(event.key, *event.values) for event in events]


@scripted
async def test_a_notice_during_a_read_causes_another_read(cluster, client, watch):
    cluster.put(b"a", b"1")
    release = await cluster.hold(messages.BatchGetState)
    cluster.put(b"a", b"2", node=1)
    await cluster.polled()
    release.set()
    assert await take(watch, 2) == [(b"a", b"1"), (b"a", b"2")]


@scripted
async def test_a_gap_during_a_scan_causes_another_scan(cluster, client, watch):
    cluster.set_members(0)
    holding = asyncio.create_task(cluster.hold(messages.ListDigests))
    await client.refresh_topology()
    release = await holding
    cluster.data[b"a"], cluster.buffer = b"1", 2
    await cluster.polled()
    release.set()
    assert await take(watch) == [(b"a", b"1")]


@scripted
async def test_a_read_from_before_a_gap_is_repeated(cluster, client, watch):
    cluster.put(b"a", b"1")
    release = await cluster.hold(messages.BatchGetState)
    cluster.data, cluster.buffer = {}, 2
    await cluster.polled()
    release.set()
    assert await take(watch, 2) == [(b"a", b"1"), (b"a",)]


@scripted
async def test_a_node_that_is_down_blocks_nothing_and_a_new_member_is_polled(cluster, client, watch):
    cluster.nodes[0].stop()
    cluster.put(b"a", b"1", node=1)
    assert await take(watch) == [(b"a", b"1")]
    cluster.set_members(0, 1, 2)
    await client.refresh_topology()
    await cluster.polled()
    cluster.put(b"a", b"2", node=2)
    assert await take(watch) == [(b"a", b"2")]
    assert watch.error is None


@scripted
async def test_a_scan_finds_the_keys_that_overflow_the_queue(cluster, client, watch):
    for number in range(20):
        cluster.put(b"%d" % number, b"1", node=number % 2)
    assert dict(await take(watch, 20)) == cluster.data


@scripted
async def test_resuming_delivers_changes_deletes_and_undelivered_events(cluster, client, watch):
    for key in (b"a", b"b", b"c", b"d"):
        cluster.put(key, b"1")
    await take(watch, 3)
    del cluster.data[b"a"]
    cluster.data[b"b"] = b"2"
    async with client.bucket().watch(state=watch.state()) as resumed:
        assert {it.key: it.deleted async for it in resumed.catch_up()} == {b"a": True, b"b": False, b"d": False}
    for state in (b"", b"\x01", watch.state()[:-1], "text"):
        with pytest.raises(ValueError, match="state must be"):
            client.bucket().watch(state=state)


@scripted
async def test_a_failing_key_is_retried_and_blocks_no_other(cluster, client, watch):
    cluster.errors[b"a"] = errors.Damaged()
    cluster.put(b"a", b"1")
    await until(lambda: watch.error)
    cluster.errors[messages.BatchGetState] = errors.TooLarge(errors.Limit.ANSWER, 2, 1)
    cluster.put(b"b", b"1")
    assert await take(watch) == [(b"b", b"1")]
    assert isinstance(watch.error, errors.Damaged)
    cluster.errors.clear()
    assert await take(watch) == [(b"a", b"1")]
    assert watch.error is None


@scripted
async def test_a_permanent_error_is_raised(cluster, client, watch):
    await watch.close()
    cluster.put(b"a", b"1")
    for source in (messages.RecentKeys, messages.ListDigests, b"a"):
        cluster.errors = {source: errors.Unauthenticated(errors.AccessReason.REVOKED)}
        with pytest.raises(errors.Unauthenticated):
            await take(client.bucket().watch(), 2)


@scripted
async def test_an_old_node_ends_only_a_watch_that_has_never_worked(cluster, client, watch):
    cluster.errors = {b"a": errors.OldNode("n3")}
    cluster.put(b"a", b"1")
    cluster.put(b"b", b"1")
    assert await take(watch) == [(b"b", b"1")]
    cluster.errors = {}
    assert await take(watch) == [(b"a", b"1")]
    cluster.errors = {messages.RecentKeys: errors.OldNode("n3")}
    with pytest.raises(errors.OldNode):
        await take(client.bucket().watch(), 3)


@scripted
async def test_dropping_a_watch_or_closing_its_client_ends_it(cluster, client, watch):
    dropped = client.bucket().watch()
    assert [event async for event in dropped.catch_up()] == []
    tasks = dropped._feed._tasks
    del dropped
    await asyncio.wait(tasks)
    await client.close()
    with pytest.raises(errors.ConnectError):
        await anext(watch)


@scripted
async def test_the_blocking_watch_times_out_and_ends_when_closed(cluster, client, watch):
    def work() -> None:
        with kvorum.connect(cluster.nodes[0].endpoint) as other, other.bucket(text=True).watch() as blocking:
            assert [(it.key, it.values, it.context) for it in blocking.catch_up()] == [("a", ("1",), b"context")]
            cluster.put(b"a", b"1")
            assert blocking.next(timeout=0.1) is None, "the digest is unchanged"
            cluster.put(b"a", b"2")
            assert blocking.next(timeout=20).values == ("2",)
            closing = threading.Timer(0.05, blocking.close)
            closing.start()
            assert list(blocking) == []
            closing.join()

    cluster.put(b"a", b"1")
    await asyncio.to_thread(work)
