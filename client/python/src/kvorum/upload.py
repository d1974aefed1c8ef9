"""Stores a value of any size: section 19 of ``protocol/README.md``.

A small value uses an ordinary put. A large one uses a multipart *upload*, with each part sent in pieces of a few megabytes. The value
becomes visible once all parts are durable. A failed part is resent with a new placement.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from kvorum import messages
from kvorum.blake3 import hash16
from kvorum.cluster import Cluster, extended, of_retry
from kvorum.errors import (
    ConditionFailed,
    ConnectError,
    Damaged,
    EarlierAttemptUnknown,
    Forbidden,
    KvorumError,
    Limit,
    NeedsUpload,
    NoAnswer,
    NoSuchBucket,
    NoSuchUpload,
    NotAllowed,
    PartsMissing,
    TooLarge,
    Unauthenticated,
    Unavailable,
)
from kvorum.session import Session
from kvorum.source import Given, Source

INLINE_BYTES = 1024 * 1024
"""The largest value that is stored by an ordinary put."""

PART_BYTES = 64 * 1024 * 1024
"""The length of each part but the last."""

PARTS = 16_384
"""The most parts of a value."""

PIECES_UNDER_WAY = 3
"""Pieces that are sent or read at once. More would not be faster, and each is in memory for a while."""

PART_ATTEMPTS = 4
"""Attempts to upload one part. Individual requests have their own retries, so a part is resent only if a holder goes down."""

FINISH_ATTEMPTS = 4
"""Attempts to finish an upload, when parts must be resent or the response is lost."""

UPLOADS_COMPARED = 8
"""The maximum number of a key's interrupted uploads that are compared with a file. More than two are rare."""

_PAUSE_S = 0.2
"""The pause before a part or a finish is first repeated. It grows fourfold, to outlast a restarted node's reconnection."""

_ABORT_S = 1.0
"""The deadline for aborting an upload. If that fails, the cluster aborts it after 30 days."""

_FATAL = (NoSuchBucket, NoSuchUpload, NotAllowed, Unauthenticated, Forbidden)
"""Errors that a new placement cannot fix."""


def inline_bytes(core: Cluster, bucket: str) -> int:
    """The largest value that a put stores in its record."""
    return min(core.topology.inline_bytes(bucket) or INLINE_BYTES, INLINE_BYTES)


async def store(
    core: Cluster,
    put: messages.Put,
    given: Given,
    deadline: float | None,
    session: Session | None,
    resume: bool = False,
) -> messages.PutDone:
    """Runs a put whose value is read from ``given``."""
    source = await asyncio.to_thread(Source, given)
    try:
        limit = inline_bytes(core, put.bucket)
        value = await source.read(0, limit + 1)
        if len(value) <= limit:
            with contextlib.suppress(NeedsUpload):
                return await core.call(dataclasses.replace(put, value=value), messages.PutDone, deadline, session)
            # The key may remember the refusal under the first id.
            operation = (int.from_bytes(put.options.operation) ^ 1 << 64).to_bytes(16)
            put = dataclasses.replace(put, options=dataclasses.replace(put.options, operation=operation))
        del value
        if (size := await source.size()) is not None and size > PARTS * PART_BYTES:
            raise TooLarge(Limit.VALUE, size, PARTS * PART_BYTES)
        done = await _Upload(core, put, source, deadline, resume and source.is_repeatable).run()
    except BaseException:
        source.rewind()
        raise
    finally:
        source.close()
    if session is not None:
        # An upload cannot be part of a session, so read the key to add the new version to it.
        get = messages.Get(put.bucket, put.key, messages.Options(messages.draw_operation()))
        try:
            await core.call(get, messages.GetDone, deadline, session)
        except KvorumError as error:
            raise of_retry(error, put.options.operation) from error
    return done


