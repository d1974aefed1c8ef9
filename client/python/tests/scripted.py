"""A fake node whose responses are scripted by the test."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from kvorum import messages, wire
from kvorum.errors import RequestError

NODE = bytes(15) + b"\x01"
BUCKET = messages.BucketDescription("default", messages.BucketSettings())
LOCKS = messages.BucketDescription("locks", messages.BucketSettings(rule=messages.MergeRule.CONSENSUS))

Answer = Callable[[Any], Awaitable[Any]]


class Drop(Exception):
    """Raised by an answer: the connection ends instead."""


class Node:
    """A fake node, alone in its cluster unless ``members`` has others. ``answer`` computes the response to each data request."""

    def __init__(self, answer: Answer, refusal: RequestError | None = None, node: bytes = NODE) -> None:
        self.id = node
        self.members: list[Node] = [self]
        self.down: list[Node] = []
        """The members that it reports as unreachable."""
        self.asked: list[Any] = []
        self.connections = 0
        self.ended = 0
        """How many of them the client has ended."""
        self.last_on = 0
        """The connection, numbered from 1, that carried the last data request."""
        self.mute = 0
        """The number of topology requests to ignore."""
        self.features = 0
        self.buckets: tuple[messages.BucketDescription, ...] = (BUCKET, LOCKS)
        self.version = 1
        """The layout version that it reports."""
        self._writers: list[asyncio.StreamWriter] = []
        self.endpoint = ""
        self._answer = answer
        self._refusal = refusal

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        """The node, while it listens."""
        server = self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield self
        finally:
            server.close()

    def stop(self) -> None:
        """Ends all connections and frees the port, as a killed process does."""
        self._server.close()
        for writer in self._writers:
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering: list[asyncio.Task[None]] = []
        self.connections += 1
        self._writers.append(writer)
        number = self.connections
        try:
            while True:
                body = await reader.readexactly(wire.frame_length(await reader.readexactly(4)))
                tag, request_id, fields = wire.read_head(body)
                if request_id == 0:
                    greeting: Any = messages.Welcome(
                        1, self.features, self.id, "test", tuple(it.id for it in self.members)
                    )
                    greeting = messages.Refused(self._refusal) if self._refusal else greeting
                    writer.write(wire.write_frame(messages.GREETING, 0, greeting))
                    continue
                request = messages.REQUEST.take_kind(tag, fields)
                if isinstance(request, messages.ListBuckets | messages.LocalList | messages.GetTopology):
                    if self.mute:
                        self.mute -= 1
                        continue
                else:
                    self.last_on = number
                answering.append(asyncio.create_task(self._respond(request_id, request, writer)))
        except asyncio.IncompleteReadError, ConnectionError:
            self.ended += 1
            writer.close()

    async def _respond(self, request_id: int, request: Any, writer: asyncio.StreamWriter) -> None:
        try:
            writer.write(wire.write_frame(messages.RESPONSE, request_id, await self._response(request)))
        except Drop:
            writer.close()

    async def _response(self, request: Any) -> Any:
        if isinstance(request, messages.ListBuckets | messages.LocalList):
            return messages.Buckets(self.buckets)
        if isinstance(request, messages.GetTopology):
            nodes = tuple(
                messages.TopologyNode(
                    node.id, f"n{node.id[-1]}", "default", 100, "", node.endpoint, "", node not in self.down
                )
                for node in self.members
            )
            name = messages.LayoutName(1, self.version, bytes(32))
            # No layout that we know: any node will do.
            return messages.TopologyDone("test", self.id, nodes, name, b"\x91\x02", 1)
        self.asked.append(request)
        answer = await self._answer(request)
        return messages.Failed(answer) if isinstance(answer, RequestError) else answer
