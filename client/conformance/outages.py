"""Faults of real processes. Each happens once, while the clients of all adapters use the cluster without a proxy."""

import asyncio
import contextlib
import dataclasses
import signal
from collections.abc import AsyncIterator, Awaitable, Callable

from adapters import Adapter, Client, Failure, Json, eventually, outcome
from clusters import Cluster
from trials import DEADLINE_MS, SHORT_DEADLINE_MS, count, failure_in_time, increment, new_key

WORKERS = 8
WRITES_PER_WORKER = 6

REFRESH_S = 40.0
"""Time for an idle client to refresh its members, which it does every 30 seconds."""

type Outcomes = dict[bytes, Json | Failure]


class Outage:
    """The clients during one fault, and the outcomes of their increments. Each increment has a key of its own."""

    def __init__(self, cluster: Cluster, clients: list[Client]) -> None:
        self.cluster = cluster
        self.clients = clients
        self.outcomes: dict[Client, Outcomes] = {client: {} for client in clients}

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, cluster: Cluster, adapters: list[Adapter]) -> AsyncIterator[Outage]:
        """Connects one client in each adapter."""
        await cluster.await_ready()
        clients = [await connect(cluster, adapter) for adapter in adapters]
        try:
            yield cls(cluster, clients)
        finally:
            for client in clients:
                await client.call("close")

    async def write_around(self, fault: Callable[[], Awaitable[None]]) -> None:
        """Causes a fault while every client has writes in flight."""
        halfway = asyncio.Barrier(len(self.clients) * WORKERS + 1)

        async def work(client: Client) -> None:
            for number in range(WRITES_PER_WORKER):
                if number == WRITES_PER_WORKER // 2:
                    await halfway.wait()
                key = new_key()
                self.outcomes[client][key] = await outcome(increment(client, key))

        async with asyncio.TaskGroup() as tasks:
            for client in self.clients * WORKERS:
                tasks.create_task(work(client))
            await halfway.wait()
            # One more write finishes while the workers' next ones are in flight.
            await increment(self.clients[0], new_key())
            await fault()

    async def check(self, survivor: str | None = None) -> None:
        """Checks that all writes have succeeded, each with one effect. ``survivor`` is an endpoint, if the initial members are gone."""
        access = self.cluster.access
        if survivor is not None:
            access = dataclasses.replace(access, endpoints=[survivor])
        async with await access.connect() as operator:
            for client, outcomes in self.outcomes.items():
                for key, result in outcomes.items():
                    assert not isinstance(result, Failure), f"{client.adapter.name}: {result}"
                    effects = await count(operator, key)
                    assert effects == 1, f"{client.adapter.name}: a write has taken effect {effects} times"


async def connect(cluster: Cluster, adapter: Adapter) -> Client:
    """A client that knows the initial members."""
    return await eventually(lambda: adapter.connect(**cluster.access.settings(), deadline_ms=DEADLINE_MS))


async def a_node_is_killed_with_requests_in_flight(outage: Outage) -> None:
    """The other nodes finish them."""
    await outage.write_around(lambda: outage.cluster.kill("n1"))
    await outage.cluster.launch("n1")
    await outage.check()


async def a_node_is_frozen(outage: Outage) -> None:
    """It reads the first attempts when it continues, after their retries have succeeded."""
    process = outage.cluster.running["n2"]

    async def freeze() -> None:
        process.send_signal(signal.SIGSTOP)

    try:
        await outage.write_around(freeze)
    finally:
        process.send_signal(signal.SIGCONT)
    await outage.check()


async def every_node_is_restarted(outage: Outage) -> None:
    """Writes in flight and watches continue. A write during the outage fails in time, and what it says of its effect is true."""
    cluster, prefix = outage.cluster, new_key()
    watches = [it.call("watch", bucket="default", prefix=prefix, events=1) for it in outage.clients]
    watching = asyncio.gather(*watches)
    failed: dict[bytes, Failure] = {}

    async def fail(client: Client) -> None:
        key = new_key()
        failed[key] = await failure_in_time(increment(client, key, deadline_ms=SHORT_DEADLINE_MS))

    async def restart() -> None:
        await cluster.kill(*cluster.endpoints)
        try:
            await asyncio.gather(*map(fail, outage.clients))
        finally:
            await cluster.launch(*cluster.endpoints)

    await outage.write_around(restart)
    await outage.check()
    async with await cluster.access.connect() as operator:
        for key, error in failed.items():
            assert await count(operator, key) <= (0 if error.not_applied else 1), error
        await operator.bucket().put(prefix, b"after")
    for result in await watching:
        assert result["events"] == [{"key": prefix.hex(), "values": [b"after".hex()]}]


async def every_node_is_replaced(outage: Outage) -> None:
    """The clients are idle meanwhile. This leaves the cluster without its initial members, so it must come last."""
    cluster = outage.cluster
    replacements = {"n1": "n4", "n2": "n5", "n3": "n6"}
    for name in replacements.values():
        await cluster.add(name)
    async with await cluster.access.connect() as operator:

        async def new_member() -> str:
            members = {node.name: node for node in (await operator.refresh_topology()).nodes.values() if node.up}
            assert len(members) == 6
            return f"{members['n4'].id.hex()}@{members['n4'].client_address}"

        survivor = await eventually(new_member)
    changes = [f"--replace={old}={new}" for old, new in replacements.items()]
    await asyncio.sleep(REFRESH_S)
    await cluster.run("cluster", "commit", *changes, "--yes", "--wait", f"--config={cluster.config}")
    await cluster.kill(*replacements)

    async def nothing() -> None:
        pass

    await outage.write_around(nothing)
    await outage.check(survivor)


TESTS: list[Callable[[Outage], Awaitable[None]]] = [
    a_node_is_killed_with_requests_in_flight,
    a_node_is_frozen,
    every_node_is_restarted,
    every_node_is_replaced,
]
