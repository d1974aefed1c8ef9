"""What the gateway answers while the only owner that has an object is down, and copies whose target loses disks."""

import os
import signal

import pytest
from deployment import free_ports
from harness import KV, code, raw, until


def test_two_new_disks_do_not_deny_an_object(cluster):
    site = cluster(3)
    s3, at = site.s3("--timeout", "2s"), {"Bucket": "default", "Key": "precious"}
    site.kv("put", "precious", "kept", "--strict", "-w", 3)
    assert s3.get_object(**at)["Body"].read() == b"kept"
    site.kill(site.nodes)
    for name in "n1", "n2":
        site.wipe(name, metadata=True)
        site.start_by_hand(name)
    site.eventually("get", "precious", "--strict", exits=1)
    until(lambda: b"might have it" in site.run(KV, "conflicts", "show", "precious", exits=None).stderr, 30)

    # Until the gateway has reconnected, it answers 503 for another reason.
    until(lambda: "might have it" in raw(site, s3, "GET", "/{Bucket}/{Key}".format_map(at)).text, 30)
    assert code(s3.get_object, **at) == code(s3.delete_object, **at) == "ServiceUnavailable"


def test_the_advice_to_restore_lost_keys_names_the_cluster(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    site.eventually("status")
    site.load("default", range(100))
    site.load("single", range(100))
    site.kv("backup", "create", "my repo")
    site.replace_disks(["n1"])
    until(lambda: all(site.is_ready(node) for node in site.nodes))
    endpoint = site.ready["endpoints"][0]
    warning = site.run(KV, "backup", "create", "my repo", "--endpoint", endpoint).stderr.decode()
    assert f"my repo' --backup 1 --existing keep --endpoint {endpoint}" in " ".join(warning.split())


def test_a_mirror_that_overwrites_does_not_copy_a_later_loss(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.eventually("status")
    source.load("single", range(60))
    mirror = source.spawn(KV, "mirror", *target.as_target(), "--overwrite")
    until(lambda: target.values() == source.values())
    source.replace_disks(["n1"])
    source.eventually("status")
    mirror.terminate()
    assert mirror.wait() in (6, 7)
    assert len(source.values()) < len(target.values()) == 60


def test_an_overwrite_that_fails_does_not_accept_a_loss(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.eventually("status")
    source.load("single", range(60))
    mirror = "mirror", *target.as_target()[:4], "--once"
    source.kv(*mirror)
    source.replace_disks(["n1"])
    source.eventually("status")
    source.kill(["n2"])
    source.kv(*mirror, "--overwrite", "--timeout", "500ms", exits=6)
    source.start_node("n2")
    source.eventually("status")
    source.kv(*mirror, exits=7)
    assert len(target.values()) == 60


def test_a_mirror_that_is_stopped_copies_again_what_its_target_has_lost(cluster):
    source, target = cluster(1), cluster(3)
    source.load("default", [f"old{number}" for number in range(30)])
    mirror = source.spawn(KV, "mirror", *target.as_target(), "--overwrite")
    until(lambda: target.values() == source.values())
    target.kill(["n3"])
    source.load("default", [f"new{number}" for number in range(20)])
    until(lambda: target.values() == source.values())
    os.kill(mirror.pid, signal.SIGSTOP)
    target.replace_disks(["n1", "n2"])
    target.start_node("n3")
    target.eventually("status")
    mirror.terminate()
    os.kill(mirror.pid, signal.SIGCONT)
    assert mirror.wait() == 6 or target.values() == source.values()


@pytest.mark.parametrize("command", ["mirror", "restore", "import"])
def test_a_copy_is_not_called_complete_if_its_target_has_lost_keys_meanwhile(cluster, command):
    source, target = cluster(1), cluster(3)
    for site in source, target:
        site.kv("bucket", "create", "single", "--n", 1)
        site.eventually("status")
    source.load("single", [f"k{number}" for number in range(20_000)])
    if command == "mirror":
        copy = source.spawn(KV, "mirror", *target.as_target(), "--once")
    else:
        source.kv(*{"restore": ("backup", "create"), "import": ("export",)}[command], target.dir / "saved")
        copy = target.spawn(KV, command, "saved")
    until(lambda: target.kv("ls", "-b", "single", "--limit", 1))
    os.kill(copy.pid, signal.SIGSTOP)
    if copy.poll() is not None or target.values("-b", "single") == source.values("-b", "single"):
        os.kill(copy.pid, signal.SIGCONT)
        pytest.skip("the copy has ended before it could be stopped")
    target.replace_disks(["n2"])
    target.eventually("status")
    os.kill(copy.pid, signal.SIGCONT)
    assert copy.wait() != 0 or target.values("-b", "single") == source.values("-b", "single")


def test_a_mirror_copies_again_what_a_node_has_lost_that_has_just_joined_its_target(cluster):
    source, target = cluster(1), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.load("single", range(50))
    mirror = source.spawn(KV, "mirror", *target.as_target(), "-b", "single")
    until(lambda: target.run(KV, "ls", "-b", "single", exits=None).stdout.count(b"\n") == 50)
    invitation = target.kv("cluster", "invite", "n2", "--ca", "cluster/authority")
    target.kv("node", "join", "-", "--at", f"127.0.0.1:{free_ports(3)}", "cluster/n2", "--no-start", stdin=invitation)
    settings = target.dir / "cluster/n2/kvorum.toml"
    plaintext = settings.read_text().replace("dev_plaintext = false", "dev_plaintext = true")
    settings.write_text(plaintext.replace('"0.0.0.0:', '"127.0.0.1:'))
    node = target.start_by_hand("n2")
    target.eventually("cluster", "join", "n2", "--yes", "--wait")
    node.kill()
    node.wait()
    target.wipe("n2")
    target.start_by_hand("n2")
    target.eventually("status")
    mirror.terminate()
    assert mirror.wait() == 0
    assert len(target.kv("ls", "-b", "single", "--quorum").split()) == 50
