"""Uploads and downloads preserve values of any size, despite lost responses and failed nodes."""

import asyncio
import copy
import gzip
import io
import itertools
import os
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from scripted import NODE, Drop, Node

import kvorum
from kvorum import aio, cluster, download, errors, messages, upload
from kvorum.blake3 import hash16
from kvorum.source import Source

INLINE, PIECE, PART = 10, 16, 64
MISFIT = errors.InvalidArgument(errors.Argument.PART)


@pytest.fixture(autouse=True)
def cut(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lowers the size thresholds for large values and parts."""
    monkeypatch.setattr(upload, "INLINE_BYTES", INLINE)
    monkeypatch.setattr(upload, "PART_BYTES", PART)


def content(length: int) -> bytes:
    """Test data without short repeating patterns."""
    return bytes((at * 7 + at // 251) % 256 for at in range(length))


class Store:
    """Answers as a node that stores what it is sent."""

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.lost = -1
        """The request whose answer is lost, counted from 0."""
        self.refused: dict[int, Any] = {}
        """Errors to return instead of running certain requests."""
        self.versions: dict[bytes, list[messages.Version]] = {}
        self.open: dict[int, bytes] = {}
        """Uploads and their keys."""
        self.uploaded: dict[int, list[messages.UploadedPart]] = {}
        """What each upload has."""
        self.ended: set[int] = set()
        """Uploads that others have ended a moment ago."""
        self.pieces: dict[int, dict[int, bytes]] = {}
        """The pieces of each placement."""
        self.parts: dict[messages.Part, bytes] = {}

    async def answer(self, request: Any) -> Any:
        number = len(self.asked)
        self.asked.append(request)
        if number in self.refused:
            return self.refused[number]
        if isinstance(request, messages.InSession):
            return messages.SessionDone(b"token", self.carry_out(request.request))
        done = self.carry_out(request)
        if number == self.lost:
            raise Drop
        return done

    def carry_out(self, request: Any) -> Any:
        match request:
            case messages.BeginUpload(key=key):
                self.open[len(self.asked)] = key
                self.uploaded[len(self.asked)] = []
                return self.done(len(self.asked), 1)
            case messages.PlacePart(number=number):
                self.pieces[len(self.asked)] = {}
                coding = messages.Coding(2, 1, PIECE)
                return messages.Placed(messages.PartPlace(len(self.asked), number, 0, coding, (NODE,) * 3))
            case messages.PutPiece(place=place, piece=piece, content=brought):
                self.pieces[place.id][piece] = brought
                return messages.PieceDone(hash16(brought))
            case messages.SealPart(upload=number, place=place, length=length):
                brought = [self.pieces[place.id][piece] for piece in range(len(self.pieces[place.id]))]
                assert sum(map(len, brought)) == length
                part = messages.Part(place.id, 0, place.coding, length, hash16(b"".join(map(hash16, brought))))
                self.parts[part] = b"".join(brought)
                self.uploaded[number].append(messages.UploadedPart(place.number, part))
                return messages.Sealed(part)
            case messages.FinishUpload():
                return self.finish(request)
            case messages.DiscardParts():
                return messages.Done()
            case messages.AbortUpload(upload=number):
                return errors.NoSuchUpload() if self.open.pop(number, None) is None else self.done(number, 1)
            case messages.Put(key=key, value=value):
                self.versions[key] = [messages.Version(messages.Dot(0, len(self.asked)), value)]
                return self.done(0, len(self.asked))
            case messages.Get(key=key):
                return messages.GetDone(tuple(self.versions.get(key, ())), b"context", True, 2, 0, 2)
            case messages.BatchGet(keys=keys):
                return messages.BatchGetDone(tuple(self.carry_out(messages.Get("b", key, None)) for key in keys))
            case messages.GetRange(key=key, upload=number, part=part, offset=offset, length=length):
                if all(version.dot.actor != number for version in self.versions[key]):
                    return errors.Replaced()
                return messages.RangeDone(self.parts[part][offset : offset + length])
            case messages.ListUploads(prefix=b"k"):
                listed = tuple(messages.OpenUpload(key, number, 0) for number, key in self.open.items())
                return messages.UploadsDone(listed, None, ())
            case messages.GetUploadedParts(upload=number):
                return messages.UploadedParts(tuple(self.uploaded[number]))
            case messages.TakeParts(source=source) if source in self.ended:
                return errors.NoSuchUpload()
            case messages.TakeParts(upload=number, source=source):
                self.uploaded[number] += self.uploaded[source]
                return messages.UploadedParts(tuple(self.uploaded[number]))
            case messages.ListUploads(after=None):
                (number, key), *_ = self.open.items()
                return messages.UploadsDone((messages.OpenUpload(key, number, 0),), key, ())
            case messages.ListUploads(after=after):
                others = [messages.OpenUpload(key, number, 0) for number, key in self.open.items() if key > after]
                return messages.UploadsDone(tuple(others), None, ())
        raise AssertionError(request)

    def finish(self, finish: messages.FinishUpload) -> Any:
        version = messages.Version(messages.Dot(finish.upload, 2), b"", None, messages.Manifest(finish.parts))
        if version in self.versions.get(finish.key, []):
            assert finish.options.retry
            return self.done(finish.upload, 2)
        has = [each.part for each in self.uploaded[finish.upload] if each.part in self.parts]
        if missing := tuple(number for number, part in enumerate(finish.parts) if part not in has):
            return errors.PartsMissing(missing)
        if self.open.pop(finish.upload, None) is None:
            return errors.NoSuchUpload()
        kept = self.versions.get(finish.key, []) if finish.replaces == messages.Nothing() else []
        self.versions[finish.key] = [*kept, version]
        return self.done(finish.upload, 2)

    @staticmethod
    def done(actor: int, counter: int) -> messages.PutDone:
        return messages.PutDone(b"", messages.Dot(actor, counter), (), 2, 0, 2)


def play(store: Store, work: Callable[[aio.Bucket], Awaitable[Any]]) -> Any:
    """Runs ``work`` against a storing node and returns its result or error."""

    async def main() -> Any:
        node = Node(store.answer)
        node.features = messages.LARGE_VALUES | messages.REDUNDANCY | messages.CONSENSUS
        async with node.running(), await aio.connect(node.endpoint) as client:
            try:
                return await work(client.bucket())
            except errors.KvorumError as error:
                return error

    return asyncio.run(asyncio.wait_for(main(), 60))


async def read(bucket: aio.Bucket, start: int = 0, stop: int | None = None) -> bytes:
    """The only value of the key ``k``."""
    (version,) = (await bucket.get(b"k", any_size=True)).versions
    return b"".join([piece async for piece in bucket.pieces(b"k", version, start=start, stop=stop)])


def asked_for(store: Store, kind: type[Any]) -> list[Any]:
    return [request for request in store.asked if isinstance(request, kind)]


def test_closing_the_client_ends_an_upload_and_aborts_it() -> None:
    store = Store()

    async def main() -> None:
        async def answer(request: Any) -> Any:
            if isinstance(request, messages.PutPiece):
                has_begun.set()
                await is_closed.wait()
            return await store.answer(request)

        has_begun, is_closed, node = asyncio.Event(), asyncio.Event(), Node(answer)
        node.features = messages.LARGE_VALUES
        async with node.running(), await aio.connect(node.endpoint) as client:
            putting = asyncio.create_task(client.bucket().put_from(b"k", content(PART)))
            await has_begun.wait()
            await client.close()
            is_closed.set()
            with pytest.raises(errors.ConnectError) as raised:
                await putting
            assert raised.value.not_applied

    asyncio.run(asyncio.wait_for(main(), 60))
    assert (store.versions, store.open) == ({}, {})


class Pipe(io.RawIOBase):
    """An unseekable stream with short reads."""

    def __init__(self, held: bytes) -> None:
        self._held = io.BytesIO(held)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._held.readinto(memoryview(buffer)[:7])


def chunks(value: bytes) -> Iterator[bytes]:
    for at in range(0, len(value), 7):
        yield value[at : at + 7]
        yield b""


async def awaited(value: bytes) -> AsyncIterator[bytes]:
    for chunk in chunks(value):
        yield chunk


def test_values_of_any_size_round_trip_from_every_source(tmp_path: Path) -> None:
    film = tmp_path / "film"

    async def work(bucket: aio.Bucket) -> None:
        for size in (0, 1, INLINE, INLINE + 1, PIECE, PIECE + 1, PART - 1, PART, PART + 1, 3 * PART, 3 * PART + 5):
            value = content(size)
            film.write_bytes(value)
            with film.open("rb") as file, film.open("rb", buffering=0) as raw:
                sources: list[Any] = [
                    film, str(film), file, raw, value, bytearray(value), Pipe(value), chunks(value), awaited(value),
                ]  # fmt: skip
                for source in sources:
                    await bucket.put_from(b"k", source)
                    assert await read(bucket) == value, (size, source)
            await bucket.put(b"k", value)
            assert await read(bucket) == value
            (version,) = (await bucket.get(b"k", any_size=True)).versions
            assert (version.size, version.large is None) == (size, size <= INLINE)

    store = Store()
    assert play(store, work) is None
    assert store.open == {}


def test_a_bucket_can_lower_the_size_above_which_values_are_uploaded() -> None:
    store = Store()

    async def main() -> None:
        node = Node(store.answer)
        node.features = messages.LARGE_VALUES | messages.REDUNDANCY | messages.CONSENSUS
        settings = messages.BucketSettings(rule=messages.MergeRule.CONSENSUS, inline_bytes=4)
        node.buckets += (messages.BucketDescription("photos", settings),)
        async with node.running(), await aio.connect(node.endpoint) as client:
            await client.bucket("photos").put(b"small", content(4))
            await client.bucket("photos").put(b"large", content(5))
            await client.bucket().put(b"other", content(5))

    asyncio.run(main())
    assert [put.key for put in asked_for(store, messages.Put)] == [b"small", b"other"]
    assert [begin.key for begin in asked_for(store, messages.BeginUpload)] == [b"large"]


def test_a_file_is_read_from_where_it_stands_and_one_for_text_is_refused(tmp_path: Path) -> None:
    film = tmp_path / "film"
    film.write_bytes(content(100))

    async def work(bucket: aio.Bucket) -> bytes:
        with film.open("rb") as file:
            file.seek(3)
            await bucket.put_from(b"k", file)
        with film.open(encoding="latin-1") as text, pytest.raises(TypeError, match="'rb'"):
            await bucket.put_from(b"k", text)  # type: ignore[arg-type]
        return await read(bucket)

    assert play(Store(), work) == content(100)[3:]


@pytest.mark.parametrize("options", [{}, {"resume": True}, {"retry": True}])
def test_an_upload_whose_condition_fails_is_aborted(options: dict[str, Any]) -> None:
    store = Store()
    store.finish = lambda _: errors.ConditionFailed(7)
    error = play(store, lambda bucket: bucket.put_from(b"k", content(PART), if_revision=5, **options))
    assert (type(error), error.revision, store.open) == (errors.ConditionFailed, 7, {})
    assert [finish.replaces for finish in asked_for(store, messages.FinishUpload)] == [messages.Revision(5)]


def test_any_range_can_be_read() -> None:
    value = content(3 * PART + 5)
    ends = (0, 1, PIECE - 1, PIECE, PART - 1, PART, PART + 1, 2 * PART, len(value), 1000)

    async def work(bucket: aio.Bucket) -> None:
        for stored in (value, value[:INLINE]):
            await bucket.put(b"k", stored)
            for start in ends:
                for stop in (*ends, None):
                    assert await read(bucket, start, stop) == stored[start:stop], (start, stop)
        with pytest.raises(ValueError, match="must not be negative"):
            await read(bucket, -1)

    assert play(Store(), work) is None


def test_whoever_does_not_ask_for_large_values_gets_an_error_and_never_an_empty_one() -> None:
    async def work(bucket: aio.Bucket) -> Any:
        await bucket.put(b"k", content(100))
        await bucket.put(b"small", b"s")
        large, small = await bucket.get_batch([b"k", b"small"])
        assert isinstance(large, errors.LargeValue)
        assert isinstance(small, messages.GetDone)
        assert small.values == (b"s",)
        return await bucket.get(b"k")

    outcome = play(Store(), work)
    assert isinstance(outcome, errors.LargeValue)
    assert "any_size=True" in str(outcome)


def test_whichever_answer_is_lost_the_value_is_stored_once_and_read_whole() -> None:
    value = content(2 * PART + 5)

    async def work(bucket: aio.Bucket) -> bytes:
        await bucket.put_from(b"k", chunks(value), sibling=True)
        return await read(bucket)

    usual = Store()
    assert play(usual, work) == value
    assert len(usual.asked) > 20
    for lost in range(len(usual.asked)):
        store = Store()
        store.lost = lost
        assert play(store, work) == value, f"answer {lost} was lost"
        assert len(store.asked) > len(usual.asked), "it had to be asked again"


def test_a_failed_part_is_placed_again_and_resent_in_full() -> None:
    value = content(PART + 5)

    async def work(bucket: aio.Bucket) -> bytes:
        await bucket.put_from(b"k", chunks(value))
        return await read(bucket)

    away = errors.Unavailable(6, 4, ())
    # A beginning, a place, four pieces and the sealing.
    garbled = messages.PieceDone(bytes(16))
    for failing, answer in ((3, MISFIT), (3, away), (3, garbled), (6, away), (6, errors.DiskFull())):
        store = Store()
        store.refused = {failing: answer}
        assert play(store, work) == value
        assert [place.number for place in asked_for(store, messages.PlacePart)] == [0, 0, 1], answer


def test_a_node_that_reaches_no_other_node_does_not_fail_a_put() -> None:
    # Each node is the first choice for one of the parts.
    value = content(2 * PART)

    async def alone(_: Any) -> Any:
        return errors.Unavailable(2, 1, ())

    async def main() -> bytes:
        nodes = [Node(Store().answer), Node(alone, node=bytes(15) + b"\x02")]
        for node in nodes:
            node.members, node.features = nodes, messages.LARGE_VALUES | messages.REDUNDANCY
        async with nodes[0].running(), nodes[1].running(), await aio.connect(nodes[0].endpoint) as client:
            await client.bucket().put_from(b"k", value)
            return await read(client.bucket())

    assert asyncio.run(asyncio.wait_for(main(), 60)) == value


def test_a_part_that_never_succeeds_is_given_up_and_so_is_the_upload() -> None:
    store = Store()
    store.refused = dict.fromkeys(range(4, 100, 4), MISFIT)
    outcome = play(store, lambda bucket: bucket.put_from(b"k", content(20), operation=bytes(16)))
    assert isinstance(outcome, errors.InvalidArgument)
    assert (outcome.not_applied, outcome.operation_id) == (True, bytes(16))
    assert len(asked_for(store, messages.SealPart)) == upload.PART_ATTEMPTS
    assert store.open == {}


def test_a_put_that_an_earlier_attempt_has_stored_leaves_no_upload() -> None:
    usual = Store()
    play(usual, lambda bucket: bucket.put_from(b"k", content(20)))
    [last] = [number for number, request in enumerate(usual.asked) if isinstance(request, messages.FinishUpload)]
    store = Store()
    store.refused = {last: Store.done(99, 2)}
    play(store, lambda bucket: bucket.put_from(b"k", content(20), operation=bytes(16), retry=True))
    assert len(asked_for(store, messages.FinishUpload)) == 1
    assert store.open == {}


def test_before_its_end_a_put_is_certainly_not_applied_unless_it_is_a_retry() -> None:
    store = Store()
    store.refused = {0: errors.UnknownError(999), 1: errors.UnknownError(999)}
    outcome = play(store, lambda bucket: bucket.put_from(b"k", content(20)))
    assert isinstance(outcome, errors.NoAnswer)
    assert outcome.not_applied
    outcome = play(store, lambda bucket: bucket.put_from(b"k", content(20), operation=bytes(16), retry=True))
    assert (outcome.not_applied, outcome.operation_id) == (False, bytes(16))


def test_what_fails_while_it_is_read_is_not_stored() -> None:
    def broken() -> Iterator[bytes]:
        yield content(PART + 5)
        raise RuntimeError("the disk is gone")

    async def work(bucket: aio.Bucket) -> None:
        with pytest.raises(RuntimeError, match="the disk is gone"):
            await bucket.put_from(b"k", broken())

    store = Store()
    play(store, work)
    assert (store.versions, store.open) == ({}, {})


def test_the_parts_of_a_refused_put_are_discarded_unless_its_end_was_sent() -> None:
    usual = Store()
    play(usual, lambda bucket: bucket.put_from(b"k", content(2 * PART)))
    for kind, is_discarded in ((messages.PlacePart, True), (messages.FinishUpload, False)):
        last = max(number for number, request in enumerate(usual.asked) if isinstance(request, kind))
        store = Store()
        store.refused = {last: MISFIT}
        play(store, lambda bucket: bucket.put_from(b"k", content(2 * PART)))
        assert (bool(asked_for(store, messages.DiscardParts)), store.open) == (is_discarded, {})


def test_a_file_that_changes_while_it_is_read_is_not_stored(tmp_path: Path) -> None:
    film = tmp_path / "film"
    film.write_bytes(content(3 * PART))

    class Shortening(Store):
        async def answer(self, request: Any) -> Any:
            film.write_bytes(content(PART + 1))
            return await super().answer(request)

    async def work(bucket: aio.Bucket) -> None:
        with pytest.raises(OSError, match="changed while it was read"):
            await bucket.put_from(b"k", film)

    store = Shortening()
    play(store, work)
    assert (store.versions, store.open) == ({}, {})


def test_a_put_that_is_cancelled_is_given_up() -> None:
    async def work(bucket: aio.Bucket) -> None:
        async def endless() -> AsyncIterator[bytes]:
            yield content(PART + 5)
            reached.set()
            await asyncio.Event().wait()

        reached = asyncio.Event()
        put = asyncio.create_task(bucket.put_from(b"k", endless()))
        await reached.wait()
        put.cancel()
        with pytest.raises(asyncio.CancelledError):
            await put

    store = Store()
    play(store, work)
    assert (store.versions, store.open) == ({}, {})


def test_parts_that_got_lost_before_the_end_are_sent_again_if_they_can_be_read_again() -> None:
    value = content(3 * PART)

    class Forgetful(Store):
        def finish(self, finish: messages.FinishUpload) -> Any:
            if len(asked_for(self, messages.FinishUpload)) == 1:
                del self.parts[finish.parts[0]]
            return super().finish(finish)

    async def work(bucket: aio.Bucket, source: Any) -> bytes:
        await bucket.put_from(b"k", source)
        return await read(bucket)

    assert play(Forgetful(), lambda bucket: work(bucket, io.BytesIO(value))) == value
    store = Forgetful()
    outcome = play(store, lambda bucket: work(bucket, chunks(value)))
    assert isinstance(outcome, errors.PartsMissing)
    assert outcome.numbers == (0,)
    assert (store.versions, store.open) == ({}, {})


def test_a_resumed_put_sends_only_missing_or_changed_parts() -> None:
    value = content(4 * PART + 5)
    changed = value[: PART + 1] + b"?" + value[PART + 2 :]
    for stored, source, sent in (
        (value, value, [3, 4]),
        (value, changed, [1, 3, 4]),
        (value, value[: PART + 5], [1]),
        (value, content(1000)[7:], [*range(16)]),
        (value[: 2 * PART + 5], value, [2, 3, 4]),
    ):
        store = Store()
        # A listing, a beginning, and of each part a place, its pieces and a seal.
        store.refused = {2 + 6 * 3 if len(stored) > 3 * PART else 2 + 6 * 2 + 3: errors.NotAllowed()}
        assert isinstance(
            play(store, partial(aio.Bucket.put_from, key=b"k", source=stored, resume=True)), errors.NotAllowed
        )
        assert len(store.open) == 1

        async def work(bucket: aio.Bucket, source: bytes = source) -> bytes:
            await bucket.put_from(b"k", source, resume=True)
            return await read(bucket)

        before = len(store.asked)
        twin = copy.deepcopy(store)
        twin.ended = {*twin.open}
        assert play(twin, work) == source, "what could not be taken is sent"
        assert play(store, work) == source
        places = [request.number for request in store.asked[before:] if isinstance(request, messages.PlacePart)]
        assert places == sent
        assert len(store.open) == (0 if len(sent) < 16 else 1), "what was of no use may belong to somebody else"


def test_a_value_that_is_replaced_while_it_is_read_is_no_file(tmp_path: Path) -> None:
    film = tmp_path / "film"
    film.write_bytes(b"before")
    value = content(3 * PART)

    async def work(bucket: aio.Bucket) -> None:
        await bucket.put(b"k", value)
        (version,) = (await bucket.get(b"k", any_size=True)).versions
        assert await bucket.get_into(b"k", version, film, stop=PART) == PART
        assert film.read_bytes() == value[:PART]
        pieces = bucket.pieces(b"k", version)
        await anext(pieces)
        await bucket.put(b"k", b"")
        with pytest.raises(errors.Replaced):
            [piece async for piece in pieces]
        with pytest.raises(errors.Replaced):
            await bucket.get_into(b"k", version, film)

    assert play(Store(), work) is None
    assert film.read_bytes() == value[:PART]
    assert [*tmp_path.iterdir()] == [film]


def test_what_comes_otherwise_than_it_was_stored_is_an_error() -> None:
    async def work(bucket: aio.Bucket) -> None:
        await bucket.put(b"k", content(PART))
        for part, stored in store.parts.items():
            store.parts[part] = bytes([stored[0] ^ 1]) + stored[1:]
        assert await read(bucket, 1) == content(PART)[1:]
        await read(bucket)

    store = Store()
    assert isinstance(play(store, work), errors.Damaged)


def test_a_file_that_broke_off_does_not_look_as_if_it_had_ended() -> None:
    def broken() -> Iterator[bytes]:
        yield b"line\nand more"
        raise errors.Replaced

    file = io.BufferedReader(download.File(broken()))
    assert file.readline() == b"line\n"
    with pytest.raises(errors.Replaced):
        file.read()
    with pytest.raises(ValueError, match="closed"):
        file.read()


def test_a_file_that_only_claims_to_seek_is_read_as_a_stream() -> None:
    value, archive = content(3 * PART + 5), io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as writing:
        member = tarfile.TarInfo("film")
        member.size = len(value)
        writing.addfile(member, io.BytesIO(value))

    async def work(bucket: aio.Bucket) -> None:
        with tarfile.open(fileobj=Pipe(archive.getvalue()), mode="r|") as tar:
            for file in (tar.extractfile(tar.next()), gzip.GzipFile(fileobj=Pipe(gzip.compress(value)))):
                await bucket.put_from(b"k", file)
                assert await read(bucket) == value

    assert play(Store(), work) is None


def test_a_file_of_any_class_that_can_seek_can_be_resumed() -> None:
    class Remote:
        def __init__(self) -> None:
            file = io.BytesIO(b"value")
            self.read, self.seek, self.tell, self.seekable = file.read, file.seek, file.tell, file.seekable

    for file in (Remote(), gzip.GzipFile(fileobj=io.BytesIO(gzip.compress(b"value")))):
        assert Source(file).is_repeatable


def test_an_opened_value_seeks_like_a_file() -> None:
    value, store = content(3 * PART + 5), Store()

    def use(endpoint: str) -> None:
        with kvorum.connect(endpoint) as client:
            bucket = client.bucket()
            for stored, start, stop in ((value, 0, None), (value, 9, 2 * PART), (b"small", 1, 99)):
                bucket.put(b"k", stored)
                (version,) = bucket.get(b"k", any_size=True).versions
                expected = io.BytesIO(stored[start:stop])
                with bucket.open(b"k", version, start=start, stop=stop) as file:
                    for move in ((-3, os.SEEK_END), (0, 0), (PART, 0), (-2, os.SEEK_CUR), (999, 0), (1, 0)):
                        assert (file.seek(*move), file.read(20)) == (expected.seek(*move), expected.read(20))
                    assert file.read() == expected.read()

    async def main() -> None:
        node = Node(store.answer)
        node.features = messages.LARGE_VALUES | messages.REDUNDANCY
        async with node.running():
            await asyncio.to_thread(use, node.endpoint)

    asyncio.run(main())


def test_a_replaced_file_is_synced_first_and_stays_what_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    film, seen = tmp_path / ("n" * 255), []
    film.write_bytes(b"old")
    film.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(film, 12345, 12345)
    before = film.stat()
    monkeypatch.setattr(os, "fsync", lambda _: seen.append(film.read_bytes()))
    with download.opened(film) as file:
        file.write(b"new")
    assert (seen, film.read_bytes()) == ([b"old"], b"new")
    assert (film.stat().st_uid, film.stat().st_mode) == (before.st_uid, before.st_mode)
    (tmp_path / "link").hardlink_to(film)
    with download.opened(tmp_path / "link") as file:
        file.write(b"both")
    with film.open("ab") as log, download.opened(f"/dev/fd/{log.fileno()}") as file:
        file.write(b" and more")
    assert film.read_bytes() == b"both and more"
    assert len([*tmp_path.iterdir()]) == 2
    with pytest.raises(FileNotFoundError, match="missing/film"), download.opened(tmp_path / "missing/film"):
        pass


@pytest.mark.parametrize(
    "work",
    [
        lambda bucket: bucket.put_batch([kvorum.put_item(b"k", b"v")] * 70_000),
        lambda bucket: bucket.get_batch(itertools.repeat(b"k")),
        lambda bucket: bucket.update(b"k", kvorum.Fields((kvorum.FieldChange(b"f", kvorum.Add((b"e",) * 70_000)),))),
        lambda bucket: bucket.put_from(b"k", bytes(upload.PARTS * PART + 1)),
    ],
)
def test_what_is_beyond_a_limit_is_refused_before_anything_is_sent(work: Any) -> None:
    store = Store()
    assert isinstance(play(store, work), errors.TooLarge)
    assert store.asked == []


def test_a_large_put_supports_the_options_of_a_small_one() -> None:
    async def work(bucket: aio.Bucket) -> bytes:
        session = kvorum.Session()
        await bucket.put(
            b"k",
            content(100),
            context=b"c",
            w=3,
            strict=True,
            expires_at_ms=7,
            ttl=1,
            operation=bytes(16),
            session=session,
        )
        return session.token

    store = Store()
    assert play(store, work) == b"token"
    (finish,) = asked_for(store, messages.FinishUpload)
    assert (finish.replaces, finish.expires_at_ms, finish.ttl_ms) == (messages.Read(b"c"), 7, 1000)
    assert (finish.options.operation, finish.options.w, finish.options.strict) == (bytes(16), 3, True)
    (begin,) = asked_for(store, messages.BeginUpload)
    assert (begin.options.w, begin.options.strict) == (3, True)
    assert begin.options.operation != finish.options.operation
    assert isinstance(store.asked[-1], messages.InSession), "it hears of the value"


def test_a_bucket_of_text_stores_large_text_and_reads_it_as_bytes() -> None:
    async def work(bucket: aio.Bucket) -> None:
        text: aio.Bucket[str] = aio.Bucket(bucket._core, bucket.name, text=True)
        await text.put("k", "é" * INLINE)
        (version,) = (await text.get("k", any_size=True)).versions
        assert (version.value, version.size) == ("", 2 * INLINE)
        assert [piece async for piece in text.pieces("k", version, stop=2)] == ["é".encode()]

    assert play(Store(), work) is None


def test_open_uploads_are_listed_to_the_last_page_and_given_up() -> None:
    async def work(bucket: aio.Bucket) -> None:
        store.open = {7: b"a", 8: b"b"}
        assert [(found.key, found.upload) async for found in bucket.uploads()] == [(b"a", 7), (b"b", 8)]
        await bucket.abort_upload(b"a", 7)
        assert store.open == {8: b"b"}
        with pytest.raises(errors.NoSuchUpload):
            await bucket.abort_upload(b"a", 7)

    store = Store()
    assert play(store, work) is None


def blaming(needed: int, got: int, *causes: tuple[bytes, errors.OwnerCause]) -> errors.Unavailable:
    return errors.Unavailable(needed, got, tuple(errors.OwnerFailure(*cause) for cause in causes))


async def put_and_read(bucket: aio.Bucket) -> bytes:
    """Asks for a beginning, a place, one piece, the sealing, the end, the key and one range."""
    await bucket.put_from(b"k", chunks(content(PIECE)), deadline=5)
    return await read(bucket)


def test_overload_slows_a_transfer_down_and_uses_up_none_of_its_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "ATTEMPTS", 2)
    for step in (1, 2, 3, 4, 6):
        store = Store()
        store.refused = dict.fromkeys(range(step, step + 3), errors.Overloaded(1))
        assert play(store, put_and_read) == content(PIECE)
        assert len(store.asked) == 7 + 3, "nothing else was repeated"
    store = Store()
    store.refused = {2: blaming(6, 4, (NODE, errors.OwnerCause.OVERLOADED))}
    assert play(store, put_and_read) == content(PIECE)
    assert len(asked_for(store, messages.PlacePart)) == 1


def test_slow_holders_get_a_longer_deadline() -> None:
    store = Store()
    slow = blaming(6, 4, (NODE, errors.OwnerCause.UNREACHABLE))
    store.refused = {2: slow, 8: errors.DeadlineExceeded()}
    assert play(store, put_and_read) == content(PIECE)
    assert [piece.options.deadline_ms for piece in asked_for(store, messages.PutPiece)] == [5_000, 20_000]
    first, second = (asked.options.deadline_ms for asked in asked_for(store, messages.GetRange))
    assert second > first


def test_an_end_that_misses_a_part_of_a_stream_is_asked_for_once_more() -> None:
    store = Store()
    # A beginning, and for each of three parts a place, four pieces and the sealing.
    store.refused = {19: errors.PartsMissing((0,))}
    play(store, lambda bucket: bucket.put_from(b"k", chunks(content(3 * PART))))
    assert (len(asked_for(store, messages.FinishUpload)), len(asked_for(store, messages.PlacePart))) == (2, 3)
    assert b"k" in store.versions


def test_a_failed_read_is_explained_by_fragments_and_the_names_of_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "ATTEMPTS", 1)
    down, other = errors.OwnerCause.UNREACHABLE, bytes([255] * 16)
    for error, why in (
        (blaming(4, 3, (NODE, down)), "3 of the 4 fragments needed are reachable. Node n1 is down."),
        (
            blaming(4, 2, (NODE, down), (other, down)),
            f"2 of the 4 fragments needed are reachable. Nodes {other.hex()} and n1 are down.",
        ),
        (blaming(1, 0, (NODE, errors.OwnerCause.TIMED_OUT)), "none of its copies is reachable. Node n1: timed out."),
        (errors.Damaged(), "too many of its fragments are lost or damaged."),
    ):
        store = Store()
        store.refused = {6: error}
        outcome = play(store, put_and_read)
        assert (type(outcome), str(outcome)) == (type(error), f"Cannot read the value: {why}")
