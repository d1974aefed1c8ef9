"""A pipelined connection to one node: a greeting, then requests whose responses arrive in any order.

Frames of one turn of the event loop are written at once. When the stream ends, all requests that wait for an answer fail as lost. Late
answers are dropped.
"""

import asyncio
import contextlib
import dataclasses
import socket
import time
from collections import deque
from collections.abc import Iterable
from typing import Any, cast

from kvorum import messages, wire
from kvorum.endpoint import Endpoint, Identity, certified_node, server_name
from kvorum.errors import AccessReason, ConnectError, OldNode, Unauthenticated, UnknownError
from kvorum.processes import Inherited, leave_to_parent
from kvorum.progress import SILENCE_S, Progress
from kvorum.wire import DecodeError

CONNECT_PATIENCE_S = 4.0
"""How long opening a connection may take. With TLS and the greeting it needs four round trips, each of 700 ms by satellite."""

KEEP_ALIVE_S = 15
"""The interval of TCP keep-alive probes. Without them, a NAT or firewall silently drops an idle connection."""

NEXT_ADDRESS_S = 0.25
"""The pause before the next address of a name is tried while others have not answered."""

IN_FLIGHT = 1024
"""The most requests in flight on one connection: as many as a node works on at a time."""

_LARGE_FRAME_BYTES = 64 * 1024
"""The size from which a frame's progress is tracked, and the most that is written at once. At 2 Mbit/s it takes less than ``SILENCE_S``."""

_REVOKED_ALERT = "ALERT_CERTIFICATE_REVOKED"
"""Part of OpenSSL's name for the alert with which a node refuses a revoked certificate."""


class NotSent(Exception):
    """The request was not sent."""


class Lost(Exception):
    """The request was sent, and the connection was lost."""


class Silent(TimeoutError):
    """Nothing arrived after the request was sent: the node hangs or is unreachable. A plain ``TimeoutError`` concerns only one request."""


