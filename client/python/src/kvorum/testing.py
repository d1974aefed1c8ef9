"""Fixtures for pytest that start a temporary cluster.

To use them, put this line into ``conftest.py``::

    pytest_plugins = ["kvorum.testing"]

They need the program ``kv``: from the wheel ``kvorum-cli`` in the same environment, or else on the ``PATH``.
"""

import contextlib
import json
import shutil
import subprocess
import sysconfig
import tempfile
import uuid
from collections.abc import Iterator

import pytest

import kvorum

STOP_SECONDS = 60
"""How long the nodes may take to stop before ``kv`` is killed."""


@contextlib.contextmanager
def _ended_with_this_process(pid: int) -> Iterator[None]:
    """Stops a process if pytest is killed. A shell waits for the end of a pipe that only this process holds open."""
    words = ["/bin/sh", "-c", f"read line; kill {pid}"]
    with subprocess.Popen(words, stdin=subprocess.PIPE) as shell:  # noqa: S603
        try:
            yield
        finally:
            shell.kill()


@contextlib.contextmanager
def cluster(nodes: int = 3) -> Iterator[list[str]]:
    """Runs ``kv dev`` on free ports, and gives its endpoints. At the end, it stops the nodes and deletes their data."""
    program = shutil.which("kv", path=sysconfig.get_path("scripts")) or shutil.which("kv")
    if program is None:
        raise FileNotFoundError("the program kv was not found: install the wheel kvorum-cli, or put kv on the PATH")
    words = [program, "dev", "--nodes", str(nodes), "--port-base", "0", "--json"]
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log) as process,  # noqa: S603
        _ended_with_this_process(process.pid),
    ):
        try:
            assert process.stdout is not None
            ready = process.stdout.readline()
            if not ready:
                log.seek(0)
                raise RuntimeError(f"kv dev did not start: {log.read()}")
            yield json.loads(ready)["endpoints"]
        finally:
            process.terminate()
            try:
                process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()


@pytest.fixture(scope="session")
def kvorum_endpoints() -> Iterator[list[str]]:
    """The endpoints of three nodes, which all tests of the session share."""
    with cluster() as endpoints:
        yield endpoints


@pytest.fixture
def kvorum_client(kvorum_endpoints: list[str]) -> Iterator[kvorum.Client]:
    """A client of the shared cluster, with all rights."""
    with kvorum.connect(*kvorum_endpoints) as client:
        yield client


@pytest.fixture
def kvorum_bucket(kvorum_client: kvorum.Client) -> kvorum.Bucket:
    """An empty bucket for this test alone."""
    name = f"test-{uuid.uuid4().hex}"
    kvorum_client.create_bucket(name)
    return kvorum_client.bucket(name)
