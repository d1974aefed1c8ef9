"""Stores a value of any size: section 19 of ``protocol/README.md``.

A small one is an ordinary put. A large one is an *upload*: its parts are sent, each in pieces of some megabytes, and the key shows the value
when all of them are durable. A part that fails is sent again, to another place.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from kvorum import messages
from kvorum.blake3 import hash16
from kvorum.cluster import Cluster, extended, of_retry
from kvorum.errors import (
    Damaged,
    EarlierAttemptUnknown,
    Forbidden,
    KvorumError,
    Limit,
    NoAnswer,
    NoSuchBucket,
    NoSuchUpload,
    NotAllowed,
    PartsMissing,
    TooLarge,
    Unauthenticated,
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
"""How often a part is sent at most. Each of its requests is retried by itself, so a second time is needed only when a node goes down that has
taken a share of it."""

FINISH_ATTEMPTS = 4
"""How often the end of an upload is asked for at most, when parts have to be sent again or its answer was lost."""

UPLOADS_COMPARED = 8
"""Open uploads of one key that are compared with a file at most. More than one or two are rare."""

_ABORT_S = 1.0
"""How long giving an upload up may take. The cluster does it by itself after 30 days."""

_EVERYWHERE = (NoSuchBucket, NoSuchUpload, NotAllowed, Unauthenticated, Forbidden)
"""What no other place for a part would change."""

T = TypeVar("T")


async def store(
    core: Cluster,
    put: messages.Put,
    given: Given,
    deadline: float | None,
    session: Session | None,
    resume: bool = False,
) -> messages.PutDone:
    """Carries out a put whose value is still to be read."""
    source = await asyncio.to_thread(Source, given)
    try:
        value = await source.read(0, INLINE_BYTES + 1)
        if len(value) <= INLINE_BYTES:
            put = dataclasses.replace(put, value=value)
            return await core.call(put, messages.PutDone, deadline, session)
        del value
        if (size := await source.size()) is not None and size > PARTS * PART_BYTES:
            raise TooLarge(Limit.VALUE, size, PARTS * PART_BYTES)
        done = await _Upload(core, put, source, deadline, resume and source.is_repeatable).run()
    finally:
        source.close()
    if session is not None:
        # An upload belongs to no session. To read the key makes the session know the value.
        get = messages.Get(put.bucket, put.key, messages.Options(messages.draw_operation()))
        try:
            await core.call(get, messages.GetDone, deadline, session)
        except KvorumError as error:
            raise of_retry(error, put.options.operation) from error
    return done


class _Upload:
    """A large value on its way."""

    def __init__(self, core: Cluster, put: messages.Put, source: Source, deadline: float | None, resumes: bool) -> None:
        self._core = core
        self._put = put
        self._source = source
        self._deadline = core.deadline_s if deadline is None else deadline
        self._resumes = resumes
        self._id: int | None = None
        self._has_unused_parts = False
        """Parts are stored, and no end was sent."""

    async def run(self) -> messages.PutDone:
        """Stores the value."""
        options = self._put.options
        try:
            interrupted = await self._interrupted() if self._resumes else {}
            self._id = (await self._ask(messages.BeginUpload, messages.PutDone)).dot.actor
            for upload in interrupted:
                # What cannot be taken is missing at the end, and sent then.
                with contextlib.suppress(KvorumError):
                    await self._ask(messages.TakeParts, messages.UploadedParts, self._id, upload)
            found = {number: part for parts in interrupted.values() for number, part in parts.items()}
            done = await self._finish(await self._parts(found))
        except KvorumError as error:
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

    async def _ask(self, request: Callable[..., messages.DataRequest], kind: type[T], *fields: Any) -> T:
        """Takes a step before the end."""
        options = messages.Options(messages.draw_operation())
        try:
            asked = request(self._put.bucket, self._put.key, *fields, options)
            return await self._core.call(asked, kind, self._deadline)
        except KvorumError as error:
            if error.not_applied:
                raise
            # Whatever became of the step, nobody sees anything of an upload before its end.
            raise NoAnswer(f"not stored: {error}") from error

    async def _give_up(self) -> None:
        """Leaves nothing behind but what another attempt would go on with."""
        if self._id is not None and not self._resumes:
            if self._has_unused_parts:
                await self._try(messages.DiscardParts, messages.Done, self._id)
            await self._abort(self._id)

    async def _abort(self, upload: int) -> None:
        await self._try(messages.AbortUpload, messages.PutDone, upload)

    async def _try(self, request: Callable[..., messages.DataRequest], kind: type[T], upload: int) -> None:
        """Takes a step that only frees space sooner than the cluster would."""
        asked = request(self._put.bucket, self._put.key, upload, messages.Options(messages.draw_operation()))
        with contextlib.suppress(KvorumError):
            await self._core.call(asked, kind, _ABORT_S)

    async def _interrupted(self) -> dict[int, dict[int, messages.Part]]:
        """Open uploads of the key, with those of their parts that the source has, too, by number."""
        found: dict[int, dict[int, messages.Part]] = {}
        compared: dict[messages.Part, bool] = {}
        # Who may not list them, or cannot now, begins anew.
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
        """Whether a stored part is the one that the source has at its place."""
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
        """Stores a part, at another place when the first one fails."""
        # When no place can be had, patience has run out already.
        place = (await self._ask(messages.PlacePart, messages.Placed, self._id, number)).place
        try:
            return await self._part_at(place)
        except KvorumError as error:
            if attempts == 1 or isinstance(error, _EVERYWHERE):
                raise
        # Its holders may only have been slow.
        self._deadline = extended(self._deadline)
        return await self._part(number, attempts - 1)

    async def _part_at(self, place: messages.PartPlace) -> messages.Part:
        """Sends the pieces of a part, a few at a time, and has them made durable."""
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
        """Has the key show the value. Parts that have got lost meanwhile are sent again."""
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
                refusal = error.refusal if isinstance(error, EarlierAttemptUnknown) else error
                missing = refusal.numbers if isinstance(refusal, PartsMissing) else ()
                # After a lost answer a refusal is not told, because the value may be stored. As a retry it is.
                may_succeed = missing or (attempt == 1 and not error.not_applied)
                if attempt == FINISH_ATTEMPTS or not may_succeed:
                    raise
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
            except (KvorumError, OSError):
                # It would say that nothing was applied.
                return False
        return True


async def cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancels what is left of them, and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
