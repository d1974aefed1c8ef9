"""What the gateway answers while the only owner that has an object is down, and copies whose target loses disks."""

import os
import signal
import subprocess
import time
import tomllib
from pathlib import Path

import pytest
from deployment import free_ports
from harness import KV, code, metrics, raw, until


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


def test_a_backup_remembers_the_disk_of_a_node_that_answered_late(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    site.eventually("status")
    site.load("single", range(60))
    os.kill(site.nodes["n3"]["pid"], signal.SIGSTOP)
    backup = site.spawn(KV, "backup", "create", "repo")
    try:
        until(lambda: "only in the next backup" in " ".join((site.dir / "log").read_text().split()))
    finally:
        os.kill(site.nodes["n3"]["pid"], signal.SIGCONT)
    assert backup.wait() == 0
    site.replace_disks(["n3"])
    site.eventually("status")
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]


def test_an_import_notices_the_lost_disk_of_a_node_that_answered_late(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    site.eventually("status")
    os.kill(site.nodes["n3"]["pid"], signal.SIGSTOP)
    importing = site.spawn(KV, "import", "-b", "single", stdin=subprocess.PIPE)
    try:
        importing.stdin.write(b"key,value\n")
        importing.stdin.flush()
        until(lambda: "not taken into account" in " ".join((site.dir / "log").read_text().split()))
    finally:
        os.kill(site.nodes["n3"]["pid"], signal.SIGCONT)
    site.eventually("status")
    importing.stdin.write("".join(f"{key},v\n" for key in range(61)).encode())
    importing.stdin.flush()
    until(lambda: len(site.kv("ls", "-b", "single").split()) >= 60)
    # The import reads the disks every two seconds.
    time.sleep(6)
    site.replace_disks(["n3"])
    site.eventually("status")
    importing.stdin.close()
    assert importing.wait() == 6


def test_a_single_overwrite_does_not_accept_a_loss_while_it_waits(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.eventually("status")
    source.load("single", range(60))
    words = "mirror", *target.as_target(), "--once"
    source.kv(*words)
    source.kill(["n1", "n2"])
    mirror = source.spawn(KV, *words, "--overwrite")
    # Without a majority it prints nothing. It reads the disks right after it has locked its state.
    until(lambda: f" {mirror.pid} " in Path("/proc/locks").read_text())
    time.sleep(3)
    source.wipe("n1")
    for name in "n1", "n2":
        source.start_by_hand(name)
    assert mirror.wait() != 0
    assert len(target.values()) == 60


def test_a_fail_back_does_not_accept_a_loss_while_it_waits(cluster):
    source, target = cluster(3), cluster(3)
    for site in source, target:
        site.kv("bucket", "create", "single", "--n", 1)
        site.eventually("status")
        site.load("single", range(45))
    options = target.as_target()
    target.kill(["n2", "n3"])
    # The mirror warns once the remaining node has noticed that, and after it has read the source's disks.
    survivor = f"http://127.0.0.1:{target.nodes['n1']['admin_port']}"
    until(lambda: not any(up for name, up in metrics(survivor).items() if name.startswith("kvorum_peer_up")))
    mirror = source.spawn(KV, "mirror", *options, "--overwrite")
    until(lambda: "may escape --overwrite" in " ".join((source.dir / "log").read_text().split()))
    source.replace_disks(["n1"])
    for name in "n2", "n3":
        target.start_node(name)
    until(lambda: "the target keeps" in (source.dir / "log").read_text() or mirror.poll() is not None)
    target.eventually("status")
    assert len(source.values()) < len(target.values()) == 45


def test_an_export_notices_a_loss_while_it_runs(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    site.eventually("status")
    site.load("single", range(45))
    # These keys come first, and fill the pipe and the queue before it.
    site.load("default", range(300), "x" * 10_000)
    export = site.spawn(KV, "export", "--timeout", "30s", stdout=subprocess.PIPE)
    export.stdout.readline()
    site.replace_disks(["n1"])
    site.eventually("status")
    last_line = export.stdout.readlines()[-1]
    assert export.wait() == 6
    assert b'"key"' in last_line
    assert "export to a new file" in " ".join((site.dir / "log").read_text().split())


def test_a_run_whose_token_hides_a_bucket_does_not_forget_its_disks(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.eventually("status")
    source.load("single", range(60))
    mirror = "mirror", *target.as_target(), "--once"
    source.kv(*mirror)
    (source.dir / "narrow").write_bytes(source.kv("auth", "create", "narrow", "--bucket", "default:read"))
    source.await_token("narrow")
    source.kv(*mirror, "--token-file", "narrow")
    source.replace_disks(["n1"])
    source.eventually("status")
    source.kv(*mirror, exits=7)
    assert len(target.values()) == 60


def test_more_copies_after_a_loss_do_not_accept_it(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.kv("bucket", "create", "fast", "-w", 1)
    source.eventually("status")
    source.load("single", range(5))
    source.load("fast", range(30))
    mirror = "mirror", *target.as_target(), "--once"
    source.kv(*mirror)
    source.replace_disks(["n1"])
    source.eventually("status")
    source.kv("delete", "1", "-b", "fast")
    source.kv("bucket", "set", "fast", "-w", 2)
    source.kv("bucket", "delete", "single", "--force", "--yes")
    source.kv("bucket", "create", "single")
    source.kv("put", "new", "x", "-b", "single")
    source.kv(*mirror, exits=7)
    assert [len(target.values("-b", name)) for name in ("single", "fast")] == [5, 30]
    source.kv(*mirror, "--overwrite")
    assert target.values() == source.values()


def test_a_mirror_that_overwrites_does_not_copy_a_later_loss(cluster):
    source, target = cluster(3), cluster(1)
    source.kv("bucket", "create", "single", "--n", 1)
    source.eventually("status")
    source.load("single", range(60))
    options = *target.as_target(), "--overwrite"
    mirror = source.spawn(KV, "mirror", *options)
    until(lambda: target.values() == source.values())
    source.replace_disks(["n1"])
    source.eventually("status")
    mirror.terminate()
    assert mirror.wait() == 6
    restarted = source.start("mirror", *options)["process"]
    restarted.terminate()
    assert restarted.wait() == 6
    assert len(source.values()) < len(target.values()) == 60


def test_a_mirror_that_overwrites_does_not_trust_a_node_that_was_down_at_its_start(cluster):
    source, target = cluster(3), cluster(1)
    for site in source, target:
        site.kv("bucket", "create", "single", "--n", 1)
        site.eventually("status")
        site.load("single", range(60))
    source.kill(["n1"])
    mirror = source.start("mirror", *target.as_target(), "--overwrite")["process"]
    until(lambda: "its disk counts as replaced" in " ".join((source.dir / "log").read_text().split()))
    source.wipe("n1")
    source.start_node("n1")
    source.eventually("status")
    mirror.terminate()
    assert mirror.wait() == 6
    assert len(source.values()) < len(target.values()) == 60


def test_a_lost_bucket_that_returns_with_another_rule_is_reported_as_a_loss(cluster):
    source, target = cluster(3), cluster(1)
    mirror = "mirror", *target.as_target(), "--once"
    source.kill(["n3"])
    source.kv("bucket", "create", "orders")
    source.load("orders", range(20))
    source.run(KV, *mirror[:5], "--once", "--timeout", "1s", exits=None)
    assert len(target.values()) == 20
    source.kill(["n1", "n2"])
    for name in "n1", "n2":
        source.wipe(name, metadata=True)
    source.start_node("n3")
    for name in "n1", "n2":
        source.start_by_hand(name)
    source.eventually("status")
    source.kv("bucket", "create", "orders", "--rule", "consensus")
    assert b"the target keeps bucket orders" in source.run(KV, *mirror, exits=7).stderr
    assert len(target.values()) == 20
    source.kv(*mirror, "--overwrite")
    assert target.doc("bucket", "show", "orders")["rule"] == "consensus"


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
    # The mirror must see the first disk, as the manual says. On a busy machine, a whole join can fall between two of its readings.
    [known_disks] = (source.dir / "mirror-state").rglob("*.target-disks")
    node_id = tomllib.loads(plaintext)["node"]["id"]
    until(lambda: node_id in known_disks.read_text())
    node.kill()
    node.wait()
    target.wipe("n2")
    target.start_by_hand("n2")
    target.eventually("status")
    mirror.terminate()
    assert mirror.wait() == 0
    assert len(target.kv("ls", "-b", "single", "--quorum").split()) == 50


def test_a_mirror_names_a_deleted_key_whose_history_was_lost_with_its_versioning(cluster):
    east, west = cluster(3), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "docs", "--rule", "consensus")
    east.load("docs", range(4))
    east.eventually("status")
    east.kill(["n3"])
    east.eventually("bucket", "set", "docs", "--versioning", "enabled")
    east.kv("put", "contract", "signed", "-b", "docs")
    east.kv("delete", "contract", "-b", "docs")
    east.kv(*mirror)
    east.kill(["n1", "n2"])
    for name in "n1", "n2":
        east.wipe(name, metadata=True)
    for name in east.nodes:
        east.start_by_hand(name)
    east.eventually("status")
    assert b"contract of bucket docs" in east.run(KV, *mirror, exits=7).stderr
