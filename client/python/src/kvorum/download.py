"""Reads a value of any size, or a range of it.

The next pieces are asked for ahead. Of a part that is read whole the hash is compared before its last piece is handed out: who has read to the
end has read what was stored.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import secrets
import shutil
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator
from pathlib import Path
from typing import IO, Any

from kvorum import messages
from kvorum.blake3 import hash16, is_fast
from kvorum.cluster import Cluster
from kvorum.errors import Damaged, OwnerCause, Unavailable
from kvorum.routing import Topology
from kvorum.upload import PIECES_UNDER_WAY, cancel

Target = str | os.PathLike[str] | IO[bytes]
"""Where a value is written: a path, or a binary file."""


async def pieces(
    core: Cluster,
    bucket: str,
    key: bytes,
    version: messages.Version[Any],
    start: int,
    stop: int | None,
    deadline: float | None,
) -> AsyncGenerator[bytes, None]:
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
                # If the client is closed, nobody waits for it any more.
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
            if hashes is not None and is_fast:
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
        # Older nodes name no node that is down, and do not count fragments.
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
    """Parts, offsets and lengths. Each range lies within a piece: so it is read from the fewest nodes."""
    begin = 0
    for part in parts:
        offset = max(start - begin, 0)
        end = part.length if stop is None else min(stop - begin, part.length)
        while offset < end:
            length = min(part.coding.cut - offset % part.coding.cut, end - offset)
            yield part, offset, length
            offset += length
        begin += part.length


@contextlib.contextmanager
def opened(target: Target) -> Iterator[IO[bytes]]:
    """The file to be written. One that a path names is written beside it, and takes its place when it is whole."""
    if not isinstance(target, str | os.PathLike):
        yield target
        return
    path = Path(target)
    if path.exists() and not path.is_file():
        # A device or a pipe. A link to one may resolve to no path.
        with path.open("wb") as file:
            yield file
        return
    path = path.resolve()
    beside = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
    try:
        with beside.open("xb") as file:
            if path.exists():
                shutil.copymode(path, beside)
            yield file
        beside.replace(path)
    finally:
        beside.unlink(missing_ok=True)


class File(io.RawIOBase):
    """What is read in pieces, as a file."""

    def __init__(self, left: Iterator[bytes]) -> None:
        self._left = left
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._rest:
            try:
                self._rest = memoryview(next(self._left, b""))
            except BaseException:
                # What came before is not the whole value, and must not look as if it were.
                self.close()
                raise
        length = min(len(buffer), len(self._rest))
        buffer[:length] = self._rest[:length]
        self._rest = self._rest[length:]
        return length

    def close(self) -> None:
        self._left = iter(())
        super().close()
