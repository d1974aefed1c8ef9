"""Two threads, two forked children and an asyncio task of one program write for a while, and a node is killed meanwhile.

No call may outlast its deadline, and no acknowledged write may be lost. Each writer puts keys of its own, and adds to lists that all of them
add to, beginning with keys that nobody has written yet.

Usage: ``shared_program.py SECONDS READY``, where READY is the line that ``kv dev --json`` prints when its cluster is ready.
"""

import asyncio
import inspect
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import kvorum
import kvorum.aio

DEADLINE_S = 5.0

OVERTIME_S = 10.0
"""Allowance for scheduling delays on a busy machine. A call that exceeds its deadline by more counts as hung."""


class Writer:
    """Writes to a text bucket with the blocking or asyncio client, and records the acknowledged writes."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.acknowledged: list[tuple[str, str]] = []
        """Keys, and the entry that was added to each."""
        self.failed = 0
        self.longest_s = 0.0

    async def write(self, bucket: Any, began: float, seconds: float) -> None:
        """Adds entries until the time is up, and at least one."""
        number = 0
        while time.monotonic() < began + seconds or not self.acknowledged:
            number += 1
            entry = f"{self.name}-{number}"
            # Every half second all of them begin a new list.
            for key in (f"own/{entry}", f"shared/{int((time.monotonic() - began) * 2)}"):
                try:
                    await self.add(bucket, key, entry)
                    self.acknowledged.append((key, entry))
                except kvorum.KvorumError:
                    self.failed += 1

    async def add(self, bucket: Any, key: str, entry: str) -> None:
        """Adds an entry to all that a key holds."""
        read = await self.call(lambda: bucket.get(key, deadline=DEADLINE_S))
        entries = {entry}.union(*(value.split() for value in read.values))
        value = " ".join(sorted(entries))
        await self.call(lambda: bucket.put(key, value, context=read.context, deadline=DEADLINE_S))

    async def call(self, work: Callable[[], Any]) -> Any:
        """Runs a blocking or async call."""
        began = time.monotonic()
        try:
            answer = work()
            return await answer if inspect.isawaitable(answer) else answer
        finally:
            self.longest_s = max(self.longest_s, time.monotonic() - began)


def fork(writer: Writer, bucket: kvorum.Bucket[str], began: float, seconds: float, report: Path) -> int:
    """Forks a writer that saves its results, and returns its process id."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            asyncio.run(writer.write(bucket, began, seconds))
            report.write_text(json.dumps(vars(writer)))
            status = 0
        finally:
            os._exit(status)
    return child


def work_together(ready: dict[str, Any], seconds: float, directory: Path) -> list[Writer]:
    """The writers, when all of them are done."""
    client = kvorum.connect(*ready["endpoints"])
    bucket, began = client.bucket(text=True), time.monotonic()
    writers = [Writer(name) for name in ("thread1", "thread2", "child1", "child2", "task")]
    threads = [
        threading.Thread(target=lambda writer=writer: asyncio.run(writer.write(bucket, began, seconds)), daemon=True)
        for writer in writers[:2]
    ]
    for thread in threads:
        thread.start()
    reports = [directory / writer.name for writer in writers[2:4]]
    children = [fork(writer, bucket, began, seconds, path) for writer, path in zip(writers[2:4], reports, strict=True)]

    async def task() -> None:
        async with await kvorum.aio.connect(*ready["endpoints"]) as client:
            killing = asyncio.get_running_loop().call_later(
                seconds / 3, os.kill, ready["nodes"][0]["pid"], signal.SIGKILL
            )
            await writers[4].write(client.bucket(text=True), began, seconds)
            killing.cancel()

    asyncio.run(task())
    end = began + seconds + 4 * (DEADLINE_S + OVERTIME_S)
    for thread in threads:
        thread.join(max(end - time.monotonic(), 0))
        assert not thread.is_alive(), "a thread hangs in a call"
    while any(os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None for child in children):
        assert time.monotonic() < end, "a child hangs in a call"
        time.sleep(0.01)
    assert all(os.waitpid(child, 0)[1] == 0 for child in children), "the children end well"
    for writer, report in zip(writers[2:4], reports, strict=True):
        vars(writer).update(json.loads(report.read_text()))
    client.close()
    return writers


def lost(ready: dict[str, Any], written: set[tuple[str, str]]) -> set[tuple[str, str]]:
    """The acknowledged writes that are missing."""
    with kvorum.connect(*ready["endpoints"]) as client:
        bucket = client.bucket(text=True)
        found: set[tuple[str, str]] = set()
        for key in {key for key, _ in written}:
            found.update((key, entry) for value in bucket.get(key).values for entry in value.split())
        return written - found


def main(seconds: float, ready: dict[str, Any]) -> int:
    """Runs the writers, checks the results and returns the exit code."""
    with tempfile.TemporaryDirectory() as directory:
        writers = work_together(ready, seconds, Path(directory))
    written = {(key, entry) for writer in writers for key, entry in writer.acknowledged}
    missing = lost(ready, written)
    longest_s = max(writer.longest_s for writer in writers)
    for writer in writers:
        told = f"{len(writer.acknowledged)} acknowledged, {writer.failed} failed"
        print(f"python, {writer.name}: {told}, the longest call took {writer.longest_s:.2f} s")
    print(f"python, one program: {len(written)} acknowledged writes, {len(missing)} of them lost")
    assert longest_s <= DEADLINE_S + OVERTIME_S, f"a call outlasts its deadline of {DEADLINE_S:g} s"
    return int(bool(missing))


if __name__ == "__main__":
    sys.exit(main(float(sys.argv[1]), json.loads(sys.argv[2])))
