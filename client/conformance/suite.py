"""The driver: tests clients through their adapters, against real clusters. See ``README.md``."""

import argparse
import asyncio
import contextlib
import shlex
import sys
import traceback
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable

import cases
import credentials
import faults
import features
import outages
import stale_nodes
from adapters import PATIENCE_S, Adapter, eventually
from clusters import Access, Cluster, dev_cluster
from proxies import Network
from trials import Test, Trial, create_buckets

import kvorum.aio

TESTS = [*features.TESTS, *faults.TESTS, *stale_nodes.TESTS, *credentials.TESTS]


class Report:
    """Counts the tests by adapter and kind, and prints the failures."""

    def __init__(self) -> None:
        self.run = Counter[tuple[str, str]]()
        self.failed = Counter[tuple[str, str]]()

    @contextlib.asynccontextmanager
    async def test(self, adapters: list[Adapter], kind: str, name: str) -> AsyncIterator[None]:
        """Runs one test of these adapters."""
        rows = [(adapter.name, kind) for adapter in adapters]
        self.run.update(rows)
        try:
            async with asyncio.timeout(5 * PATIENCE_S):
                yield
        except Exception:  # noqa: BLE001 - whatever a test raises is its failure
            self.failed.update(rows)
            names = ", ".join(adapter.name for adapter in adapters)
            print(f"FAILED {names}: {name}\n{traceback.format_exc(limit=-6)}", file=sys.stderr, flush=True)

    def summary(self, name: str) -> str:
        """The line for one adapter."""
        rows = sorted(row for row in self.run if row[0] == name)
        counts = [f"{self.run[row] - self.failed[row]} of {self.run[row]} {row[1]}" for row in rows]
        return f"{name}: passed {', '.join(counts)}"


async def play_cases(report: Report, adapter: Adapter, access: Access) -> None:
    """Plays all cases against a fresh cluster."""
    kind = "cases over TLS" if access.identity else "cases in plaintext"
    client = await eventually(lambda: adapter.connect(**access.settings()))
    async with await access.connect() as operator:
        player = cases.Player(client, access, operator)
        for case in cases.CASES:
            async with report.test([adapter], kind, case["name"]):
                await player.play(case)
    await client.call("close")


async def run_cases(report: Report, kv: str, adapters: list[Adapter], is_quick: bool) -> None:
    """Plays the cases for each adapter, in plaintext and over TLS."""
    for adapter in adapters:
        if not is_quick:
            async with dev_cluster(kv) as access:
                await play_cases(report, adapter, access)
        async with Cluster.start(kv) as cluster:
            await play_cases(report, adapter, cluster.access)


@contextlib.asynccontextmanager
async def cluster_with_buckets(kv: str) -> AsyncIterator[tuple[Cluster, kvorum.aio.Client]]:
    """A cluster for the tests with proxies, and the driver's client."""
    async with Cluster.start(kv) as cluster, await cluster.access.connect() as operator:
        await create_buckets(operator)
        yield cluster, operator


async def run_trial(test: Test, adapter: Adapter, cluster: Cluster, operator: kvorum.aio.Client) -> None:
    """Runs one test through proxies of its own."""
    async with Network.start(cluster) as network:
        trial = Trial(adapter, network, operator)
        try:
            await test(trial)
        finally:
            await trial.close()


async def run_trials(report: Report, kv: str, adapters: list[Adapter], tests: list[Test]) -> None:
    """Runs the tests with proxies. They wait much of the time, so the adapters take them concurrently."""
    async with cluster_with_buckets(kv) as (cluster, operator):

        async def run_all(adapter: Adapter) -> None:
            for test in tests:
                async with report.test([adapter], "features" if test in features.TESTS else "faults", test.__name__):
                    await run_trial(test, adapter, cluster, operator)

        await asyncio.gather(*map(run_all, adapters))


async def run_outages(
    report: Report, kv: str, adapters: list[Adapter], tests: list[Callable[[outages.Outage], Awaitable[None]]]
) -> None:
    """Runs the faults of real processes."""
    async with Cluster.start(kv) as cluster:
        async with await cluster.access.connect() as operator:
            await create_buckets(operator)
        for test in tests:
            async with report.test(adapters, "faults", test.__name__), outages.Outage.start(cluster, adapters) as it:
                await test(it)


async def main(kv: str, commands: dict[str, str], only: str, is_quick: bool) -> int:
    """Returns the exit code."""
    report = Report()
    async with contextlib.AsyncExitStack() as stack:
        starts = [Adapter.start(name, shlex.split(command)) for name, command in commands.items()]
        adapters = [await stack.enter_async_context(start) for start in starts]
        async with asyncio.TaskGroup() as tasks:
            if selected := [test for test in outages.TESTS if only in test.__name__]:
                tasks.create_task(run_outages(report, kv, adapters, selected))
            if tests := [test for test in TESTS if only in test.__name__]:
                tasks.create_task(run_trials(report, kv, adapters, tests))
            if only in ("", "cases"):
                tasks.create_task(run_cases(report, kv, adapters, is_quick))
    if not report.run:
        print(f"No test has {only!r} in its name.", file=sys.stderr)
        return 2
    for name in commands:
        print(report.summary(name))
    return 1 if report.failed else 0


def parser(description: str | None) -> argparse.ArgumentParser:
    """The arguments of every program that drives adapters."""
    arguments = argparse.ArgumentParser(description=description)
    arguments.add_argument("kv", help="the kv binary")
    arguments.add_argument("adapters", nargs="+", metavar="NAME=COMMAND", type=lambda text: text.split("=", 1))
    return arguments


if __name__ == "__main__":
    options = parser(__doc__)
    options.add_argument("--only", default="", metavar="WORD", help="the tests with this in their name, or 'cases'")
    options.add_argument("--quick", action="store_true", help="play the cases only over TLS")
    given = options.parse_args()
    sys.exit(asyncio.run(main(given.kv, dict(given.adapters), given.only, given.quick)))
