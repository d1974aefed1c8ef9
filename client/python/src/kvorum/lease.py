"""A lease: a key with a time to live in a ``consensus`` bucket, which its holder keeps renewing. ``kv lock`` takes the same leases.

A lease is timed on this machine from before its write was sent, so it ends here before it ends in the cluster.
"""

import asyncio
import contextlib
import os
import random
import socket
import time
from types import TracebackType
from typing import TYPE_CHECKING, Self

from kvorum.errors import ConditionFailed, ConnectError, KvorumError, LeaseHeld, LeaseLost
from kvorum.messages import BucketSettings, MergeRule, PutDone, Versioning

if TYPE_CHECKING:
    from kvorum.aio import Bucket

TTL_S = 15.0
TTL_LEAST_S = 1.0
TTL_MOST_S = 86_400.0

POLL_S = 0.2
"""The mean pause between attempts to take or renew a lease."""

RENEW_AT = 0.25
LOST_AT = 0.7
"""The shares of the time to live after which a lease is renewed, and after which it is lost. The rest is the holder's time to stop."""

ABANDON_S = 2.0
"""How long a failed or cancelled acquisition tries to release what it may have taken."""

_LATE = "it could not be renewed in time"
_CHANGED = "its key has expired, or was changed by another client"
_UNSUITABLE = "a lease needs a bucket with the rule consensus and without versioning: use another one than {}"


