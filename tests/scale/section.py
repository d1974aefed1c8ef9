"""What the sections share: their form, their clusters, and ways to measure."""

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from unittest import mock

from deployment import Deployment, cpu_s

from kvorum import aio

IN_FLIGHT = 16


@dataclass
class Setup:
    """One binary at one size."""

    binary: str
    size: int
    shrink: int
    patience_s: float
    cleanup: contextlib.ExitStack

    def shrunk(self, amount):
        return max(amount // self.shrink, 1)

    def deploy(self, **options):
        return self.cleanup.enter_context(Deployment(self.binary, **options)).deploy()

    def seconds_until(self, condition):
        """Infinite if the condition does not hold in time. Earlier releases need days for some."""
        began = time.monotonic()
        while not condition():
            waited_s = time.monotonic() - began
            if waited_s > self.patience_s:
                return math.inf
            # The polls cost CPU time too.
            time.sleep(max(waited_s / 50, 0.1))
        return time.monotonic() - began

    def settle(self, cluster):
        assert self.seconds_until(cluster.is_healthy) < math.inf, "the cluster is not healthy; raise --patience"


@dataclass
class Section:
    """``prepare`` loads a cluster, and returns its measurements. Each can be repeated, and returns its figures by name."""

    name: str
    about: str
    unit: str
    sizes: tuple[int, int]
    prepare: Callable[[Setup], list[Callable[[], dict[str, float]]]]
    can_shrink: bool = True

    def sizes_for(self, shrink):
        return [max(size // shrink, 1) if self.can_shrink else size for size in self.sizes]


def with_bucket(cluster, work, bucket="default"):
    """Runs an asynchronous function with a bucket of the native client."""

    async def connected():
        with mock.patch.dict(os.environ, cluster.environment):
            client = await aio.connect(deadline=60)
        async with client:
            return await work(client.bucket(bucket, text=False))

    return asyncio.run(connected())


def for_each_key(cluster, keys, request, bucket="default"):
    """Awaits ``request(bucket, key)`` for all keys, several at once."""
    left = iter(keys)

    async def work(bucket):
        for key in left:
            await request(bucket, key.encode())

    with_bucket(cluster, lambda bucket: asyncio.gather(*(work(bucket) for _ in range(IN_FLIGHT))), bucket)


def busy_cpu_s(cluster, work):
    """The servers' CPU time for some work, without what they use in that time when idle."""
    idle_s, before = 2, cpu_s(cluster.pids())
    time.sleep(idle_s)
    began, rested = time.monotonic(), cpu_s(cluster.pids())
    work()
    idle_share = (rested - before) / idle_s
    return max(cpu_s(cluster.pids()) - rested - idle_share * (time.monotonic() - began), 0)