class _Upload:
    """An upload in progress."""

    def __init__(self, core: Cluster, put: messages.Put, source: Source, deadline: float | None, resumes: bool) -> None:
        self._core = core
        self._home = core.home
        self._put = put
        self._source = source
        self._deadline = core.deadline_s if deadline is None else deadline
        self._resumes = resumes
        self._id: int | None = None
        self._gateway: bytes | None = None
        """The node that placed the current part. It is known to reach the holders."""
        self._has_unused_parts = False
        """Parts are stored, and ``FinishUpload`` was never sent."""

    async def run(self) -> messages.PutDone:
        """Stores the value."""
        try:
            interrupted = await self._interrupted() if self._resumes else {}
            self._id = (await self._ask(messages.BeginUpload, messages.PutDone)).dot.actor
            for upload in interrupted:
                # Parts that cannot be adopted are reported missing by the finish, and sent then.
                with contextlib.suppress(KvorumError):
                    await self._ask(messages.TakeParts, messages.UploadedParts, self._id, upload)
            found = {number: part for parts in interrupted.values() for number, part in parts.items()}
            parts = await self._parts(found)
            self._check_open()
            done = await self._finish(parts)
        except ConditionFailed:
            # This covers earlier attempts too, and the upload will not be resumed.
            assert self._id is not None
            await self._abort(self._id)
            raise
        except KvorumError as error:
            options = self._put.options
            error.operation_id = options.operation
            if error.not_applied:
                await self._give_up()
                if options.retry:
                    raise of_retry(error, options.operation) from error
            raise
        except BaseException:
            await self._give_up()
            raise
        # An earlier attempt may have stored the value, by an upload of its own.
        spare = [self._id] if done.dot.actor != self._id else []
        for upload in [*interrupted, *spare]:
            await self._abort(upload)
        return done

    def _check_open(self) -> None:
        """Ends the upload if the client was closed. Its next request would otherwise connect again."""
        if self._home.is_closed:
            raise ConnectError("the client was closed during the upload")

    async def _ask[T](self, request: Callable[..., messages.DataRequest], kind: type[T], *fields: Any) -> T:
        """Sends a request that precedes ``FinishUpload``."""
        self._check_open()
        options = messages.Options(messages.draw_operation())
        if request is messages.BeginUpload:
            # It writes the key's record, so the put's quorum applies.
            options = dataclasses.replace(options, w=self._put.options.w, strict=self._put.options.strict)
        try:
            asked = request(self._put.bucket, self._put.key, *fields, options)
            operation = self._core.operation(asked, self._deadline)
            if isinstance(asked, messages.PutPiece | messages.SealPart):
                operation.node = self._gateway
            answer = await operation.run(kind)
        except KvorumError as error:
            if error.not_applied:
                raise
            # An unfinished upload is invisible, so the put was certainly not applied.
            raise NoAnswer(f"not stored: {error}") from error
        if isinstance(asked, messages.PlacePart):
            self._gateway = operation.node
        return answer

    async def _give_up(self) -> None:
        """Aborts the upload, unless it is meant to be resumed."""
        if self._id is not None and not self._resumes:
            if self._has_unused_parts:
                await self._try(messages.DiscardParts, messages.Done, self._id)
            await self._abort(self._id)

    async def _abort(self, upload: int) -> None:
        await self._try(messages.AbortUpload, messages.PutDone, upload)

    async def _try[T](self, request: Callable[..., messages.DataRequest], kind: type[T], upload: int) -> None:
        """Sends a best-effort request that only frees space sooner."""
        asked = request(self._put.bucket, self._put.key, upload, messages.Options(messages.draw_operation()))
        with contextlib.suppress(KvorumError):
            await self._core.call(asked, kind, _ABORT_S)

    async def _interrupted(self) -> dict[int, dict[int, messages.Part]]:
        """The key's open uploads, each with its parts that match the source, by part number."""
        found: dict[int, dict[int, messages.Part]] = {}
        compared: dict[messages.Part, bool] = {}
        # If the listing is forbidden or fails, start from scratch.
        with contextlib.suppress(KvorumError):
            listed = await self._ask(messages.ListUploads, messages.UploadsDone, None, 1, True)
            open_now = [each.upload for each in listed.uploads if each.key == self._put.key]
            for upload in open_now[:UPLOADS_COMPARED]:
                stored = (await self._ask(messages.GetUploadedParts, messages.UploadedParts, upload)).parts
                for number, part in ((each.number, each.part) for each in stored):
                    if part not in compared:
                        compared[part] = await self._has(number, part)
                    if compared[part]:
                        found.setdefault(upload, {})[number] = part
        return found

    async def _has(self, number: int, part: messages.Part) -> bool:
        """Whether a stored part matches the same part of the source."""
        begin, size = number * PART_BYTES, part.coding.cut
        if part.length != PART_BYTES and not await self._source.ends_at(begin + part.length):
            return False
        offsets = range(0, part.length, size)
        pieces = [(begin + offset, min(size, part.length - offset)) for offset in offsets]
        hashes = [hash16(await self._source.read(*piece)) for piece in pieces]
        return hash16(b"".join(hashes)) == part.hash

    async def _parts(self, found: Mapping[int, messages.Part]) -> list[messages.Part]:
        """Sends all parts but those that were found."""
        parts: list[messages.Part] = []
        while not await self._source.ends_at(len(parts) * PART_BYTES):
            if len(parts) == PARTS:
                raise TooLarge(Limit.PARTS, PARTS + 1, PARTS)
            self._source.forget(len(parts) * PART_BYTES)
            parts.append(found.get(len(parts)) or await self._part(len(parts)))
            self._has_unused_parts = True
        await self._source.check_unchanged()
        return parts

    async def _part(self, number: int, attempts: int = PART_ATTEMPTS) -> messages.Part:
        """Stores a part, requesting a new placement after a failure."""
        # This request has its own retries, so its failure is final.
        place = (await self._ask(messages.PlacePart, messages.Placed, self._id, number)).place
        try:
            return await self._part_at(place)
        except KvorumError as error:
            if attempts == 1 or isinstance(error, _FATAL):
                raise
            if isinstance(error, Unavailable):
                await asyncio.sleep(_PAUSE_S * 4 ** (PART_ATTEMPTS - attempts))
        # Its holders may only have been slow.
        self._deadline = extended(self._deadline)
        return await self._part(number, attempts - 1)

    async def _part_at(self, place: messages.PartPlace) -> messages.Part:
        """Sends the pieces of a part, a few at a time, and seals it."""
        begin, length = place.number * PART_BYTES, 0
        pieces: list[asyncio.Task[bytes]] = []
        try:
            for offset in range(0, PART_BYTES, place.coding.cut):
                most = min(place.coding.cut, PART_BYTES - offset)
                content = await self._source.read(begin + offset, most)
                if content:
                    length += len(content)
                    pieces.append(asyncio.create_task(self._piece(place, len(pieces), content)))
                if len(content) < most:
                    break
                if len(pieces) >= PIECES_UNDER_WAY:
                    await pieces[-PIECES_UNDER_WAY]
            hashes = await asyncio.gather(*pieces)
        finally:
            await cancel(pieces)
        part = (await self._ask(messages.SealPart, messages.Sealed, self._id, place, length)).part
        if part.length != length or part.hash != hash16(b"".join(hashes)):
            raise Damaged
        return part

    async def _piece(self, place: messages.PartPlace, number: int, content: bytes) -> bytes:
        """Sends a piece. Returns its hash."""
        done = await self._ask(messages.PutPiece, messages.PieceDone, self._id, place, number, content)
        if done.hash != hash16(content):
            raise Damaged
        return done.hash

    async def _finish(self, parts: list[messages.Part]) -> messages.PutDone:
        """Makes the value visible. Resends any parts that were lost in the meantime."""
        assert self._id is not None
        self._has_unused_parts = False
        put, options = self._put, self._put.options
        for attempt in range(1, FINISH_ATTEMPTS + 1):
            address = put.bucket, put.key, self._id
            finish = messages.FinishUpload(
                *address, tuple(parts), put.replaces, options, put.expires_at_ms, put.ttl_ms, put.about
            )
            try:
                return await self._core.call(finish, messages.PutDone, self._deadline)
            except KvorumError as error:
                # The call may have given the id a later time.
                operation = error.operation_id or options.operation
                options = dataclasses.replace(options, operation=operation)
                self._put = dataclasses.replace(put, options=dataclasses.replace(put.options, operation=operation))
                refusal = error.refusal if isinstance(error, EarlierAttemptUnknown) else error
                missing = refusal.numbers if isinstance(refusal, PartsMissing) else ()
                # After a lost response, the call hides later rejections because the value may be stored. An explicit retry reveals them.
                may_succeed = missing or (attempt == 1 and not error.not_applied)
                if attempt == FINISH_ATTEMPTS or not may_succeed or self._home.is_closed:
                    raise
                await asyncio.sleep(_PAUSE_S * 4 ** (attempt - 1))
                # The parts of a slow holder count as missing, too. A longer deadline may find those that cannot be sent again.
                self._deadline = extended(self._deadline)
                asks_only = attempt == 1 and not all(self._source.has(number * PART_BYTES) for number in missing)
                if not asks_only and not await self._again(missing, parts):
                    raise
                options = dataclasses.replace(options, retry=options.retry or not error.not_applied)
        raise AssertionError("the last attempt returns or raises")

    async def _again(self, missing: Iterable[int], parts: list[messages.Part]) -> bool:
        """Sends parts again, if that is possible."""
        for number in missing:
            if number >= len(parts) or not self._source.has(number * PART_BYTES):
                return False
            try:
                parts[number] = await self._part(number)
                await self._source.check_unchanged()
            except KvorumError, OSError:
                # Do not raise this error: it would claim that nothing was applied.
                return False
        return True


async def cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancels the tasks and waits for them to end."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