class Lease:
    """A lease that is renewed in the background until it is released or lost. See :meth:`kvorum.aio.Bucket.acquire`.

    Leaving its ``async with`` block releases it, and raises :class:`LeaseLost` if it was lost before.
    """

    def __init__(self, bucket: Bucket[bytes], key: bytes, ttl_s: float) -> None:
        if not TTL_LEAST_S <= ttl_s <= TTL_MOST_S:
            raise ValueError(f"a lease's ttl is from 1 to 86400 seconds, not {ttl_s}; it is renewed while it is held")
        self.token = 0
        """The fencing token, which is higher for each new holder of the key."""
        self._bucket, self._key, self._ttl_s = bucket, key, ttl_s
        self._deadline_s = min(bucket._core.deadline_s, ttl_s / 2)
        self._holder = f"process {os.getpid()} on {socket.gethostname()} ({os.urandom(8).hex()})".encode()
        self._home = bucket._core.home
        self._process = os.getpid()
        self._revision = 0
        self._sent = _now()
        """When the last acknowledged write was sent."""
        self._may_be_taken = False
        self._taking: asyncio.Task[PutDone] | None = None
        """The write that takes the lease. It continues if the acquisition is cancelled."""
        self._loss: str | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._is_entered = False

    async def __aenter__(self) -> Self:
        if not self.is_held:
            await self.__aexit__(None, None, None)
            raise self._lost_error()
        if self._is_entered:
            raise RuntimeError("a lease cannot be entered twice: the inner block would release it")
        self._is_entered = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._renewing is None or self._is_inherited():
            return
        was_lost = not self.is_held
        # A lease that cannot be released expires.
        with contextlib.suppress(KvorumError):
            # After a slow answer, the key may have expired only since the end of the block.
            if not await self.release() and not was_lost and self._left_s(LOST_AT) > 0:
                self._loss, was_lost = _CHANGED, True
        if was_lost and error is None:
            raise self._lost_error()

    @property
    def is_held(self) -> bool:
        """Whether the lease is neither lost nor released. Once it is lost, up to 30 % of its time to live remain to stop working."""
        if self._is_inherited():
            self._lose("it belongs to the parent of this forked process")
        elif self._home.is_closed:
            self._lose("its client was closed")
        elif self._left_s(LOST_AT) <= 0:
            self._lose(_LATE)
        return self._loss is None

    async def lost(self) -> str:
        """Waits until the lease is lost or released, and returns the reason."""
        # Timers stand still while the machine is suspended, so this checks the clock.
        while self.is_held:  # noqa: ASYNC110
            await asyncio.sleep(min(self._left_s(LOST_AT), POLL_S / 4))
        return str(self._loss)

    async def release(self) -> bool:
        """Stops the renewals, and deletes the key if it is still this lease's. Returns whether it was.

        :raises KvorumError: if the cluster does not answer. The lease then expires.
        """
        if self._is_inherited():
            return False
        self._lose("it was released")
        renewing, self._renewing = self._renewing, None
        # The task has ended with its event loop, if that was another one.
        if renewing is not None and renewing.get_loop() is asyncio.get_running_loop():
            renewing.cancel()
            await asyncio.wait([renewing])
        while self._may_be_taken and not self._home.is_closed:
            holder, revision = await self._read()
            if holder != self._holder:
                break
            # The condition fails if an interrupted renewal has arrived meanwhile.
            with contextlib.suppress(ConditionFailed):
                await self._bucket.delete(self._key, if_revision=revision, deadline=self._deadline_s)
                self._may_be_taken = False
                return True
        return False

    async def _acquire(self, wait_s: float | None) -> None:
        try:
            await self._check_bucket()
            await self._await_turn(wait_s)
        except BaseException:
            with contextlib.suppress(KvorumError, TimeoutError):
                async with asyncio.timeout(ABANDON_S):
                    # The release must not overtake the write that takes the lease.
                    if self._taking is not None:
                        await asyncio.gather(self._taking, return_exceptions=True)
                    await self.release()
            raise
        self.token = self._revision
        self._renewing = asyncio.create_task(self._keep())

    async def _check_bucket(self) -> None:
        core, name = self._bucket._core, self._bucket.name
        if _is_suitable(core.topology.buckets.get(name)):
            return
        # The bucket may be new, or have changed. If it does not exist, the first request says so.
        settings = (await core.refresh()).buckets.get(name)
        if settings is not None and not _is_suitable(settings):
            raise ValueError(_UNSUITABLE.format(name))

    async def _await_turn(self, wait_s: float | None) -> None:
        """An outage ends the wait only if the cluster was unavailable from the start."""
        begun, is_waiting = _now(), False
        while True:
            try:
                await self._take()
            except KvorumError as error:
                is_waiting |= isinstance(error, LeaseHeld)
                is_over = wait_s is not None and _now() - begun >= wait_s
                may_pass = isinstance(error, LeaseHeld) or not error.not_applied or (is_waiting and _is_outage(error))
                if is_over or not may_pass:
                    raise
            else:
                return
            await asyncio.sleep(POLL_S * (0.5 + random.random()))
            if self._home.is_closed:
                raise ConnectError("this client is closed")

    async def _take(self) -> None:
        while True:
            holder, revision = await self._read()
            if holder not in (None, self._holder):
                self._may_be_taken = False
                raise LeaseHeld(holder)
            self._may_be_taken = True
            sent = _now()
            self._taking = asyncio.create_task(self._write(revision))
            try:
                done = await asyncio.shield(self._taking)
            except ConditionFailed:
                continue
            self._revision, self._sent = done.revision, sent
            # The bucket may have got versioning during the wait.
            if done.versioning == Versioning.ENABLED:
                raise ValueError(_UNSUITABLE.format(self._bucket.name))
            if self._left_s(LOST_AT) > 0:
                return

    async def _keep(self) -> None:
        """Renews the lease for as long as that works."""
        while self.is_held:
            if (pause_s := self._left_s(RENEW_AT)) > 0:
                await asyncio.sleep(min(pause_s, POLL_S))
            elif not await self._renew():
                await asyncio.sleep(min(POLL_S, self._ttl_s / 20))

    async def _renew(self) -> bool:
        sent = _now()
        with contextlib.suppress(KvorumError):
            self._revision = (await self._write(self._revision)).revision
            # An answer that comes too late must not revive the lease.
            if self.is_held:
                self._sent = sent
            return True
        if not self.is_held:
            return False
        # A write with an unknown outcome may have changed the revision.
        with contextlib.suppress(KvorumError):
            holder, self._revision = await self._read()
            if holder != self._holder:
                self._lose(_CHANGED)
        return False

    async def _read(self) -> tuple[bytes | None, int]:
        found = await self._bucket.get(self._key, deadline=self._deadline_s)
        return next(iter(found.values), None), found.revision

    async def _write(self, revision: int) -> PutDone:
        return await self._bucket.put(
            self._key, self._holder, if_revision=revision, ttl=self._ttl_s, deadline=self._deadline_s
        )

    def _left_s(self, share: float) -> float:
        return self._sent + share * self._ttl_s - _now()

    def _is_inherited(self) -> bool:
        return os.getpid() != self._process

    def _lost_error(self) -> LeaseLost:
        return LeaseLost(f"lost the lease {self._key!r}: {self._loss}")

    def _lose(self, reason: str) -> None:
        self._loss = self._loss or reason


def _is_suitable(settings: BucketSettings | None) -> bool:
    """With versioning, the renewals would soon reach the limit of versions."""
    if settings is None or settings.rule != MergeRule.CONSENSUS:
        return False
    return settings.state is None or settings.state.versioning != Versioning.ENABLED


def _is_outage(error: KvorumError) -> bool:
    """Whether the cluster may answer later. A refused greeting carries its own error."""
    if isinstance(error, ConnectError) and error.refusal is not None:
        return error.refusal.retry is not None
    return error.retry is not None


def _now() -> float:
    """A clock that also counts the time during which the machine is suspended, as the cluster's does."""
    if hasattr(time, "clock_gettime"):
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return time.monotonic()
