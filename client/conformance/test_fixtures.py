"""The pytest fixtures of the Python client, with a real cluster. `kv` must be on the PATH."""

import shutil

import pytest

pytest_plugins = ["kvorum.testing"]


@pytest.mark.parametrize("value", [b"first test", b"second test"])
def test_each_test_gets_an_empty_bucket(kvorum_bucket, value):
    """Both runs write the same key."""
    assert kvorum_bucket.get(b"key").values == ()
    kvorum_bucket.put(b"key", value)
    assert kvorum_bucket.get(b"key").values == (value,)


def test_a_cluster_that_cannot_start_says_why(monkeypatch):
    """Without nodes, and without the program."""
    from kvorum.testing import cluster

    with pytest.raises(RuntimeError, match="--nodes"), cluster(nodes=0):
        pass
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    with pytest.raises(FileNotFoundError, match="kvorum-cli"), cluster():
        pass
