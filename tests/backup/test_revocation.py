"""Commands and clients that run for long end when their certificate is revoked."""

import subprocess

import pytest
from deployment import Deployment
from harness import KV

import kvorum


def test_a_revoked_certificate_ends_watches_mirrors_and_waiting_locks(cluster):
    other = cluster(1)
    with Deployment(nodes=1) as site:
        site.deploy()
        site.kv("cert", "create", "cluster/alice", "--ca", "cluster/authority")
        config = site.dir / "cluster/alice/config.toml"
        site.kv("bucket", "create", "locks", "--rule", "consensus")
        site.kv("put", "job", "another holder", "-b", "locks")
        site.kv("put", "greeting", "hello")

        lock = site.spawn("sh", "-c", f"exec {KV} lock job --config {config} -- true 2>&1", stdout=subprocess.PIPE)
        assert b"waiting" in lock.stdout.readline()
        watch = site.spawn(KV, "watch", "--config", config, stdout=subprocess.PIPE)
        assert b"greeting" in watch.stdout.readline()
        mirror = site.start("mirror", "--config", config, "-b", "default", *other.as_target())["process"]
        identity = kvorum.Identity.from_directory(config.parent)
        client = site.enter_context(kvorum.connect(f"127.0.0.1:{site.ports['n1'] + 1}", identity=identity))
        python_watch = site.enter_context(client.bucket("default").watch(b""))
        next(python_watch)

        site.kv("cert", "revoke", "cluster/alice", "--ca", "cluster/authority")
        assert [process.wait(90) for process in (lock, watch, mirror)] == [5, 5, 5]
        with pytest.raises(kvorum.ConnectError, match="revoked"):
            next(python_watch)


def test_simultaneous_revocations_are_all_on_the_list():
    with Deployment(nodes=1) as site:
        site.kv("cluster", "init", "--out", "cluster", f"--node=n1=127.0.0.1:{site.ports['n1']}")
        names = [f"cluster/operator{number}" for number in range(12)]
        for name in names:
            site.kv("cert", "create", name, "--ca", "cluster/authority")
        options = "--ca", "cluster/authority", "--config", "cluster/client/config.toml", "--timeout", "300ms"
        revocations = [site.spawn(KV, "cert", "revoke", name, *options) for name in names]
        assert {process.wait() for process in revocations} == {0}
        listed = site.run("openssl", "crl", "-in", "cluster/authority/revoked.pem", "-noout", "-text").stdout
        assert listed.count(b"Serial Number") >= len(names)
