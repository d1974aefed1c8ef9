"""Tests values near the piece and part sizes on a real cluster: whole, in ranges, with siblings, and with a node down.

Usage: ``large_values.py READY``, where READY is the line that ``kv dev --json`` prints when its cluster is ready.
"""

import asyncio
import contextlib
import io
import json
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import kvorum
import kvorum.aio

MIB = 1024 * 1024

PIECE = 4 * MIB
PART = 64 * MIB


NOISE = os.urandom(MIB - 8)


def content(length: int) -> bytes:
    """Bytes of which no two megabytes are the same."""
    return b"".join(block.to_bytes(8, "big") + NOISE for block in range(length // MIB + 1))[:length]


def chunks(value: bytes) -> Iterator[bytes]:
    """The value in pieces that do not fit those that are sent."""
    return (value[at : at + 99_999] for at in range(0, len(value), 99_999))


def refusal(work: Callable[[], Any]) -> type[Exception] | None:
    """The error that a call ends with."""
    try:
        work()
    except kvorum.KvorumError as error:
        return type(error)
    return None


def store_and_read(bucket: kvorum.Bucket, directory: Path) -> None:
    """Every size, from one kind of source after the other, and back in every way."""
    film, copy = directory / "film", directory / "copy"
    for number, size in enumerate((0, MIB, MIB + 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE + 1, PART + 1)):
        value = content(size)
        film.write_bytes(value)
        with film.open("rb") as file:
            bucket.put_from(b"film", (file, value, chunks(value), film)[number % 4])
        (version,) = bucket.get(b"film", any_size=True).versions
        assert (version.size, version.large is None) == (size, size <= MIB)
        assert b"".join(bucket.pieces(b"film", version)) == value, size
        assert bucket.get_into(b"film", version, copy) == size
        assert copy.read_bytes() == value, size
        for start, stop in ((0, 1), (MIB - 1, MIB + 2), (PIECE - 1, PIECE + 1), (max(size - 3, 0), None)):
            with bucket.open(b"film", version, start=start, stop=stop) as opened:
                assert opened.read() == value[start:stop], (size, start, stop)
        bucket.put_from(b"copy", bucket.open(b"film", version))
        (version,) = bucket.get(b"copy", any_size=True).versions
        assert b"".join(bucket.pieces(b"copy", version)) == value, size
    print("python: values of every size came back as they were")


def keep_siblings(bucket: kvorum.Bucket) -> None:
    """Large values have contexts and siblings like small ones."""
    values = {content(2 * MIB), content(3 * MIB), b"small"}
    nothing = bucket.get(b"siblings").context
    for value in values:
        bucket.put(b"siblings", value, context=nothing)
    found = bucket.get(b"siblings", any_size=True)
    assert {b"".join(bucket.pieces(b"siblings", version)) for version in found.versions} == values
    assert refusal(lambda: bucket.get(b"siblings")) is kvorum.errors.LargeValue
    assert len(bucket.put(b"siblings", content(MIB + 1), context=found.context).replaced) == len(values)
    bucket.delete(b"siblings")
    assert not bucket.get(b"siblings").versions


def give_up(bucket: kvorum.Bucket) -> None:
    """An unfinished upload is listed and can be aborted."""

    def source() -> Iterator[bytes]:
        yield content(2 * MIB)
        (begun,) = bucket.uploads(b"broken")
        bucket.abort_upload(begun.key, begun.upload)
        yield content(PART)

    assert refusal(lambda: bucket.put_from(b"broken", source())) is kvorum.errors.NoSuchUpload
    assert not bucket.get(b"broken").versions


class Broken(io.BytesIO):
    """A file that cannot be read to its end."""

    def read(self, size: int | None = -1, /) -> bytes:
        if self.tell() > PART:
            raise OSError("the disk is gone")
        return super().read(size)


def go_on(bucket: kvorum.Bucket) -> None:
    """A put that failed in its second part is resumed and leaves no open upload."""
    value = content(PART + PIECE)
    with contextlib.suppress(OSError):
        bucket.put_from(b"interrupted", Broken(value), resume=True)
    assert len([*bucket.uploads(b"interrupted")]) == 1
    bucket.put_from(b"interrupted", value, resume=True)
    (version,) = bucket.get(b"interrupted", any_size=True).versions
    assert b"".join(bucket.pieces(b"interrupted", version)) == value
    assert not [*bucket.uploads(b"interrupted")]


async def outlive_a_node(ready: dict[str, Any]) -> None:
    """With one of three nodes down, large values can still be read and written."""
    value = content(PART + MIB)
    async with await kvorum.aio.connect(*ready["endpoints"]) as client:
        bucket = client.bucket()

        async def source() -> AsyncIterator[bytes]:
            for number, chunk in enumerate(chunks(value)):
                if number == 300:
                    os.kill(ready["nodes"][0]["pid"], signal.SIGKILL)
                yield chunk

        await bucket.put(b"before", value)
        await bucket.put_from(b"meanwhile", source())
        for key in (b"before", b"meanwhile"):
            (version,) = (await bucket.get(key, any_size=True)).versions
            assert b"".join([piece async for piece in bucket.pieces(key, version)]) == value
    print("python: large values outlive a node")


def main(ready: dict[str, Any]) -> None:
    """Runs all checks."""
    with kvorum.connect(*ready["endpoints"]) as client, tempfile.TemporaryDirectory() as directory:
        store_and_read(client.bucket(), Path(directory))
        keep_siblings(client.bucket())
        give_up(client.bucket())
        go_on(client.bucket())
    asyncio.run(outlive_a_node(ready))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
