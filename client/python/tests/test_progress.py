"""A slow link is told from a node that hangs."""

import asyncio
import itertools
from types import SimpleNamespace
from typing import Any

import pytest
from scripted import Node

from kvorum import aio, connection, messages
from kvorum.connection import Connection

PUT = messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)


class Link(asyncio.Transport):
    """A transport that is full after a quarter of a MiB, with a clock that the test advances."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.buffered = b""
        monkeypatch.setattr(connection, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(connection, "leave_to_parent", lambda _: None)
        self.connection = Connection()
        self.connection.connection_made(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        pass

    def write(self, data: Any) -> None:
        self.buffered += data
        if len(self.buffered) >= 256 * 1024:
            self.connection.pause_writing()

    def carry(self) -> bytes:
        self.now += 1
        carried, self.buffered = self.buffered, b""
        self.connection.resume_writing()
        return carried


def test_a_request_is_moving_while_the_link_carries_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        link, frames = Link(monkeypatch), [bytes(range(256)) * 4000, b"small"]
        for frame in frames:
            link.connection._send(frame)
            await asyncio.sleep(0)
        assert not link.connection.is_moving(), "filling the buffer proves nothing"
        assert b"".join(link.carry() for _ in range(4)) == b"".join(frames)
        link.now += 2
        assert link.connection.is_moving()
        link.now += 2
        assert not link.connection.is_moving()

    asyncio.run(main())


@pytest.mark.parametrize(("length", "is_moving"), [(1 << 20, True), (1000, False)])
def test_only_a_large_response_is_moving(monkeypatch: pytest.MonkeyPatch, length: int, is_moving: bool) -> None:
    async def main() -> None:
        link = Link(monkeypatch)
        link.connection.data_received(length.to_bytes(4))
        link.now += 1
        link.connection.data_received(bytes(100))
        link.now += 3
        assert link.connection.is_moving() == is_moving
        link.now += 1
        assert not link.connection.is_moving()

    asyncio.run(main())


def test_small_requests_do_not_share_a_connection_with_pieces() -> None:
    async def answer(request: Any) -> Any:
        return messages.RangeDone(b"bytes") if isinstance(request, messages.GetRange) else PUT

    async def main() -> None:
        part = messages.Part(1, 0, messages.Coding(1, 1, 16), 5, bytes(16))
        request = messages.GetRange("default", b"k", 1, part, 0, 5, messages.Options(messages.draw_operation()))
        node = Node(answer)
        node.features = messages.FEATURES
        async with node.running(), await aio.connect(node.endpoint) as client:
            await client._core.call(request, messages.RangeDone)
            assert node.last_on == 2
            await client.bucket().put(b"k", b"v")
            assert node.last_on == 1

    asyncio.run(asyncio.wait_for(main(), 20))


@pytest.mark.parametrize("is_moving", [True, False])
def test_a_moving_attempt_is_not_hedged(monkeypatch: pytest.MonkeyPatch, is_moving: bool) -> None:
    async def main() -> None:
        may_answer = asyncio.Event()

        async def answer(request: Any) -> Any:
            if not request.options.retry:
                await may_answer.wait()
            return PUT

        def judge(_connection: Connection, _tolerated_s: float = 0) -> bool:
            if is_moving:
                may_answer.set()
            return is_moving

        monkeypatch.setattr(Connection, "is_moving", judge)
        first, second = Node(answer), Node(answer, node=bytes(15) + b"\x02")
        first.members = second.members = [first, second]
        async with first.running(), second.running(), await aio.connect(first.endpoint) as client:
            await client.bucket().put(b"k", b"v", deadline=60)
            assert len(first.asked + second.asked) == (1 if is_moving else 2)

    asyncio.run(asyncio.wait_for(main(), 20))


def test_a_read_of_a_watch_outlasts_its_deadline_while_the_link_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    state = messages.KeyState(bytes(16), (), None, b"")

    async def main() -> None:
        may_answer, checks = asyncio.Event(), itertools.count()

        async def answer(_request: Any) -> Any:
            await may_answer.wait()
            return state

        def is_moving(_connection: Connection, _tolerated_s: float = 0) -> bool:
            # The checks are SILENCE_S apart, so the deadline has passed by then.
            if next(checks) == 5:
                may_answer.set()
            return True

        monkeypatch.setattr(Connection, "is_moving", is_moving)
        node = Node(answer)
        node.features = messages.FEATURES
        async with node.running(), await aio.connect(node.endpoint) as client:
            request = messages.GetState("default", b"k", False, messages.Options(messages.draw_operation()))
            assert await client._core.call(request, messages.KeyState, 0.5) == state
            assert len(node.asked) == 1

    asyncio.run(asyncio.wait_for(main(), 20))
