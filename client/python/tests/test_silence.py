"""The client abandons a connection only when it receives no bytes at all."""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from scripted import Node

from kvorum import aio, errors, messages
from kvorum.progress import SILENCE_S

PUT = messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)
GET = messages.GetDone((messages.Version(messages.Dot(1, 1), b"v"),), b"context", True, 2, 0, 2)

DEADLINE_S = 1.5
"""An attempt gets half of this, which is enough to declare a connection silent."""


def play(hanging: int, work: Callable[[Node, aio.Client, aio.Bucket], Awaitable[None]]) -> None:
    """Runs ``work`` against a node that ignores the first ``hanging`` requests for the key ``hang``."""
    left = iter(range(hanging))

    async def answer(request: Any) -> Any:
        if request.key == b"hang" and next(left, None) is not None:
            await asyncio.Event().wait()
        return PUT if isinstance(request, messages.Put) else GET

    async def main() -> None:
        async with Node(answer).running() as node, await aio.connect(node.endpoint) as client:
            await work(node, client, client.bucket())

    asyncio.run(asyncio.wait_for(main(), 20))


async def meanwhile(bucket: aio.Bucket, other: Awaitable[Any]) -> None:
    """Gets a key again and again while something else happens; each get is answered at once."""
    task = asyncio.ensure_future(other)
    answered = 0
    while not task.done():
        assert await bucket.get(b"k", deadline=DEADLINE_S) == GET
        answered += 1
    assert answered > 1, "they did not wait for the other"
    await task


def test_one_request_without_an_answer_costs_the_others_nothing() -> None:
    async def work(node: Node, _client: aio.Client, bucket: aio.Bucket) -> None:
        await meanwhile(bucket, bucket.put(b"hang", b"v", deadline=DEADLINE_S))
        first, second = (request.options for request in node.asked if isinstance(request, messages.Put))
        assert (first.retry, second.retry) == (False, True)
        assert (node.connections, node.last_on) == (1, 1)

    play(1, work)


def test_a_topology_that_does_not_come_costs_the_requests_nothing() -> None:
    async def work(node: Node, client: aio.Client, bucket: aio.Bucket) -> None:
        node.mute = 1
        await meanwhile(bucket, client.refresh_topology())
        await bucket.get(b"k")
        assert (node.connections, node.last_on) == (2, 1), "the requests keep the one they had"

    play(0, work)


def test_a_silent_node_is_given_up_and_its_connection_is_closed() -> None:
    async def work(node: Node, _client: aio.Client, bucket: aio.Bucket) -> None:
        with pytest.raises(errors.NoAnswer):
            await bucket.get(b"hang", deadline=0.4)
        while node.ended == 0:
            await asyncio.sleep(0)
        await bucket.get(b"k")
        assert (node.connections, node.last_on) == (2, 2)

    play(1, work)


def test_a_silent_node_causes_one_short_delay_and_is_then_skipped() -> None:
    async def hang(_request: Any) -> Any:
        await asyncio.Event().wait()

    async def answer(request: Any) -> Any:
        return PUT if isinstance(request, messages.Put) else GET

    async def main() -> None:
        silent, other = Node(hang), Node(answer, node=bytes(15) + b"\x02")
        silent.members = other.members = [silent, other]
        async with silent.running(), other.running(), await aio.connect(other.endpoint) as client:
            bucket = client.bucket()
            took: list[float] = []
            while not silent.asked or len(took) < 50:
                began = time.monotonic()
                assert await bucket.put(b"k", b"v", deadline=20) == PUT
                took.append(time.monotonic() - began)
            # Every second request would go there: one has found out, and a few were sent to look again.
            assert len(silent.asked) < 5
            assert max(took) < 10, "nobody waited until an attempt's half of the deadline was over"
            retried = [put.options.operation for put in other.asked if put.options.retry]
            assert retried == [put.options.operation for put in silent.asked]

    asyncio.run(asyncio.wait_for(main(), 20))


def test_a_request_on_an_abandoned_connection_does_not_close_its_replacement() -> None:
    async def work(node: Node, _client: aio.Client, bucket: aio.Bucket) -> None:
        long = asyncio.ensure_future(bucket.get(b"hang", deadline=6))
        with pytest.raises(errors.NoAnswer):
            await bucket.get(b"hang", deadline=0.4)
        while node.last_on < 2:
            try:
                await bucket.get(b"k", deadline=DEADLINE_S)
            except errors.KvorumError:
                continue
        assert await long == GET
        while node.ended == 0:
            await asyncio.sleep(0)
        assert (node.connections, node.last_on) == (2, 2), "the new one was kept"

    play(2, work)


def test_an_answer_that_comes_when_nobody_waits_for_it_any_more_is_dropped() -> None:
    async def main() -> None:
        late = asyncio.Event()

        async def answer(request: Any) -> Any:
            if request.key == b"late":
                await late.wait()
            return GET

        async with Node(answer).running() as node, await aio.connect(node.endpoint) as client:
            bucket = client.bucket()
            while not node.asked:
                with pytest.raises(errors.KvorumError):
                    # Too short to tell anything about the connection, and perhaps to send anything.
                    await bucket.get(b"late", deadline=0.01)
            late.set()
            for _ in range(100):
                assert await bucket.get(b"k") == GET
            assert (node.connections, node.last_on) == (1, 1)

    asyncio.run(asyncio.wait_for(main(), 20))


def test_requests_that_are_cancelled_early_learn_to_avoid_a_silent_node() -> None:
    async def hang(_request: Any) -> Any:
        await asyncio.Event().wait()

    async def answer(_request: Any) -> Any:
        return GET

    async def main() -> None:
        silent, other = Node(hang), Node(answer, node=bytes(15) + b"\x02")
        silent.members = other.members = [silent, other]
        async with silent.running(), other.running(), await aio.connect(silent.endpoint) as client:
            answered_in_a_row = 0
            while answered_in_a_row < 10:
                try:
                    await asyncio.wait_for(client.bucket().get(b"k"), SILENCE_S / 3)
                    answered_in_a_row += 1
                except TimeoutError:
                    answered_in_a_row = 0

    asyncio.run(asyncio.wait_for(main(), 20))


def test_a_silent_poll_replaces_its_connection() -> None:
    async def work(node: Node, _client: aio.Client, _bucket: aio.Bucket) -> None:
        async with await aio.connect(node.endpoint, deadline=DEADLINE_S) as client:
            request = messages.Get("default", b"hang", messages.Options(messages.draw_operation()))
            with pytest.raises(errors.ConnectError):
                await client._core.ask_node(node.id, request, messages.GetDone, is_poll=True)
            silent = node.last_on
            assert await client._core.ask_node(node.id, request, messages.GetDone, is_poll=True) == GET
            assert node.last_on > silent

    play(1, work)


def test_an_idle_connection_is_kept_alive() -> None:
    async def work(node: Node, client: aio.Client, _bucket: aio.Bucket) -> None:
        connection = await client._core._reach(node.id, insists=True)
        assert connection._transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

    play(0, work)
