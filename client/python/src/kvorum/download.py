"""Reads a value of any size, or a range of it.

Pieces are prefetched. If a part is read in full, its hash is verified before its last piece is returned. Reading a whole value
without an error therefore proves it intact.
"""

import asyncio
import errno
import io
import os
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import Any

from kvorum import messages
from kvorum.blake3 import hash16
from kvorum.cluster import Cluster
from kvorum.errors import Damaged, OwnerCause, Unavailable
from kvorum.routing import Topology
from kvorum.target import Target as Target
from kvorum.target import opened as opened
from kvorum.upload import PIECES_UNDER_WAY, cancel


async def pieces(
    core: Cluster,
    bucket: str,
    key: bytes,
    version: messages.Version[Any],
    start: int,
    stop: int | None,
    deadline: float | None,
) -> AsyncGenerator[bytes]:
    """The bytes of a version that a get of the key has returned, from ``start`` to ``stop``."""
    if version.large is None:
        if version.left_out:
            raise ValueError("this version is from a stat, which leaves the bytes out: get the key")
        value = version.value.encode() if isinstance(version.value, str) else version.value
        if value := value[start:stop]:
            yield value
        return

    async def ask(part: messages.Part, offset: int, length: int) -> bytes:
        options = messages.Options(messages.draw_operation())
        request = messages.GetRange(bucket, key, version.dot.actor, part, offset, length, options)
        try:
            return (await core.call(request, messages.RangeDone, deadline)).content
        except (Unavailable, Damaged) as error:
            error.explanation = f"Cannot read the value: {_why(error, core.topology)}"
            raise

    wanted = _ranges(version.large.parts, start, stop)
    asked: deque[tuple[messages.Part, int, int, asyncio.Task[bytes]]] = deque()
    hashes: list[bytes] | None = None
    try:
        while True:
            while len(asked) < PIECES_UNDER_WAY and (within := next(wanted, None)):
                answer = asyncio.create_task(ask(*within))
                # Retrieve any exception, since the task is never awaited if the client is closed.
                answer.add_done_callback(lambda done: done.cancelled() or done.exception())
                asked.append((*within, answer))
            if not asked:
                return
            part, offset, length, answer = asked[0]
            content = await answer
            asked.popleft()
            if offset == 0:
                hashes = []
            is_same = len(content) == length
            if hashes is not None:
                hashes.append(hash16(content))
                is_same &= offset + length < part.length or hash16(b"".join(hashes)) == part.hash
            if offset + length == part.length:
                hashes = None
            if not is_same:
                raise Damaged
            yield content
    finally:
        await cancel([answer for *_, answer in asked])


def _why(error: Unavailable | Damaged, topology: Topology) -> str:
    """Why a range cannot be read, with the names of the nodes at fault."""
    if isinstance(error, Damaged):
        return "too many of its fragments are lost or damaged."
    if not error.causes:
        # Older releases neither list the nodes that are down nor count fragments.
        return "too few of its fragments are reachable."
    count = f"{error.got} of the {error.needed} fragments needed {'is' if error.got == 1 else 'are'} reachable."
    sentences = ["none of its copies is reachable." if error.needed == 1 else count]
    names = {node: known.name for node, known in topology.nodes.items()}
    causes = {names.get(failure.node, failure.node.hex()): failure.cause for failure in error.causes}
    down = sorted(name for name, cause in causes.items() if cause == OwnerCause.UNREACHABLE)
    if len(down) > 1:
        sentences.append(f"Nodes {', '.join(down[:-1])} and {down[-1]} are down.")
    elif down:
        sentences.append(f"Node {down[0]} is down.")
    for name, cause in causes.items():
        if name not in down:
            sentences.append(f"Node {name}: {cause.name.lower().replace('_', ' ')}.")
    return " ".join(sentences)


def _ranges(parts: Iterable[messages.Part], start: int, stop: int | None) -> Iterator[tuple[messages.Part, int, int]]:
    """Yields part, offset and length. Each range stays within one piece, so that it involves the fewest nodes."""
    begin = 0
    for part in parts:
        offset = max(start - begin, 0)
        end = part.length if stop is None else min(stop - begin, part.length)
        while offset < end:
            length = min(part.coding.cut - offset % part.coding.cut, end - offset)
            yield part, offset, length
            offset += length
        begin += part.length


class File(io.RawIOBase):
    """A file view of a stream of pieces. Seekable if ``pieces_from`` is given, which restarts the ``size`` bytes at an offset."""

    def __init__(
        self, left: Iterator[bytes], pieces_from: Callable[[int], Iterator[bytes]] | None = None, size: int = 0
    ) -> None:
        self._left = left
        self._pieces_from = pieces_from
        self._size = size
        self._piece = memoryview(b"")
        self._piece_at = self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._pieces_from is not None

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if self._pieces_from is None:
            raise io.UnsupportedOperation("seek")
        at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._size}[whence]
        if at < 0:
            # As a file does: zipfile relies on it.
            raise OSError(errno.EINVAL, f"position {at} is before the start of the value")
        if not 0 <= at - self._piece_at <= len(self._piece):
            self._left, self._piece, self._piece_at = self._pieces_from(at), memoryview(b""), at
        self._at = at
        return at

    def readinto(self, buffer: Any) -> int:
        if self._at == self._piece_at + len(self._piece):
            try:
                piece = next(self._left, b"")
            except BaseException:
                # Close the file, so that a later read does not look like a normal end of file.
                self.close()
                raise
            if piece:
                self._piece, self._piece_at = memoryview(piece), self._at
        rest = self._piece[self._at - self._piece_at :][: len(buffer)]
        buffer[: len(rest)] = rest
        self._at += len(rest)
        return len(rest)

    def close(self) -> None:
        self._left = iter(())
        super().close()
