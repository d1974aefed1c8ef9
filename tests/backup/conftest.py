"""Temporary clusters."""

import contextlib
import os

import pytest
from support import Cluster

# In an orphaned process group, the end of a command of `kv lock` makes the kernel send SIGHUP and SIGCONT to all members if one is
# suspended. That would resume the process that another worker's test has suspended. A worker's own group is never orphaned.
if "PYTEST_XDIST_WORKER" in os.environ:
    os.setpgid(0, 0)


@pytest.fixture
def cluster(monkeypatch):
    """Starts a cluster with the given number of nodes."""
    # Zeroing huge pages would take almost half of the CPU time of a node's start.
    monkeypatch.setenv("_RJEM_MALLOC_CONF", "thp:default")
    with contextlib.ExitStack() as stack:
        yield lambda nodes: stack.enter_context(Cluster()).cluster(nodes)
