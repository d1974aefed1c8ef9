"""Temporary clusters."""

import contextlib

import pytest
from support import Cluster


@pytest.fixture
def cluster():
    """Starts a cluster with the given number of nodes."""
    with contextlib.ExitStack() as stack:
        yield lambda nodes: stack.enter_context(Cluster()).cluster(nodes)
