"""Temporary clusters and S3 stores."""

import contextlib
import http.server
import os
import threading

import pytest
from mock_store import Store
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


@pytest.fixture(scope="module")
def site():
    with Cluster() as site:
        site.cluster(1).kv("put", "greeting", "hello")
        yield site


@pytest.fixture
def store(site):
    """A store with plain HTTP, on a machine without root certificates."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        server.files, server.unlisted, server.proxy_answers = {}, None, []
        server.delete_answers, server.sends_length, server.page_files = [], True, None
        server.fault, server.honours_condition = lambda *_: None, False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        (site.dir / "no-certificates").mkdir(exist_ok=True)
        site.environment |= {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST": "true",
            "SSL_CERT_DIR": str(site.dir / "no-certificates"),
            "SSL_CERT_FILE": "/dev/null",
        }
        yield server
        server.shutdown()


@pytest.fixture(params=["correct", "planted"])
def rule(request):
    """Runs a check as it is, and again with a planted bug, which it must find."""

    def run(site, bug, check):
        if request.param == "correct":
            return check()
        site.environment["KVORUM_PLANTED"] = bug
        try:
            with pytest.raises(AssertionError):
                check()
        finally:
            del site.environment["KVORUM_PLANTED"]

    return run
