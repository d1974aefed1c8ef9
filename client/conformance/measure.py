"""Compares clients on one cluster with TLS: the rate and the client's CPU time of small requests, and its memory for a large value.

The adapters take turns, and each figure is a median. Rates are also given as a share of the first adapter's. Needs Linux.
"""

import asyncio
import contextlib
import os
import shlex
import statistics
import time
from collections import defaultdict
from pathlib import Path

from adapters import Adapter, Client
from clusters import Cluster
from suite import parser

KEYS = 10_000
LOAD = {"bucket": "default", "in_flight": 64, "keys": KEYS, "value_bytes": 256}


def cpu_s(adapter: Adapter) -> float:
    """The user and system time of an adapter so far."""
    fields = Path(f"/proc/{adapter.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_mib(adapter: Adapter) -> float:
    """The highest resident memory of an adapter so far."""
    status = Path(f"/proc/{adapter.process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


async def connect(cluster: Cluster, adapter: Adapter) -> Client:
    """All clients use TLS over TCP, which is the only transport that they all have."""
    endpoints = [f"tls://{endpoint}" for endpoint in cluster.access.endpoints]
    return await adapter.connect(**cluster.access.settings() | {"endpoints": endpoints})


async def compare_small(clients: list[Client], kind: str, requests: int, rounds: int) -> None:
    """Prints a row for each client."""
    rates, costs = defaultdict[Client, list[float]](list), defaultdict[Client, list[float]](list)
    for client in clients:
        await client.call("load", kind=kind, requests=2 * KEYS, **LOAD)
    for _ in range(rounds):
        for client in clients:
            begun, used_s = time.monotonic(), cpu_s(client.adapter)
            await client.call("load", kind=kind, requests=requests, **LOAD)
            rates[client].append(requests / (time.monotonic() - begun))
            costs[client].append((cpu_s(client.adapter) - used_s) / requests * 1e6)
    first = statistics.median(rates[clients[0]])
    for client in clients:
        rate, cost = statistics.median(rates[client]), statistics.median(costs[client])
        print(f"{client.adapter.name:12} {kind}s {rate:9,.0f}/s {rate / first:5.0%} {cost:7.1f} µs of CPU each")


async def measure_large(cluster: Cluster, name: str, command: str, size: int) -> None:
    """Prints the peak memory of a fresh adapter after an upload, and of another after the download."""
    peaks = []
    for op in ("upload", "download"):
        async with Adapter.start(name, shlex.split(command)) as adapter:
            client = await connect(cluster, adapter)
            result = await client.call(op, bucket="default", key=b"large", size=size)
            peaks.append(f"{op} {peak_mib(adapter):.0f} MiB")
    periods, rest = divmod(size, 251)
    assert result == {"size": size, "sum": periods * sum(range(251)) + sum(range(rest))}, result
    print(f"{name:12} peak memory for {size >> 20:,} MiB: {', '.join(peaks)}")


async def main(kv: str, commands: dict[str, str], requests: int, rounds: int, large_mib: int) -> None:
    """Prints all figures."""
    async with Cluster.start(kv, partitions=4096) as cluster:
        async with contextlib.AsyncExitStack() as stack:
            clients = []
            for name, command in commands.items():
                adapter = await stack.enter_async_context(Adapter.start(name, shlex.split(command)))
                clients.append(await connect(cluster, adapter))
            for kind in ("put", "get"):
                await compare_small(clients, kind, requests, rounds)
        for name, command in commands.items() if large_mib else ():
            await measure_large(cluster, name, command, large_mib << 20)


if __name__ == "__main__":
    options = parser(__doc__)
    options.add_argument("--requests", type=int, default=100_000, help="in each round")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--large-mib", type=int, default=1024, help="the size of the large value; 0 for none")
    given = options.parse_args()
    asyncio.run(main(given.kv, dict(given.adapters), given.requests, given.rounds, given.large_mib))
