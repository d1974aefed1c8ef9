"""Temporary clusters."""

import contextlib

import pytest
from support import Cluster


@pytest.fixture
def cluster(monkeypatch):
    """Starts a cluster with the given number of nodes."""
    # Zeroing huge pages would take almost half of the CPU time of a node's start.
    monkeypatch.setenv("_RJEM_MALLOC_CONF", "thp:default")
    with contextlib.ExitStack() as stack:
        yield lambda nodes: stack.enter_context(Cluster()).cluster(nodes)
