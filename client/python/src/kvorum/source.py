"""The input of a put: bytes, a file or a stream.

A part may have to be resent. A file is simply read again. For a pipe or iterator, the current part is spooled to a temporary file, to
avoid holding 64 MiB in memory.
"""

import asyncio
import contextlib
import gzip
import io
import os
import tarfile
import tempfile
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Hashable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any, BinaryIO

Given = (
    str | os.PathLike[str] | BinaryIO | bytes | bytearray | memoryview | Iterable[bytes] | AsyncIterable[bytes]
)  # fmt: skip
"""A path, a binary file (read from its current position), bytes, or an iterable of bytes."""

_AT_ONCE_BYTES = 1024 * 1024
"""Bytes read from an iterator per thread switch, which costs more than reading a short chunk."""

_IN_MEMORY_BYTES = 4 * 1024 * 1024
"""A stream up to this size is spooled in memory."""

_SPENT = weakref.WeakSet[Any]()
"""The streams of failed puts. Another put would store only their rest, as if it were the whole value."""


class Source:
    """Reads without blocking the event loop: files and plain iterators are read in another thread."""

    def __init__(self, given: Given) -> None:
        if isinstance(given, Hashable) and not isinstance(given, bytes | memoryview) and given in _SPENT:
            raise ValueError("a failed put has read from this stream: open it again")
        self._given = given
        self._ours = contextlib.ExitStack()
        self._stream: AsyncIterator[bytes] | None = None
        self._rest = memoryview(b"")
        """Bytes received from the stream but not yet consumed."""
        self._begin = self._end = 0
        """The range of the stream that is spooled."""
        file = self._opened(given)
        can_rewind = _can_rewind(file)
        self._stamp = _stamp(file) if can_rewind and isinstance(given, str | os.PathLike) else None
        if can_rewind:
            self._file: IO[bytes] = file
            self._offset: int = file.tell()
        else:
            self._stream = _stream(given if file is None else file)
            kept = tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES)  # noqa: SIM115
            self._file, self._offset = self._ours.enter_context(kept), 0

    @property
    def is_repeatable(self) -> bool:
        """Whether all of it can be read again."""
        return self._stream is None

    async def size(self) -> int | None:
        """Its length, if that is known without reading it."""
        # To find its end, a compressed file would be read whole.
        if self._stream is not None or not isinstance(getattr(self._file, "raw", self._file), io.FileIO | io.BytesIO):
            return None
        return await asyncio.to_thread(self._file.seek, 0, os.SEEK_END) - self._offset

    async def read(self, at: int, length: int) -> bytes:
        """Reads ``length`` bytes at an offset, or fewer at the end of the value."""
        if self._stream is not None:
            await self._keep(at + length)
        return await asyncio.to_thread(self._read, at - self._begin, length)

    async def ends_at(self, at: int) -> bool:
        """Whether the source ends at this offset."""
        is_next = self._stream is not None and at == self._end
        return not (await self._next() if is_next else await self.read(at, 1))

    def has(self, at: int) -> bool:
        """Whether this offset can still be read."""
        return at >= self._begin

    async def check_unchanged(self) -> None:
        """Detects a modified file, for which the data read may mix old and new content.

        :raises OSError: if the source is a path and the file has changed.
        """
        if self._stamp is not None and await asyncio.to_thread(_stamp, self._file) != self._stamp:
            raise OSError("the file changed while it was read, and was not stored")

    def forget(self, before: int) -> None:
        """Discards the spooled data of a stream that has been read up to ``before``."""
        if self._stream is not None and before > self._begin:
            self._begin = before
            self._file.seek(0)
            self._file.truncate()

    def rewind(self) -> None:
        """After a failure: lets the caller repeat the put with the same file, or refuses a stream from now on."""
        if self._stream is None:
            with contextlib.suppress(OSError, ValueError):
                self._file.seek(self._offset)
        elif isinstance(self._given, Iterator | AsyncIterator) or hasattr(self._given, "read"):
            # Some iterators allow no weak reference.
            with contextlib.suppress(TypeError):
                _SPENT.add(self._given)

    def close(self) -> None:
        """Closes what was opened here."""
        self._ours.close()

    def _opened(self, given: Given) -> Any:
        """The source as a file object, or ``None`` for an iterable."""
        if isinstance(given, str | os.PathLike):
            return self._ours.enter_context(Path(given).open("rb"))
        if isinstance(given, bytes | bytearray | memoryview):
            return io.BytesIO(given)
        if isinstance(given, io.TextIOBase):
            raise TypeError("the file is open in text mode: open it with the mode 'rb'")
        return given if hasattr(given, "read") else None

    def _read(self, at: int, length: int) -> bytes:
        self._file.seek(self._offset + at)
        pieces = []
        # A file without a buffer may read less than it is asked for.
        while length > 0 and (piece := self._file.read(length)):
            pieces.append(piece)
            length -= len(piece)
        return b"".join(pieces)

    async def _keep(self, end: int) -> None:
        """Spools the stream up to the offset ``end``."""
        while self._end < end and (more := (await self._next())[: end - self._end]):
            await asyncio.to_thread(self._write, more)
            self._end += len(more)
            self._rest = self._rest[len(more) :]

    def _write(self, more: memoryview) -> None:
        try:
            self._file.seek(self._end - self._begin)
            self._file.write(more)
            self._file.flush()
        except OSError as error:
            message = f"{error.strerror} in the temporary directory (TMPDIR), where a large value is buffered"
            raise OSError(error.errno, message, tempfile.gettempdir()) from error

    async def _next(self) -> memoryview:
        """The next bytes of the stream; empty at its end."""
        assert self._stream is not None
        while not self._rest and (piece := await anext(self._stream, None)) is not None:
            self._rest = memoryview(piece)
        return self._rest


def _can_rewind(file: Any) -> bool:
    """Whether a file can be reread. Checks wrapped files too: on a pipe, ``gzip`` claims to be seekable and ``tarfile`` raises."""
    try:
        if not file.seekable():
            return False
    except AttributeError:
        return False
    if isinstance(file, gzip.GzipFile):
        below = file.fileobj
        return _can_rewind(below) if hasattr(below, "seekable") else hasattr(below, "seek")
    if isinstance(file, tarfile.ExFileObject):
        return _can_rewind(getattr(file.raw, "fileobj", file.raw))
    return not isinstance(file, io.BufferedReader) or _can_rewind(file.raw)


def _stamp(file: IO[bytes]) -> tuple[int, int]:
    """A file's length and modification time."""
    status = os.fstat(file.fileno())
    return status.st_size, status.st_mtime_ns


async def _stream(given: Any) -> AsyncIterator[bytes]:
    """Yields the chunks of an unseekable file or an iterator."""
    if isinstance(given, AsyncIterable):
        async for piece in given:
            yield piece
        return
    pieces = iter(lambda: given.read(_AT_ONCE_BYTES), b"") if hasattr(given, "read") else iter(given)
    while joined := await asyncio.to_thread(_joined, pieces):
        yield joined


def _joined(pieces: Iterator[bytes]) -> bytes:
    joined = bytearray()
    for piece in pieces:
        joined += piece
        if len(joined) >= _AT_ONCE_BYTES:
            break
    return bytes(joined)
