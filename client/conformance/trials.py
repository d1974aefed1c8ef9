"""What a test of a client works with: an adapter, proxies of its own in front of a shared cluster, and keys of its own."""

import itertools
import time
from collections.abc import Awaitable, Callable
from typing import Any

from adapters import Adapter, Client, Failure, Json, eventually, failure
from proxies import Network

import kvorum
import kvorum.aio

DEADLINE_MS = 30_000
"""The deadline of a request that must succeed, however busy the machine is."""

SHORT_DEADLINE_MS = 1_000
"""The deadline of a request that must fail."""

LATE_S = 8.0
"""How late such a request may end. It allows for a busy machine, and is far below the deadline that applies otherwise."""

_NUMBERS = itertools.count()


async def create_buckets(operator: kvorum.aio.Client) -> None:
    """Creates the buckets that the tests share."""
    consensus = kvorum.BucketSettings(rule=kvorum.MergeRule.CONSENSUS)
    await operator.create_bucket("counters", kvorum.BucketSettings(rule=kvorum.MergeRule.COUNTER))
    await operator.create_bucket("registers", consensus)
    await operator.create_bucket("histories", consensus.with_versioning())


def new_key() -> bytes:
    """A key that is no other test's key, nor a prefix of one."""
    return b"key %d/" % next(_NUMBERS)


async def increment(client: Client, key: bytes, **options: Any) -> Json:
    """Adds 1 to a counter. This write shows how often it has taken effect."""
    return await client.call("update", bucket="counters", key=key, change=[1, "1"], **options)


async def count(operator: kvorum.aio.Client, key: bytes) -> int:
    """The value of a counter, by all of its owners."""
    read = await eventually(lambda: operator.bucket("counters").read(key, r=3, strict=True), kvorum.KvorumError)
    assert read.value is None or isinstance(read.value, kvorum.CounterValue)
    return read.value.magnitude if read.value else 0


async def failure_in_time(call: Awaitable[Json]) -> Failure:
    """The error of a call with the short deadline."""
    begun = time.monotonic()
    error = await failure(call)
    took_s = time.monotonic() - begun
    assert took_s < SHORT_DEADLINE_MS / 1000 + LATE_S, f"a deadline of {SHORT_DEADLINE_MS} ms took {took_s:.1f} s"
    return error


class Trial:
    """One test of one adapter."""

    def __init__(self, adapter: Adapter, network: Network, operator: kvorum.aio.Client) -> None:
        self.adapter = adapter
        self.network = network
        self.operator = operator
        """The driver's own client, which bypasses the proxies."""
        self._clients: list[Client] = []

    def settings(self, **others: Any) -> Json:
        """The settings of a client that knows only the first proxy. ``None`` removes a setting."""
        usual = {"endpoints": [self.network.proxies["n1"].endpoint], "deadline_ms": DEADLINE_MS}
        settings = self.network.cluster.access.settings() | usual | others
        return {name: value for name, value in settings.items() if value is not None}

    async def connect(self, **others: Any) -> Client:
        """Connects a client, which is closed after the test."""
        client = await eventually(lambda: self.adapter.connect(**self.settings(**others)))
        self._clients.append(client)
        return client

    async def close(self) -> None:
        """Closes the test's clients."""
        for client in self._clients:
            await client.call("close")


type Test = Callable[[Trial], Awaitable[None]]
