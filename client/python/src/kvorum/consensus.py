"""The loops for ``consensus`` buckets: the read-modify-write of ``Bucket.update``, and the stale items of a batch."""

import asyncio
import dataclasses
import random
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Generic

from kvorum import messages
from kvorum.cluster import ATTEMPTS, LEAD_LONGEST_S
from kvorum.data import Data
from kvorum.errors import ConditionFailed, DeadlineExceeded, KvorumError, OutcomeUnknown, RequestError, StaleOperation

if TYPE_CHECKING:
    from kvorum.aio import Bucket

PATIENCE_S = 30.0
"""How long an update keeps trying while other writes intervene."""

SPREAD = 4
"""The longest pause between tries, as a multiple of a try's duration. Longer pauses would favour the client that won last."""

PAUSE_LONGEST_S = 0.2
"""An upper bound for that pause, because a try that spans a failover takes unusually long."""


class Updater(Generic[Data]):
    """The two steps of each try. They are separate so that the blocking client can compute the value in the caller's thread."""

    def __init__(self, bucket: Bucket[Data], key: Data, deadline: float | None = None, **others: object) -> None:
        if given := [name for name, value in others.items() if value not in (None, False)]:
            raise TypeError(f"an update with a function does not take {', '.join(given)}")
        self._bucket, self._key, self._deadline = bucket, key, deadline
        self._old: messages.Version[Data] | None = None
        self._begun = time.monotonic()
        self._end = self._begun + PATIENCE_S
        self._spread = 1

    async def read(self) -> Data | None:
        """The key's value, if it has one."""
        self._begun = time.monotonic()
        found = await self._bucket.get(self._key, deadline=self._deadline)
        self._old = next(iter(found.versions), None)
        return self._old.value if self._old else None

    async def write(self, value: Data) -> messages.PutDone | None:
        """Replaces the value that was read. If another write has intervened, backs off and returns ``None``."""
        old = self._old
        revision, content_type, tags = (old.dot.counter, old.content_type, old.tags) if old else (0, None, {})
        # The S3 gateway's tags describe the old bytes.
        tags = {name: text for name, text in tags.items() if not name.startswith(":")}
        try:
            return await self._bucket.put(
                self._key, value, if_revision=revision, content_type=content_type, tags=tags, deadline=self._deadline
            )
        except ConditionFailed:
            if time.monotonic() >= self._end:
                raise
        await asyncio.sleep(min((time.monotonic() - self._begun) * self._spread, PAUSE_LONGEST_S) * random.random())
        self._spread = min(2 * self._spread, SPREAD)
        return None


async def send_retiming(
    batch: messages.BatchPut,
    deadline_s: float,
    send: Callable[[messages.BatchPut, float], Awaitable[list[messages.PutDone | RequestError]]],
) -> list[messages.PutDone | RequestError]:
    """Sends a batch, and then again with a later time the items whose operation ids were too old.

    A node reports ``StaleOperation`` unwrapped only if no attempt can have applied the item.
    """
    begun = time.monotonic()
    end = begun + deadline_s
    outcomes = await send(batch, deadline_s)
    for _ in range(1, ATTEMPTS):
        took_s, begun = time.monotonic() - begun, time.monotonic()
        # Other clients keep writing while the next attempt travels.
        lead_us = int(min(2 * took_s, LEAD_LONGEST_S) * 1_000_000)
        stale = {
            place: dataclasses.replace(item, operation=messages.operation_at(item.operation, outcome.time_us + lead_us))
            for place, (item, outcome) in enumerate(zip(batch.items, outcomes, strict=False))
            if isinstance(outcome, StaleOperation)
        }
        # An attempt that runs out of time would turn a definite refusal into an unknown outcome.
        if not stale or end - begun <= 2 * took_s:
            break
        try:
            again = await send(dataclasses.replace(batch, items=tuple(stale.values())), end - begun)
        except KvorumError as error:
            refusal = error if isinstance(error, RequestError) else DeadlineExceeded()
            again = [refusal if error.not_applied else OutcomeUnknown(batch.items[place].operation) for place in stale]
        for place, outcome in zip(stale, again, strict=True):
            outcomes[place] = outcome
    return outcomes