class Connection(asyncio.Protocol, Inherited):
    """A connection. :meth:`open` returns it after the greetings."""

    def __init__(self) -> None:
        self.node = b""
        self.cluster = ""
        self.members: tuple[bytes, ...] = ()
        """The members that the node knew when it greeted. An older release names none."""
        self.knows_owners = False
        """The node was found not to have forgotten any owner. That holds until it restarts."""
        self.is_plain = True
        self.address = ("", 0)
        """The host and port at which it was opened."""
        self.round_trip_s = 0.0
        """How long the greeting took."""
        self._features = 0
        self.heard = 0
        """Counts the reads that returned bytes, including partial responses."""
        loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._unread = bytearray()
        self._greeting: asyncio.Future[bytes] = loop.create_future()
        self._waiting: dict[int, asyncio.Future[messages.Response]] = {}
        self._last_id = 0
        self._is_retired = False
        self._outgoing: list[bytes] = []
        self._unwritten: deque[memoryview] = deque()
        """What the transport has no room for yet."""
        self._blocked_at: float | None = None
        """Since when the transport is full."""
        self._large_read_at: float | None = None
        """When the last bytes of an incomplete large frame arrived."""
        self._given_up_at: float | None = None
        """When the first request was given up that no byte has followed."""
        self._progress = Progress()
        self._places = asyncio.Semaphore(IN_FLIGHT)
        self._ended: asyncio.Future[None] = loop.create_future()

    @classmethod
    async def open(cls, endpoint: Endpoint, identity: Identity | None, token: str) -> Connection:
        """Connects, and exchanges greetings.

        :raises ConnectError: says why the node cannot be used.
        """
        try:
            async with asyncio.timeout(CONNECT_PATIENCE_S):
                if identity is None or endpoint.node is not None or endpoint.plain:
                    return await cls._open(endpoint, None if endpoint.is_plain else identity, token)
                if endpoint.is_loopback:
                    # A port that wants TLS ends the connection.
                    with contextlib.suppress(Lost, DecodeError):
                        return await cls._open(endpoint, None, token)
                return await cls._open(endpoint, identity, token)
        except TimeoutError as error:
            raise ConnectError(f"{endpoint}: no answer within {CONNECT_PATIENCE_S:g} s") from error
        except (OSError, Lost, DecodeError) as error:
            cause = str(error) or "the connection ended before the greeting"
            refusal = Unauthenticated(AccessReason.REVOKED) if _REVOKED_ALERT in cause else None
            raise ConnectError(f"{endpoint}: {cause}", refusal) from error

    @classmethod
    async def _open(cls, endpoint: Endpoint, identity: Identity | None, token: str) -> Connection:
        loop = asyncio.get_running_loop()
        options: dict[str, Any] = {}
        if endpoint.is_name and isinstance(loop, asyncio.BaseEventLoop):
            # Tries the next address when one does not answer. Some loops, uvloop's for one, do not support it.
            options["happy_eyeballs_delay"] = NEXT_ADDRESS_S
        if identity is not None and endpoint.node is not None:
            options |= {"ssl": identity.context, "server_hostname": server_name(endpoint.node)}
        elif identity is not None:
            options |= {"ssl": identity.context_for_any_node}
        elif not endpoint.is_plain:
            raise ConnectError(f"{endpoint}: TLS needs an identity, such as Identity.from_directory('client')")
        elif not endpoint.is_loopback:
            raise ConnectError(
                f"{endpoint}: plaintext is for loopback only; give an identity with the cluster's authority"
            )
        transport, connection = await loop.create_connection(cls, endpoint.host, endpoint.port, **options)
        connection.is_plain, connection.address = identity is None, (endpoint.host, endpoint.port)
        try:
            _keep_alive(transport.get_extra_info("socket"))
            if identity is not None:
                # The chain is verified. The rest is checked here, before anything is sent.
                certificate = transport.get_extra_info("peercert")
                if identity.refuses(certificate):
                    raise ConnectError(f"{endpoint}: its certificate is revoked")
                node = endpoint.node or certified_node(certificate)
                if node is None:
                    raise ConnectError(f"{endpoint}: its certificate is not that of a node")
                endpoint = dataclasses.replace(endpoint, node=node)
            await connection._greet(endpoint, token)
        except BaseException:
            connection.give_up()
            raise
        return connection

    async def _greet(self, endpoint: Endpoint, token: str) -> None:
        version = messages.PROTOCOL_VERSION
        hello = messages.Hello(version, version, messages.FEATURES, token.encode())
        begun = time.monotonic()
        self._send(wire.write_frame(messages.GREETING, 0, hello))
        tag, _, fields = wire.read_head(await self._greeting)
        self.round_trip_s = time.monotonic() - begun
        answer = messages.GREETING.take_kind(tag, fields)
        if isinstance(answer, messages.Refused):
            raise ConnectError(f"{endpoint}: refused: {answer.error}", answer.error) from answer.error
        if not isinstance(answer, messages.Welcome) or answer.protocol != version:
            raise DecodeError("expected a welcome for this protocol version")
        if endpoint.node is not None and answer.node != endpoint.node:
            raise ConnectError(f"{endpoint}: another node answered: {answer.node.hex()}")
        self.node, self.cluster = answer.node, answer.cluster_name
        self.members = answer.members
        self._features = answer.features

    @property
    def is_open(self) -> bool:
        """Whether requests can still be sent."""
        return self._transport is not None and not self._ended.done()

    def is_moving(self, tolerated_s: float = SILENCE_S) -> bool:
        """Whether a large request or response is making progress. A slow link may then be all that delays an answer."""
        return self._progress.is_moving(time.monotonic(), tolerated_s)

    @property
    def is_suspect(self) -> bool:
        """Whether nothing has arrived for a while after a cancelled request. Its caller did not wait long enough to prove silence."""
        is_overdue = self._given_up_at is not None and time.monotonic() - self._given_up_at >= SILENCE_S
        return is_overdue and not self.is_moving()

    def link_may_delay(self, began: float, tolerated_s: float) -> bool:
        """Whether the link may be all that delays the request that began then, by the event loop's clock."""
        return self.is_moving(tolerated_s) and not self._progress.is_overtaken(began)

    def supports(self, request: messages.Request) -> bool:
        """Whether the node has all features that a request needs."""
        return not messages.needs(request) & ~self._features

    async def ask(self, request: messages.Request, patience_s: float, longest_s: float = 0.0) -> messages.Response:
        """Sends a request and waits for its response. Does not send it if the node lacks a feature that it needs.

        It waits beyond ``patience_s``, up to ``longest_s``, while a large frame is making progress. Another attempt would start over.

        :raises NotSent: the request never left.
        :raises Lost: it was sent, and the connection ended.
        :raises Silent: it was sent, and then nothing at all came.
        :raises TimeoutError: it was sent, and no answer came in time.
        """
        if not self.supports(request):
            return messages.Failed(OldNode(self.node.hex()))
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[messages.Response] | None = None
        sent_at, heard_before = 0.0, 0
        begun = loop.time()
        end, limit = begun + patience_s, asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def expire() -> None:
            nonlocal timer
            left_s = begun + longest_s - loop.time()
            if answer is not None and left_s > 0 and self.link_may_delay(sent_at, SILENCE_S):
                timer = loop.call_later(min(SILENCE_S, left_s), expire)
            else:
                limit.reschedule(loop.time())

        timer = loop.call_at(end, expire)
        try:
            async with limit, self._places:
                if not self.is_open:
                    raise NotSent
                self._last_id += 1
                request_id = self._last_id
                frame = wire.write_frame(messages.REQUEST, request_id, request)
                answer = loop.create_future()
                sent_at, heard_before = loop.time(), self.heard
                self._waiting[request_id] = answer
                self._send(frame)
                try:
                    response = await answer
                    self._progress.note_answer(sent_at, loop.time())
                    return response
                finally:
                    self._waiting.pop(request_id, None)
                    if self.heard == heard_before and self._given_up_at is None:
                        self._given_up_at = time.monotonic()
                    if self._is_retired:
                        self.retire()
        except TimeoutError:
            if answer is None:
                raise NotSent from None
            if end - sent_at >= SILENCE_S and self.heard == heard_before and not self.is_moving():
                raise Silent from None
            raise
        finally:
            timer.cancel()

    def give_up(self) -> None:
        """Closes the connection. Requests that wait for an answer fail as lost."""
        if self._transport is not None:
            # A node that does not answer does not read either: a close that waits for pending writes would never end.
            self._transport.abort()
        self._end()

    def retire(self) -> None:
        """Closes the connection once no request waits for an answer."""
        self._is_retired = True
        if not self._waiting:
            self.give_up()

    def descriptors(self) -> Iterable[int]:
        """Its socket, as long as it is open."""
        return [self._transport.get_extra_info("socket").fileno()] if self._transport and self.is_open else []

    def forget(self) -> object:
        """Leaves the socket to the parent."""
        transport, self._transport = self._transport, None
        return self, transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Called by the event loop."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(_LARGE_FRAME_BYTES)
        leave_to_parent(self)
        watching = asyncio.create_task(self._end_with_loop())
        # The loop may never be closed.
        watching._log_destroy_pending = False  # type: ignore[attr-defined]

    def data_received(self, data: bytes) -> None:
        """Called by the event loop."""
        self.heard += 1
        self._given_up_at = None
        self._unread += data
        now = time.monotonic()
        if self._large_read_at is not None:
            self._progress.note(self._large_read_at, now)
            self._large_read_at = None
        start = 0
        try:
            while len(self._unread) - start >= 4:
                end = start + 4 + wire.frame_length(bytes(self._unread[start : start + 4]))
                if len(self._unread) < end:
                    if end - start >= _LARGE_FRAME_BYTES:
                        self._large_read_at = now
                    break
                self._deliver(bytes(self._unread[start + 4 : end]))
                start = end
        except DecodeError:
            self.give_up()
        del self._unread[:start]

    def pause_writing(self) -> None:
        """Called by the event loop."""
        self._blocked_at = time.monotonic()

    def resume_writing(self) -> None:
        """Called by the event loop. Only this shows progress: a write that fills the buffer also works while the node hangs."""
        if self._blocked_at is not None:
            self._progress.note(self._blocked_at, time.monotonic())
            self._blocked_at = None
        self._write()

    def connection_lost(self, error: Exception | None) -> None:
        """Called by the event loop. The error may be the node's TLS alert, which says why it refuses our certificate."""
        self._end(str(error or ""))

    async def _end_with_loop(self) -> None:
        """Closes the connection: ``asyncio.run`` cancels all tasks at its end."""
        try:
            await self._ended
        except asyncio.CancelledError:
            self.give_up()

    def _send(self, frame: bytes) -> None:
        if not self._outgoing:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outgoing.append(frame)

    def _flush(self) -> None:
        frames, self._outgoing = self._outgoing, []
        if self.is_open:
            self._unwritten.append(memoryview(b"".join(frames)))
            self._write()

    def _write(self) -> None:
        """Writes in steps, because the transport would buffer any amount and hide its progress."""
        transport = self._transport
        while self._unwritten and self._blocked_at is None and transport is not None and not transport.is_closing():
            data = self._unwritten.popleft()
            if len(data) > _LARGE_FRAME_BYTES:
                self._unwritten.appendleft(data[_LARGE_FRAME_BYTES:])
            transport.write(data[:_LARGE_FRAME_BYTES])

    def _deliver(self, body: bytes) -> None:
        if not self._greeting.done():
            self._greeting.set_result(body)
            return
        tag, request_id, fields = wire.read_head(body)
        answer = self._waiting.get(request_id)
        if answer is None or answer.done():
            return
        try:
            message: Any = messages.RESPONSE.take_kind(tag, fields)
        except DecodeError:
            # The framing is intact, so only this request fails. A write is then in doubt.
            message = messages.Failed(UnknownError(0))
        answer.set_result(message)

    def _end(self, reason: str = "") -> None:
        if not self._ended.done():
            self._ended.set_result(None)
        unanswered: list[asyncio.Future[Any]] = [self._greeting, *self._waiting.values()]
        for answer in unanswered:
            if not answer.done():
                answer.set_exception(Lost(reason))
                # Mark the exception as retrieved, since the request may just have been cancelled.
                answer.exception()
        self._waiting.clear()
        self._unwritten.clear()


def _keep_alive(stream: socket.socket) -> None:
    """Turns on TCP keep-alive. macOS calls the idle time ``TCP_KEEPALIVE``."""
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):
        if hasattr(socket, name):
            stream.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), KEEP_ALIVE_S)
