"""The mirror on real processes."""

import contextlib
import fcntl
import itertools
import json
import os
import pty
import signal
import socket
import subprocess
import termios
import threading
import time

import botocore
import pytest
from harness import KV, MIB, client, code, metrics, until
from support import Writers, change, contents, fill, paused


def stop(mirror):
    mirror["process"].terminate()
    return mirror["process"].wait()


def test_every_kind_of_value_is_mirrored(cluster):
    source, target = cluster(3), cluster(1)
    to, s3 = target.as_target(), source.s3()
    for step in fill, change:
        mirror = source.start("mirror", *to)
        step(source, s3)
        assert stop(mirror) == 0
        assert contents(target, target.s3()) == contents(source, s3)
    assert source.doc("mirror", *to, "--once")["written"] == 0

    for command in "put new late --sibling", "put extra x", "counter add hits 9 -b counter", "delete brief":
        target.kv(*command.split())
    counts = source.doc("mirror", *to, "--once")
    assert (counts["written"], counts["deleted"]) == (3, 1)
    assert target.export() == source.export()


def test_a_mirror_copies_while_its_terminal_takes_no_output(cluster):
    source, target = cluster(1), cluster(1)
    keyboard, screen = pty.openpty()
    termios.tcsetwinsize(screen, (24, 100))
    with socket.create_server(("127.0.0.1", 0)) as free:
        admin = f"127.0.0.1:{free.getsockname()[1]}"
    command = [KV, "mirror", *target.as_target(), "--admin", admin]
    environment = source.environment | {"TERM": "xterm"}
    mirror = source.enter_context(subprocess.Popen(command, env=environment, cwd=source.dir, stderr=screen))
    source.callback(mirror.kill)
    until(lambda: b"lag" in os.read(keyboard, 65536))
    termios.tcflow(screen, termios.TCOOFF)
    # The bar is drawn ten times a second, so one of those writes now waits.
    time.sleep(1)
    source.kv("put", "during", "x")
    target.eventually("get", "during")

    # A value that is lost before the mirror can copy it causes a warning.
    mirror.send_signal(signal.SIGSTOP)
    source.put_losable("lost")[2]()
    mirror.send_signal(signal.SIGCONT)
    until(lambda: metrics(f"http://{admin}")["kvorum_mirror_incomplete_keys"] == 1)
    source.kv("put", "after", "x")
    target.eventually("get", "after")
    termios.tcflow(screen, termios.TCOON)
    until(lambda: b"it is lost in the source" in os.read(keyboard, 65536))


def test_a_mirror_starts_while_its_log_takes_no_output(cluster):
    source, target = cluster(1), cluster(1)
    source.kv("put", "before", "x")
    _, log = os.pipe()
    os.write(log, bytes(fcntl.fcntl(log, fcntl.F_GETPIPE_SZ)))
    command = [KV, "mirror", *target.as_target()]
    mirror = source.enter_context(subprocess.Popen(command, env=source.environment, cwd=source.dir, stderr=log))
    source.callback(mirror.kill)
    target.eventually("get", "before")


def test_a_damaged_state_and_a_revoked_target_token_are_named(cluster):
    source, target = cluster(1), cluster(1)
    mirror = KV, "mirror", *target.as_target(), "--once"
    source.run(*mirror)
    (source.dir / "mirror-state/members.json").write_text("")
    assert b"members.json is damaged" in source.run(*mirror, exits=5).stderr
    assert b"--once --overwrite" in source.run(*mirror[:-1], "--overwrite", exits=5).stderr
    target.kv("auth", "revoke", "mirror")
    advice = source.run(*mirror, exits=5).stderr
    assert b"--to-token-file" in advice
    assert b"KVORUM_TOKEN" not in advice


def test_ctrl_c_ends_a_single_run_at_once(cluster):
    source, target = cluster(1), cluster(1)
    source.load("default", [f"k{number}" for number in range(2_000)])
    # A test that runs in the background inherits that SIGINT is ignored.
    command = ["env", "--default-signal=INT", KV, "mirror", *target.as_target(), "--once"]
    with subprocess.Popen(command, env=source.environment, cwd=source.dir, stderr=subprocess.PIPE) as mirror:
        until(lambda: b"Mirroring cluster" in mirror.stderr.readline())
        mirror.send_signal(signal.SIGINT)
        assert mirror.wait() == -signal.SIGINT


def test_a_bucket_that_was_created_again_loses_its_configuration_in_the_target(cluster):
    source, target = cluster(1), cluster(1)
    to, s3, copy = target.as_target(), source.s3(), target.s3()
    s3.create_bucket(Bucket="site")
    s3.put_bucket_tagging(Bucket="site", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    source.kv("mirror", *to, "--once")
    assert copy.get_bucket_tagging(Bucket="site")["TagSet"]
    source.kv("bucket", "delete", "site")
    source.kv("bucket", "create", "site", "--rule", "consensus")
    source.kv("mirror", *to, "--once")
    until(lambda: code(copy.get_bucket_tagging, Bucket="site") == "NoSuchTagSet")

    # The source's gateway may not have noticed the new bucket yet.
    tagging = {"TagSet": [{"Key": "team", "Value": "new"}]}
    until(lambda: code(s3.put_bucket_tagging, Bucket="site", Tagging=tagging) is None)
    assert s3.get_bucket_tagging(Bucket="site")["TagSet"][0]["Value"] == "new"


def test_a_running_mirror_does_not_put_new_keys_under_the_settings_of_a_deleted_bucket(cluster):
    source, target = cluster(1), cluster(1)
    s3, copy = source.s3("--public-acls"), target.s3("--public-acls")
    anyone = client(copy.meta.endpoint_url, target.key, signature_version=botocore.UNSIGNED)
    s3.create_bucket(Bucket="site", ACL="public-read")
    source.kv("bucket", "set", "site", "--versioning", "enabled")
    source.kv("put", "page", "public", "-b", "site")
    mirror = source.start("mirror", *target.as_target())
    until(lambda: code(anyone.list_objects_v2, Bucket="site") is None)
    target.eventually("get", "page", "-b", "site")

    mirror["process"].send_signal(signal.SIGSTOP)
    source.kv("bucket", "delete", "site", "--force")
    source.kv("bucket", "create", "site", "--rule", "consensus")
    source.kv("put", "secret", "private", "-b", "site")
    mirror["process"].send_signal(signal.SIGCONT)
    target.eventually("get", "secret", "-b", "site")
    assert code(anyone.list_objects_v2, Bucket="site") is not None
    assert target.doc("bucket", "show", "site")["versioning"] == "off"
    assert stop(mirror) == 0
    assert target.export("-b", "site") == source.export("-b", "site")


def test_a_bucket_that_was_created_again_replaces_a_large_copy_only_with_overwrite(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "shop")
    source.load("shop", range(10))
    source.kv("mirror", *to, "--once")
    source.kv("bucket", "delete", "shop", "--force")
    source.kv("bucket", "create", "shop", "--rule", "counter")
    source.kv("counter", "add", "visits", 5, "-b", "shop")
    assert b"deleted and created again" in source.run(KV, "mirror", *to, "--once", exits=5).stderr
    assert len(target.values("-b", "shop")) == 10
    source.kv("mirror", *to, "--once", "--overwrite")
    assert target.export() == source.export()


def test_a_mirror_continues_if_an_outdated_bucket_vanishes_while_it_deletes_that(cluster):
    """A deletion that a signal has interrupted has the same effect on the mirror's next attempt."""
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "site", "--rule", "consensus", "--versioning", "enabled")
    for number in range(20):
        source.kv("put", "page", number, "-b", "site")
    source.kv("mirror", *to, "--once")
    source.kv("bucket", "delete", "site", "--force")
    source.kv("bucket", "create", "site", "--rule", "consensus")
    source.kv("put", "page", "new", "-b", "site")

    target.impair_only_node(sync_ms=100)
    mirror = source.spawn(KV, "mirror", *to, "--once")
    until(lambda: len(target.doc("versions", "ls", "page", "-b", "site")["keys"][0]["versions"]) < 20)
    mirror.send_signal(signal.SIGSTOP)
    source.callback(mirror.send_signal, signal.SIGCONT)
    target.kv("bucket", "delete", "site", "--force")
    mirror.send_signal(signal.SIGCONT)
    assert mirror.wait() == 0
    assert target.kv("get", "page", "-b", "site") == b"new"


def test_guards_keep_the_copy(cluster):
    source, target = cluster(1), cluster(1)
    to, back = target.as_target(), source.as_target()
    source.load("default", range(20))
    expected = source.export()
    target.kv("mirror", *back, "--once", exits=5)
    source.kv("mirror", *back, "--once", exits=2)
    source.kv("mirror", *to, "--once")
    target.kv("mirror", *back[:3], source.dir / to[3], "--once", exits=5)
    assert source.export() == expected

    source.kv("bucket", "create", "small")
    for words in ["put", "only", "x"], ["delete", "only"]:
        source.kv(*words, "-b", "small")
        source.kv("mirror", *to, "--once")
    source.kv("delete", "--prefix", "1", "--yes")
    assert b"11 of the 20 keys" in source.run(KV, "mirror", *to, exits=5).stderr
    assert target.export() == expected
    assert source.doc("mirror", *to, "--once", "--overwrite")["deleted"] == 11
    for key in source.values():
        source.kv("delete", key)
    assert b"9 of the 9 keys" in source.run(KV, "mirror", *to, "--once", exits=5).stderr
    to[1].write_text(to[1].read_text().splitlines()[0])
    assert b"needs an access token" in source.run(KV, "mirror", *to, exits=2).stderr


def test_fail_over_and_fail_back(cluster):
    east, west = cluster(3), cluster(3)
    to = west.as_target()
    mirror = east.start("mirror", *to, "--admin", "127.0.0.1:0")
    with Writers(east) as writers:
        for site in east, west:
            writers.advance()
            os.kill(site.nodes["n1"]["pid"], signal.SIGKILL)
        writers.advance()
    until(lambda: west.export() == east.export())
    for site in east, west:
        site.restart("n1")

    with contextlib.ExitStack() as outage:
        for node in east.nodes.values():
            outage.callback(os.kill, node["pid"], signal.SIGCONT)
            os.kill(node["pid"], signal.SIGSTOP)
        until(lambda: metrics(mirror["admin"])["kvorum_mirror_lag_seconds"] > 2)
        west.kv("auth", "revoke", "mirror")
        west.await_token("mirror.token", exits=5)
        west.kv("put", "order", "taken in the west")
    east.eventually("put", "order", "never mirrored")
    assert mirror["process"].wait(90) == 5
    assert west.values()["order"] == ["taken in the west"]

    east.kv("backup", "create", "unmirrored")
    mirror = west.start("mirror", *east.as_target("back"), "--overwrite")
    with Writers(west) as writers:
        writers.advance()
    west.kv("hints", "drain")
    assert stop(mirror) == 0
    assert east.export() == west.export()

    mirror = east.start("mirror", *west.as_target("again"), "--overwrite")
    os.kill(east.nodes["n2"]["pid"], signal.SIGKILL)
    mirror["process"].send_signal(signal.SIGINT)
    assert stop(mirror) == 6, "a node that is down may have unreported writes"


def test_a_lost_version_keeps_no_other_out_and_its_copy_stays(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    source.kv("put", "plan", "first", "-b", "docs")
    copied, _, lose_copied = source.put_losable("plan", "-b", "docs")
    source.kv("mirror", *to, "--once")
    _, revision, lose = source.put_losable("plan", "-b", "docs")
    source.kv("put", "plan", "current", "-b", "docs")
    lose_copied()
    lose()
    # The target gets its oldest version back only if the lost one is written again, from its copy.
    oldest = target.doc("versions", "ls", "plan", "-b", "docs")["keys"][0]["versions"][-1]["revision"]
    target.kv("versions", "delete", "plan", "-b", "docs", "--revision", oldest)
    for written in 1, 0:
        done = source.run(KV, "mirror", *to, "--once", "--json", exits=7)
        assert f"revision {revision} of plan of bucket docs" in done.stderr.decode()
        assert json.loads(done.stdout)["written"] == written
        assert target.history("plan", "docs") == [b"first", copied, b"current"]

    mirror = source.start("mirror", *to, "--admin", "127.0.0.1:0")
    until(lambda: metrics(mirror["admin"])["kvorum_mirror_incomplete_keys"] == 1)
    source.kv("versions", "delete", "plan", "-b", "docs", "--revision", revision)
    assert stop(mirror) == 0


def test_no_old_version_is_ever_current_in_the_target(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    source.kv("mirror", *to, "--once")
    original, copy = source.connect().bucket("docs"), target.connect().bucket("docs")
    old, film = [b"old %d" % n for n in range(40)], os.urandom(2 * MIB)
    for value in old:
        original.put(b"deleted", value)
        original.put(b"film", value)
    original.delete(b"deleted")
    source.kv("put", "film", "-b", "docs", stdin=film)

    def mirror():
        process = subprocess.Popen([KV, "mirror", *to, "--once"], cwd=source.dir, env=source.environment)
        while process.poll() is None:
            assert not copy.get(b"deleted").values
            assert all(it.large for it in copy.get(b"film", any_size=True).versions)
        assert process.returncode == 0
        assert target.history("film", "docs") == [*old, film]

    mirror()
    for key in target.doc("versions", "ls", "-b", "docs")["keys"]:
        assert len(key["versions"]) == len(old) + 1
        target.kv("versions", "delete", key["key"], "-b", "docs", "--revision", key["versions"][-1]["revision"])
    mirror()


def test_the_loss_of_the_newest_version_does_not_roll_the_target_back(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    source.kv("put", "plan", "first", "-b", "docs")
    second = int(source.kv("put", "plan", "second", "-b", "docs"))
    source.kv("mirror", *to, "--once")
    source.put_losable("plan", "-b", "docs")[2]()
    source.kv("versions", "delete", "plan", "-b", "docs", "--revision", second)
    source.kv("mirror", *to, "--once", exits=7)
    assert target.history("plan", "docs") == [b"first", b"second"]


def test_a_restored_null_version_is_copied_beside_a_lost_newest_one(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.kv("bucket", "create", "docs", "--rule", "consensus")
    east.kv("put", "report", "good", "-b", "docs")
    east.kv("backup", "create", "repo")
    east.kv("put", "report", "bad", "-b", "docs")
    east.kv("mirror", *to, "--once")
    east.kv("restore", "repo", "--existing", "replace")
    east.kv("bucket", "set", "docs", "--versioning", "enabled")
    _, _, lose = east.put_losable("report", "-b", "docs")
    lose()
    east.kv("mirror", *to, "--once", exits=7)
    assert west.history("report", "docs") == [b"good"]


def test_the_copy_of_a_lost_sibling_stays(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("put", "film", "older")
    _, _, lose = source.put_losable("film", "--sibling")
    source.kv("mirror", *to, "--once")
    lose()
    source.kv("put", "film", "newer", "--sibling")
    source.kv("mirror", *to, "--once")
    assert target.doc("export", "all")["values"] == 3

    source.put_losable("film", "--sibling")[2]()
    source.kv("put", "film", "newest", "--sibling")
    assert "of film of bucket default" in source.run(KV, "mirror", *to, "--once", exits=7).stderr.decode()
    assert target.doc("export", "again")["values"] == 4


def test_a_lost_copy_is_replaced_beside_a_sibling_that_the_source_has_lost(cluster):
    source, target = cluster(1), cluster(1)
    mirror = KV, "mirror", *target.as_target(), "--once"
    # The order of siblings is random, so some keys have the lost one first.
    keys = [f"film{number}" for number in range(4)]
    for key in keys:
        source.put_losable(key)[2]()
        source.put_losable(key, "--sibling")
    source.run(*mirror, exits=7)
    for fragment in target.dir.glob("cluster/*/log/fragments/*"):
        fragment.unlink()
    for key in keys:
        target.kv("repair", "key", key, exits=7)
    source.run(*mirror, exits=7)
    assert target.doc("export", "all", exits=None)["values"] == len(keys)


def test_a_guard_holds_on_the_second_run_and_for_another_bucket_of_the_same_name(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "shop")
    source.load("shop", range(100, 120))
    source.kv("mirror", *to, "--once")
    source.kv("delete", "--prefix", "1", "--yes", "-b", "shop")
    source.load("shop", range(200, 220))
    for _ in range(2):
        source.kv("mirror", *to, "--once", exits=5)
        # After an interrupted scan, copied keys would make the deletes a minority.
        assert sorted(target.values("-b", "shop")) == [str(key) for key in range(100, 120)]
    assert source.doc("mirror", *to, "--once", "--overwrite")["deleted"] == 20

    target.kv("bucket", "delete", "shop", "--force")
    target.kv("bucket", "create", "shop")
    target.kv("put", "theirs", "x", "-b", "shop")
    source.kv("mirror", *to, "--once", exits=5)
    assert target.values("-b", "shop") == {"theirs": ["x"]}


def test_keys_that_were_copied_before_the_guard_do_not_hide_the_deletes_from_a_later_run(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "shop")
    source.load("shop", [f"old/{number}" for number in range(20)])
    source.kv("mirror", *to, "--once")
    source.kv("delete", "--prefix", "old/", "--yes", "-b", "shop")
    # These keys make the scan slow.
    source.load("shop", [f"filler/{number}" for number in range(20_000)])
    shop, copy = source.connect().bucket("shop", text=True), target.connect().bucket("shop", text=True)
    numbers = itertools.count()
    while len(list(copy.keys("new/"))) <= 20:
        mirror = source.spawn(KV, "mirror", *to)
        while mirror.poll() is None and len(list(copy.keys("new/"))) <= 20:
            for number in itertools.islice(numbers, 10):
                shop.put(f"new/{number}", "v")
        mirror.kill()
        mirror.wait()
    source.kv("mirror", *to, "--once", exits=5)
    assert len(list(copy.keys("old/"))) == 20


def test_the_guard_holds_if_the_source_is_emptied_behind_a_running_scan(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    source.kv("bucket", "create", "shop")
    source.load("shop", [f"a/{number}" for number in range(20)])
    source.kv("mirror", *to, "--once")
    source.load("shop", [f"b/{number}" for number in range(40_000)])
    # The copy of this change shows that the scan has passed the old keys.
    source.kv("put", "a/1", "changed", "-b", "shop")
    copy = target.connect().bucket("shop", text=True)
    mirror = source.spawn(KV, "mirror", *to)
    while [it.value for it in copy.get("a/1").versions] != ["changed"]:
        time.sleep(0.005)
    mirror.send_signal(signal.SIGSTOP)
    for prefix in "a/", "b/":
        source.kv("delete", "--prefix", prefix, "--yes", "-b", "shop")
    source.load("shop", [f"c/{number}" for number in range(200)])
    source.kill(["n1"])
    source.start_node("n1")
    mirror.send_signal(signal.SIGCONT)
    assert mirror.wait(120) == 5, (source.dir / "log").read_text()[-2000:]
    assert len(list(copy.keys("a/"))) == 20


def test_after_the_loss_of_a_disk_nothing_in_the_target_changes_until_that_is_accepted(cluster):
    east, west = cluster(1), cluster(1)
    to, s3 = west.as_target(), east.s3()
    east.kv("bucket", "create", "hits", "--rule", "counter")
    east.kv("counter", "add", "home", 100, "-b", "hits")
    east.kv("put", "page", "old")
    for name in "tagged", "again":
        s3.create_bucket(Bucket=name)
        s3.put_object(Bucket=name, Key="key", Body=b"only copy")
    s3.put_bucket_tagging(Bucket="tagged", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    east.kv("mirror", *to, "--once")
    east.kv("backup", "create", "repo", "-b", "hits")
    before = west.export()

    east.replace_disks(["n1"])
    east.eventually("status")
    # Each of these looks newer than its copy.
    east.kv("counter", "add", "home", 1, "-b", "hits")
    east.kv("put", "page", "new")
    east.kv("bucket", "delete", "again")
    east.kv("bucket", "create", "again")
    said = east.run(KV, "mirror", *to, "--once", exits=7).stderr.decode()
    assert all(it in said for it in ("home of bucket hits", "page of bucket default", "bucket tagged", "bucket again"))
    assert "key of bucket tagged" in said, "the keys are compared although a setting differs"
    assert west.export() == before
    assert west.s3().get_bucket_tagging(Bucket="tagged")["TagSet"]
    assert b"Do not prune backup 1" in east.run(KV, "backup", "create", "repo", "-b", "hits").stderr
    east.kv("backup", "create", "repo", "-b", "hits", "--full")
    assert east.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2, 3]
    (east.dir / "repo/manifests/2").write_text("the only record of the loss is damaged")
    assert b"after backup 1" in east.run(KV, "backup", "prune", "repo", "--keep-full", 1, exits=7).stderr
    assert east.doc("backup", "prune", "repo", "--keep-full", 1, "--accept-loss")["kept"] == [3]

    east.kv("mirror", *to, "--once", "--overwrite")
    east.kv("put", "page", "newer")
    east.kv("mirror", *to, "--once")
    assert west.values("-b", "default") == {"page": ["newer"]}
    assert west.values("-b", "again") == {}


def test_a_bucket_that_was_deleted_before_a_loss_can_be_created_again(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    for name in "before", "after", "unchosen":
        east.kv("bucket", "create", name)
        east.kv("put", "key", "old", "-b", name)
    east.kv("mirror", *to, "--once")
    east.kv("bucket", "delete", "before", "--force", "--yes")
    east.kv("mirror", *to, "--once", "-b", "default", "-b", "before")

    east.replace_disks(["n1"])
    east.eventually("status")
    # To the mirror, these two may have been lost with the disk.
    for name in "after", "unchosen":
        east.kv("bucket", "delete", name, "--force", "--yes")
    error = json.loads(east.run(KV, "mirror", *to, "--once", "--json", exits=7).stderr.splitlines()[-1])["error"]
    assert error["lost"] == ["bucket after", "bucket unchosen"]
    east.kv("put", "anchor", "new")
    east.kv("mirror", *to, "--once", "--overwrite")

    east.kv("bucket", "create", "before")
    east.kv("put", "key", "new", "-b", "before")
    east.kv("mirror", *to, "--once")
    assert west.values("-b", "before") == {"key": ["new"]}
    for name in "after", "unchosen":
        east.kv("bucket", "create", name)
        assert f"bucket {name}" in east.run(KV, "mirror", *to, "--once", exits=7).stderr.decode()
        assert west.values("-b", name) == {"key": ["old"]}


def test_a_node_that_is_down_does_not_hide_a_loss(cluster):
    east, west = cluster(3), cluster(1)
    to = west.as_target()
    east.kv("bucket", "create", "gone")
    east.kv("mirror", *to, "--once")
    east.kv("backup", "create", "repo")
    east.kv("bucket", "delete", "gone")
    east.replace_disks(["n1"])
    east.eventually("status")
    # Its disk may have been replaced too.
    os.kill(east.nodes["n2"]["pid"], signal.SIGKILL)

    assert b"does not answer" in east.run(KV, "mirror", *to[:-1], "5s", "--once", exits=3).stderr
    east.kv("backup", "create", "repo", "--full", "--no-reuse")
    assert east.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]
    (east.dir / "repo/manifests/1").write_text("the backup from before the loss is damaged")
    assert b"after backup 1" in east.run(KV, "backup", "prune", "repo", "--keep-full", 1, exits=7).stderr


def test_a_stopped_mirror_does_not_claim_the_writes_that_are_hints(cluster):
    east, west = cluster(4), cluster(1)
    east.kv("tasks", "pause", "hints")
    os.kill(east.nodes["n1"]["pid"], signal.SIGKILL)
    until(lambda: east.run(KV, "status", exits=None).returncode != 0)
    east.load("default", range(40))
    east.start_node("n1")
    *to, _, _ = west.as_target()
    assert stop(east.start("mirror", *to, "--timeout", "2s")) == 6
    assert "holds writes as hints" in (east.dir / "log").read_text()


def test_nodes_that_leave_together_do_not_stop_a_running_mirror(cluster):
    east, west = cluster(5), cluster(1)
    east.kv("put", "before", "v")
    mirror = east.start("mirror", *west.as_target())
    until(lambda: "before" in west.values())
    east.kv("cluster", "leave", "n4", "n5", "--yes", "--wait")
    east.kv("put", "after", "v")
    until(lambda: "after" in west.values())
    mirror["process"].kill()


def test_nodes_that_leave_between_two_runs_are_no_loss(cluster):
    east, west = cluster(5), cluster(1)
    to = west.as_target()
    east.kv("put", "page", "old")
    # A cancelled change uses up a layout version.
    east.kv("tasks", "pause", "rebalancing")
    east.kv("cluster", "leave", "n5", "--yes")
    east.kv("cluster", "cancel", "--yes")
    east.kv("tasks", "resume", "rebalancing")
    east.kv("cluster", "status", "--wait")
    east.kv("mirror", *to, "--once")
    east.kv("cluster", "leave", "n4", "n5", "--yes", "--wait")
    east.kv("put", "page", "new")
    east.kv("mirror", *to, "--once")
    assert west.values() == {"page": ["new"]}


def test_a_mirror_recognises_a_source_whose_earlier_nodes_have_all_left(cluster):
    east, west = cluster(4), cluster(1)
    to = west.as_target()
    east.kv("put", "page", "old")
    east.kv("mirror", *to, "--once")
    east.kv("cluster", "leave", "n4", "--yes", "--wait")
    # The state is made to know only n4, as if the others had joined since.
    state = east.dir / "mirror-state/members.json"
    earlier, target = json.loads(state.read_text())
    east.kv("mirror", *to, "--once")
    departed = sorted(set(earlier) - set(json.loads(state.read_text())[0]))
    state.write_text(json.dumps([departed, target]))
    east.kv("mirror", *to, "--once")
    state.write_text(json.dumps([target, target]))
    east.kv("mirror", *to, "--once", exits=5)


def test_a_lost_file_of_the_log_counts_as_a_lost_disk(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.kv("put", "page", "old")
    east.kv("mirror", *to, "--once")
    east.ready["process"].terminate()
    east.ready["process"].wait()
    for file in east.dir.glob("cluster/n1/log/*.main"):
        file.unlink()
    east.restart("n1")
    east.kv("put", "page", "new")
    east.kv("mirror", *to, "--once", exits=7)
    assert west.values() == {"page": ["old"]}


def test_a_single_run_waits_for_the_hints_of_nodes_that_are_up(cluster):
    east, west = cluster(4), cluster(1)
    to = west.as_target()
    east.kv("tasks", "pause", "hints")
    os.kill(east.nodes["n1"]["pid"], signal.SIGKILL)
    until(lambda: len(east.doc("status", exits=None)["nodes"][0]["believed_down_by"]) == 3)
    east.load("default", range(40))
    east.kv("mirror", *to, "--once")

    east.start_node("n1")
    until(lambda: not east.doc("status", exits=None)["nodes"][0]["believed_down_by"])
    assert b"holds writes as hints" in east.run(KV, "mirror", *to[:-1], "2s", "--once", exits=6).stderr
    east.kv("tasks", "resume", "hints")
    east.kv("mirror", *to, "--once")


def test_the_advice_after_a_loss_brings_back_all_versions(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    for draft in "first", "second":
        east.kv("put", "contract", draft, "-b", "docs")
    east.kv("mirror", *to, "--once")
    history = west.history("contract", "docs")

    east.replace_disks(["n1"])
    east.eventually("status")
    east.kv("put", "offer", "new", "-b", "docs")
    assert (
        b"kv restore --bucket B --prefix P --existing replace" in east.run(KV, "mirror", *to, "--once", exits=7).stderr
    )
    west.kv("backup", "create", "repo")
    east.kv("restore", west.dir / "repo", "--bucket", "docs", "--prefix", "contract", "--existing", "replace")
    east.kv("mirror", *to, "--once", "--overwrite")
    assert east.history("contract", "docs") == west.history("contract", "docs") == history
    assert west.values("-b", "docs")["offer"] == ["new"]


def test_a_running_mirror_copies_what_the_target_has_lost_with_its_disk(cluster):
    east, west = cluster(1), cluster(1)
    east.load("default", range(5))
    mirror = east.start("mirror", *west.as_target())
    until(lambda: len(west.values()) == 5 and (east.dir / "mirror-state/default.pairs").stat().st_size)
    west.replace_disks(["n1"])
    west.eventually("status")
    assert stop(mirror) == 0
    assert west.values() == east.values()


def test_a_mirror_that_is_stopped_while_it_creates_a_bucket_completes_the_copy(cluster):
    source, target = cluster(1), cluster(1)
    to = target.as_target()
    target.impair_only_node(sync_ms=300)
    mirror = source.start("mirror", *to)
    names = [f"new-{number}" for number in range(4)]
    for name in names:
        source.kv("bucket", "create", name)
    source.kv("put", "key", "value", "-b", names[-1])
    target.eventually("bucket", "show", names[0])
    assert stop(mirror) == 0
    assert target.export() == source.export()


def test_a_bucket_that_appears_in_the_target_meanwhile_is_no_conflict(cluster):
    source, target = cluster(1), cluster(1)
    source.kv("bucket", "create", "shop")
    options = [target.as_target(name) for name in ("first", "second")]
    target.impair_only_node(sync_ms=300)
    mirrors = [source.spawn(KV, "mirror", *to, "--once") for to in options]
    assert [mirror.wait() for mirror in mirrors] == [0, 0]


def test_a_fail_back_names_the_buckets_that_only_the_target_has(cluster):
    west, east = cluster(1), cluster(1)
    east.kv("bucket", "create", "former-customer")
    to = east.as_target()
    assert b"former-customer" in west.run(KV, "mirror", *to, "--once", "--overwrite").stderr
    assert b"former-customer" not in west.run(KV, "mirror", *to, "--once", "--overwrite", "-b", "default").stderr


def test_a_state_directory_with_foreign_files_is_refused(cluster):
    east, west = cluster(1), cluster(1)
    (foreign := east.dir / "mirror-state/backup.target").parent.mkdir()
    foreign.write_text("mine")
    east.kv("mirror", *west.as_target(), "--once", exits=2)
    assert foreign.read_text() == "mine"


def test_a_value_that_both_clusters_have_lost_is_reported(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    _, _, lose = east.put_losable("film")
    east.kv("mirror", *to, "--once")
    lose()
    for file in west.dir.glob("cluster/*/log/fragments/*"):
        file.unlink()
    west.kv("repair", "key", "film", exits=7)
    # The node reports the value as lost only after it has checked it itself.
    until(lambda: b"film" in west.run(KV, "repair", "ls", exits=None).stdout)
    east.kv("mirror", *to, "--once", exits=7)
    # Without its saved pairs, the scan reads the key after the attempt to replace it.
    (east.dir / "mirror-state/default.pairs").write_bytes(b"")
    east.kv("mirror", *to, "--once", exits=7)


def test_new_tags_of_a_lost_value_arrive_and_a_damaged_state_is_refused(cluster):
    east, west = cluster(1), cluster(1)
    to, s3 = west.as_target(), east.s3()
    s3.create_bucket(Bucket="films")
    value, _, lose = east.put_losable("film", "-b", "films")
    east.kv("mirror", *to, "--once")
    lose()
    s3.put_object_tagging(Bucket="films", Key="film", Tagging={"TagSet": [{"Key": "seen", "Value": "yes"}]})
    east.kv("mirror", *to, "--once")
    copy = west.s3().get_object(Bucket="films", Key="film")
    assert (copy["TagCount"], copy["Body"].read()) == (1, value)

    for name in "films.disks", "films.generation":
        file = east.dir / "mirror-state" / name
        file.write_text("")
        assert b"is damaged" in east.run(KV, "mirror", *to, "--once", exits=5).stderr
        file.unlink()
        east.kv("mirror", *to, "--once")


def test_a_new_acl_and_new_rules_wait_for_the_deletes_before_them(cluster):
    east, west = cluster(1), cluster(1)
    to, source, target = west.as_target(), east.s3("--public-acls"), west.s3("--public-acls")
    source.create_bucket(Bucket="site")
    east.load("site", range(100, 130))
    east.kv("mirror", *to, "--once")
    east.kv("delete", "--prefix", "1", "-b", "site", "--yes")
    source.put_bucket_acl(Bucket="site", ACL="public-read")
    rules = [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]
    source.put_bucket_lifecycle_configuration(Bucket="site", LifecycleConfiguration={"Rules": rules})

    east.kv("mirror", *to, "--once", exits=5)
    assert len(target.get_bucket_acl(Bucket="site")["Grants"]) == 1
    assert code(target.get_bucket_lifecycle_configuration, Bucket="site") == "NoSuchLifecycleConfiguration"
    east.kv("mirror", *to, "--once", "--overwrite")
    until(lambda: len(target.get_bucket_acl(Bucket="site")["Grants"]) == 2)
    assert len(target.get_bucket_lifecycle_configuration(Bucket="site")["Rules"]) == 1


def test_the_copy_of_a_bucket_that_was_restored_from_it_stays_whole(cluster):
    source, target = cluster(1), cluster(1)
    mirror = "mirror", *target.as_target(), "--once"
    source.kv("bucket", "create", "shop")
    film, _, _ = source.put_losable("film", "-b", "shop")
    source.kv(*mirror)
    assert (source.dir / "mirror-state").stat().st_mode & 0o077 == 0
    target.kv("backup", "create", "repo")
    source.kv("bucket", "delete", "shop", "--force", "--yes")
    source.kv("restore", target.dir / "repo")
    for file in source.dir.glob("cluster/*/log/fragments/*"):
        file.unlink(missing_ok=True)
    source.kv(*mirror, "--overwrite")
    assert target.kv("get", "film", "-b", "shop") == film


def test_the_records_that_the_target_reports_as_corrupt_are_copied_again_or_named(cluster):
    source, target = cluster(1), cluster(1)
    mirror = "mirror", *target.as_target(), "--once"
    source.load("default", range(150), "PRECIOUS")
    source.kv("bucket", "create", "names", "--rule", "consensus")
    source.kv("put", "first", "PRECIOUS", "-b", "names")
    source.kv(*mirror)
    target.corrupt_records(b"PRECIOUS")
    target.eventually("export", exits=7)
    assert b"first of bucket names: it is corrupt in the target" in source.run(KV, *mirror, exits=7).stderr
    assert target.values("-b", "default") == source.values("-b", "default")


def test_a_new_bucket_is_not_copied_under_an_acl_that_the_mirror_cannot_see(cluster):
    source, target = cluster(1), cluster(1)
    mirror = "mirror", *target.as_target(), "--once", "--bucket", "site"
    source.s3("--public-acls").create_bucket(Bucket="site", ACL="public-read")
    source.kv(*mirror)
    (target.dir / "mirror.token").write_bytes(target.kv("auth", "create", "one", "--bucket", "site:read,write,admin"))
    source.kv("bucket", "delete", "site")
    source.kv("bucket", "create", "site", "--rule", "consensus")
    source.kv("put", "secret", "x", "-b", "site")
    source.kv(*mirror, "--overwrite", exits=5)
    target.kv("get", "secret", "-b", "site", exits=1)


def test_released_leases_do_not_stop_the_mirror(cluster):
    source, target = cluster(1), cluster(1)
    to, leases = target.as_target(), [f"lease-{number}" for number in range(12)]
    for key in leases:
        source.kv("put", key, "holder", "--ttl", "9m")
    source.kv("mirror", *to, "--once")
    for key in leases:
        source.kv("delete", key)
    assert source.doc("mirror", *to, "--once")["deleted"] == 12


def test_a_fail_back_from_one_node_leaves_no_quorum_below_a_majority(cluster):
    east, west = cluster(3), cluster(1)
    east.kv("bucket", "create", "safe", "-w", "3")
    east.kv("mirror", *west.as_target(), "--once")
    east.kv("bucket", "delete", "safe")
    west.kv("mirror", *east.as_target("back"), "--once")
    assert east.doc("put", "key", "value", "-b", "safe")["acknowledged"]["needed"] == 2


def test_large_values_that_have_lost_all_fragments_in_the_target_are_copied_again(cluster):
    source, target = cluster(1), cluster(3)
    to, value = target.as_target(), os.urandom(2 * MIB)
    source.kv("put", "film", stdin=value)
    source.kv("mirror", *to, "--once")
    fail_back = *target.as_target("back"), "--overwrite"
    for options in to, fail_back:
        # n3 keeps the record. Without a fragment, no node knows that it should check the value.
        os.kill(target.nodes["n3"]["pid"], signal.SIGTERM)
        until(lambda: target.has_ended("n3"))
        for file in target.dir.glob("cluster/n3/log/fragments/*"):
            file.unlink()
        target.replace_disks(["n1", "n2"])
        target.restart("n3")
        source.kv("mirror", *options, "--once")
        assert target.kv("get", "film", "-r", "3") == value


def test_released_leases_do_not_hide_that_the_other_keys_are_gone(cluster):
    source, target = cluster(1), cluster(1)
    to, leases = target.as_target(), [f"lease-{number}" for number in range(12)]
    source.load("default", range(10))
    for key in leases:
        source.kv("put", key, "holder", "--ttl", "9m")
    source.kv("mirror", *to, "--once")
    for key in source.values():
        source.kv("delete", key)
    assert b"lacks 10 of the 10 keys" in source.run(KV, "mirror", *to, "--once", exits=5).stderr


def test_a_mirror_that_ends_waits_for_anti_entropy_after_a_node_has_returned(cluster):
    east, west = cluster(3), cluster(1)
    *to, _, _ = west.as_target()
    east.kv("tasks", "pause", "anti-entropy")
    # Of two nodes, the one with the lower id starts anti-entropy. That one must stay paused.
    last = max(east.doc("status", exits=None)["nodes"], key=lambda node: node["id"])["name"]
    os.kill(east.nodes[last]["pid"], signal.SIGKILL)
    east.start_node(last)
    until(lambda: east.is_ready(last))
    assert stop(east.start("mirror", *to, "--timeout", "2s")) == 6
    assert "have not completed anti-entropy" in (east.dir / "log").read_text()
    east.kv("mirror", *to, "--once", "--timeout", "1s", exits=6)
    east.kv("tasks", "resume", "anti-entropy")
    assert stop(east.start("mirror", *to, "--timeout", "10s")) == 0


def test_a_fail_back_removes_the_writes_that_only_a_late_node_of_the_target_has(cluster):
    east, west = cluster(3), cluster(1)
    *to, _, _ = east.as_target()
    west.kv("put", "order", "paid")
    for name in "n2", "n3":
        os.kill(east.nodes[name]["pid"], signal.SIGKILL)
    east.eventually("put", "order", "unmirrored", "-w", 1, "--sibling")
    os.kill(east.nodes["n1"]["pid"], signal.SIGKILL)
    for name in "n2", "n3":
        east.start_node(name)
    east.eventually("bucket", "create", "proves-a-majority")
    assert stop(west.start("mirror", *to, "--overwrite", "--timeout", "2s")) == 6

    mirror = west.start("mirror", *to, "--overwrite", "--timeout", "10s")
    east.eventually("get", "order")
    east.restart("n1")
    assert stop(mirror) == 0
    assert east.values() == {"order": ["paid"]}


def test_a_mirror_copies_again_what_a_withdrawn_rule_has_expired_only_in_the_target(cluster):
    east, west = cluster(1), cluster(1)
    s3 = east.s3()
    west.s3("--lifecycle-day", "1s")
    s3.create_bucket(Bucket="docs")
    s3.put_object(Bucket="docs", Key="plan", Body=b"kept")
    mirror = east.start("mirror", *west.as_target())
    west.eventually("get", "plan", "-b", "docs")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket="docs", LifecycleConfiguration={"Rules": [rule]})
    west.eventually("get", "plan", "-b", "docs", exits=1)
    s3.delete_bucket_lifecycle(Bucket="docs")
    assert stop(mirror) == 0
    assert west.kv("get", "plan", "-b", "docs") == b"kept"


def test_a_running_mirror_copies_no_key_under_an_acl_that_the_source_has_removed(cluster):
    east, west = cluster(1), cluster(1)
    ours, theirs = east.s3("--public-acls"), west.s3("--public-acls")
    ours.create_bucket(Bucket="site", ACL="public-read")
    ours.put_object(Bucket="site", Key="page")
    east.start("mirror", *west.as_target())
    west.eventually("get", "page", "-b", "site")
    ours.put_bucket_acl(Bucket="site", ACL="private")
    ours.put_object(Bucket="site", Key="salaries")
    west.eventually("get", "salaries", "-b", "site")
    assert [grant["Permission"] for grant in theirs.get_bucket_acl(Bucket="site")["Grants"]] == ["FULL_CONTROL"]


def test_deletes_that_follow_the_removal_of_an_acl_do_not_stop_the_mirror(cluster):
    east, west = cluster(1), cluster(1)
    s3 = east.s3("--public-acls")
    s3.create_bucket(Bucket="site", ACL="public-read")
    east.load("site", range(20))
    mirror = east.start("mirror", *west.as_target())
    west.eventually("get", *range(20), "-b", "site")
    s3.put_bucket_acl(Bucket="site", ACL="private")
    s3.delete_objects(Bucket="site", Delete={"Objects": [{"Key": str(n)} for n in range(1, 20)]})
    assert stop(mirror) == 0
    assert list(west.values("-b", "site")) == ["0"]


def test_only_lost_keys_are_named_if_the_target_alone_has_versioning(cluster):
    east, west = cluster(1), cluster(1)
    east.kv("bucket", "create", "docs", "--rule", "consensus")
    west.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    east.load("docs", ["intact", "changed", "missing"])
    east.kv("backup", "create", "repo")
    to = west.as_target()
    east.kv("mirror", *to, "--once")
    east.replace_disks(["n1"])
    east.eventually("status")
    east.kv("restore", "repo", "--prefix", "intact")
    east.kv("put", "changed", "other", "-b", "docs")
    said = east.run(KV, "mirror", *to, "--once", exits=7).stderr.decode()
    assert [key for key in ["intact", "changed", "missing"] if f"{key} of bucket" in said] == ["changed", "missing"]


def test_a_bucket_that_the_target_cannot_delete_holds_up_no_other(cluster):
    east, west = cluster(1), cluster(3)
    *to, _, _ = west.as_target()
    east.kv("bucket", "create", "cache", "--n", 1)
    east.kv("mirror", *to, "--once", "--timeout", "60s")
    os.kill(west.nodes["n3"]["pid"], signal.SIGKILL)
    for command in "bucket delete cache", "bucket create cache", "bucket create new", "put k v -b new":
        east.kv(*command.split())
    mirror = east.start("mirror", *to, "--timeout", "5s")
    west.eventually("get", "k", "-b", "new")
    assert stop(mirror) == 6


def test_new_replication_factors_are_no_loss(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.kv("mirror", *to, "--once")
    for command in "bucket create two --n 2", "bucket create five --n 5", "put k v":
        east.kv(*command.split())
    assert east.doc("mirror", *to, "--once")["written"] == 1


def test_the_gateways_own_bucket_is_neither_mirrored_nor_restored(cluster):
    east, west = cluster(1), cluster(1)
    east.s3()
    east.kv("mirror", *west.as_target(), "--once", "-b", "s3_state", exits=2)
    east.kv("backup", "create", "repository", "-b", "s3_state")
    west.kv("restore", east.dir / "repository", exits=2)


def test_a_source_with_only_delete_markers_counts_as_emptied(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "suspended")
    east.load("docs", [f"doc/{number}" for number in range(30)])
    east.kv(*mirror)
    east.kv("delete", "--prefix", "doc/1", "--yes", "-b", "docs")
    east.kv(*mirror)
    east.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    east.kv("put", "doc/1", "written again", "-b", "docs")
    assert b"19 of the 19 keys" in east.run(KV, *mirror, exits=5).stderr
    assert len(west.values("-b", "docs")) == 19
    east.kv(*mirror, "--overwrite")
    assert list(west.values("-b", "docs")) == ["doc/1"]


def purge(site, bucket, prefix):
    """Removes all versions and delete markers with a prefix."""
    s3 = site.s3()
    listed = s3.list_object_versions(Bucket=bucket, Prefix=prefix)
    for version in listed.get("Versions", []) + listed.get("DeleteMarkers", []):
        s3.delete_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"])


def test_the_guard_counts_empty_values_and_no_delete_markers(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once", "-b", "docs"
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "suspended")
    for prefix, count, value in ("doc/", 12, "v"), ("empty/", 20, ""), ("old/", 25, "v"):
        east.load("docs", [f"{prefix}{number}" for number in range(count)], value)
    east.kv("delete", "--prefix", "old/", "--yes", "-b", "docs")
    east.kv(*mirror)
    purge(east, "docs", "doc/")
    east.kv(*mirror)
    purge(east, "docs", "old/")
    east.kv("delete", "--prefix", "empty/", "--yes", "-b", "docs")
    assert b"20 of the 20 keys" in east.run(KV, *mirror, exits=5).stderr
    assert len(west.values("-b", "docs")) == 20


def test_locks_do_not_make_the_deletes_of_all_other_keys_a_minority(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.load("default", [f"doc/{number}" for number in range(10)])
    for number in range(11):
        east.kv("put", f"lock/{number}", "held", "--ttl", "5m")
    east.kv(*mirror)
    east.kv("delete", "--prefix", "doc/", "--yes")
    assert b"10 of the 10 keys" in east.run(KV, *mirror, exits=5).stderr


def test_an_expired_version_beneath_a_delete_marker_does_not_count_as_a_value(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    keys = [f"doc/{number}" for number in range(12)]
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    docs = east.connect().bucket("docs")
    expires_at = time.monotonic() + 15
    for key in keys:
        docs.put(key.encode(), b"draft", ttl=10)
    east.kv("bucket", "set", "docs", "--versioning", "suspended")
    for key in keys:
        docs.put(key.encode(), b"text")
    east.kv(*mirror)
    east.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    time.sleep(max(expires_at - time.monotonic(), 0))
    east.kv(*mirror, exits=5)
    assert len(west.values("-b", "docs")) == len(keys)


def test_a_few_keys_are_guarded_if_the_source_has_nothing_but_delete_markers(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "suspended")
    east.load("docs", ["doc/1", "doc/2"])
    east.kv(*mirror)
    east.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    east.kv("put", "lease", "held", "--ttl", "1m")
    east.s3().put_bucket_tagging(Bucket="docs", Tagging={"TagSet": [{"Key": "team", "Value": "web"}]})
    east.kv(*mirror, exits=5)


@pytest.mark.parametrize("returns", ["with a peer", "late", "alone"])
def test_a_stale_node_does_not_hide_that_a_bucket_was_emptied(cluster, returns):
    east, west = cluster(3), cluster(1)
    mirror = "mirror", *west.as_target()
    east.kv("bucket", "create", "docs", "--rule", "consensus")
    east.load("docs", [f"doc/{number}" for number in range(300)])
    east.kv(*mirror, "--once")
    east.kill(["n3"])
    east.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    if returns == "late":
        running = east.start(*mirror)["process"]
        # The first scan cannot end while the target is frozen.
        os.kill(west.nodes["n1"]["pid"], signal.SIGSTOP)
        east.restart("n3")
        os.kill(west.nodes["n1"]["pid"], signal.SIGCONT)
        assert running.wait(120) == 5
    elif returns == "alone":
        east.kill(["n1", "n2"])
        east.start_node("n3")
        # The mirror finds no obstacle, and then waits for a majority.
        majority = threading.Timer(8, east.start_node, ["n2"])
        majority.start()
        east.run("timeout", 120, KV, *mirror, exits=5)
        majority.join()
    else:
        east.kill(["n1", "n2"])
        for name in "n2", "n3":
            east.start_node(name)
        east.run("timeout", 120, KV, *mirror, exits=5)
    assert len(west.values("-b", "docs")) == 300


def test_a_refused_run_does_not_leave_a_new_bucket_under_the_old_acl(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once", "-b", "site"
    east.s3("--public-acls").create_bucket(Bucket="site", ACL="public-read")
    east.kv(*mirror)
    east.kv("bucket", "delete", "site", "--force", "--yes")
    east.kv("bucket", "create", "site", "--rule", "consensus")
    east.kv("put", "salaries", "secret", "-b", "site")
    for name, more in ("reads", ["--bucket=s3_state:read"]), ("narrow", []):
        (west.dir / name).write_bytes(west.kv("auth", "create", name, "--bucket=site:read,write,admin", *more))
        west.await_token(name)
    east.kv(*mirror, "--overwrite", "--to-token-file", west.dir / "reads", exits=5)
    east.kv(*mirror, "--to-token-file", west.dir / "narrow")
    assert west.kv("get", "salaries", "-b", "site") == b"secret"
    assert len(west.s3("--public-acls").get_bucket_acl(Bucket="site")["Grants"]) == 1


def test_a_url_does_not_become_the_directory_of_the_state(cluster):
    east, west = cluster(1), cluster(1)
    to = [word if word != "mirror-state" else "s3://states/east" for word in west.as_target()]
    east.kv("mirror", *to, "--once", exits=2)
    assert not (east.dir / "s3:").exists()


def test_a_mirror_warns_if_a_token_hides_the_s3_configurations(cluster):
    east, west = cluster(1), cluster(1)
    east.s3().create_bucket(Bucket="photos")
    (east.dir / "narrow.token").write_bytes(east.kv("auth", "create", "narrow", "--bucket", "photos:read"))
    east.await_token("narrow.token")
    mirror = KV, "mirror", *west.as_target(), "--once"
    assert b"source's access token does not cover s3_state" in east.run(*mirror, "--token-file", "narrow.token").stderr
    assert b"s3_state" not in east.run(*mirror).stderr


def test_nodes_that_are_declared_lost_between_two_looks_of_the_mirror_are_a_loss(cluster):
    east, west = cluster(5), cluster(1)
    east.kv("bucket", "create", "pairs", "--n", 2)
    east.load("pairs", range(200))
    to = west.as_target()
    east.kv("mirror", *to, "--once")
    mirror = east.start("mirror", *to)["process"]
    mirror.send_signal(signal.SIGSTOP)
    for name in "n4", "n5":
        os.kill(east.nodes[name]["pid"], signal.SIGKILL)
    east.eventually("cluster", "lost", "n4", "n5", "--yes")
    mirror.send_signal(signal.SIGCONT)
    # Some of these keys have too few owners left to be read.
    for number in range(12):
        east.kv("put", f"probe-{number}", "v", "-w", 1, exits=None)
    until(lambda: "keeps its state of probe" in (east.dir / "log").read_text())
    east.kv("cluster", "leave", "n4", "n5", "--yes", "--wait")
    mirror.kill()
    mirror.wait()
    east.kv("mirror", *to, "--once", exits=7)
    assert len(west.kv("ls", "-b", "pairs").split()) == 200


def test_a_single_run_copies_old_delete_markers_whose_keys_change_during_its_scan(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once", "-b", "docs"
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    source, target = east.s3(), west.s3()
    keys = [{"Key": f"doc/{number}"} for number in range(100)]

    def add_markers():
        deleted = source.delete_objects(Bucket="docs", Delete={"Objects": keys})["Deleted"]
        return [{"Key": it["Key"], "VersionId": it["DeleteMarkerVersionId"]} for it in deleted]

    def newest_markers(s3):
        markers = s3.list_object_versions(Bucket="docs")["DeleteMarkers"]
        return {it["Key"]: it["LastModified"] for it in markers if it["IsLatest"]}

    old_markers = [add_markers() for _ in range(8)]
    east.kv(*mirror)
    # A listing has whole seconds.
    time.sleep(1)
    add_markers()
    run = east.spawn(KV, *mirror)
    for markers in old_markers:
        source.delete_objects(Bucket="docs", Delete={"Objects": markers})
    assert run.wait(120) == 0
    assert newest_markers(target) == newest_markers(source)


def test_the_first_run_after_an_upgrade_keeps_the_keys_that_the_source_lacks(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.load("default", ["gone", "live", "same", "stays", "changed"])
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    revisions = [east.kv("put", "plan", value, "-b", "docs").decode().strip() for value in ("old", "new")]
    draft = east.kv("put", "draft", "new", "-b", "docs").decode().strip()
    east.kv("mirror", *to, "--once")
    east.kv("versions", "delete", "plan", "-b", "docs", "--revision", revisions[1])
    east.kv("versions", "delete", "draft", "-b", "docs", "--revision", draft)
    forget_disks(east)
    east.kv("delete", "gone")
    east.kv("put", "changed", "new")
    for _ in range(2):
        assert b"the target keeps gone of bucket default" in east.run(KV, "mirror", *to, "--once", exits=7).stderr
        west.kv("get", "gone")
    assert west.kv("get", "changed") == west.kv("get", "plan", "-b", "docs") == b"new"

    mirror = east.start("mirror", *to, "--admin", "127.0.0.1:0")
    until(lambda: metrics(mirror["admin"])["kvorum_mirror_scans_total"] >= 2)
    # The nodes report these keys, although their values do not change.
    for key in "plan", "draft":
        east.kv("put", key, "refused", "-b", "docs", "--if-revision", 999, exits=4)
    east.kv("delete", "live")
    until(lambda: b"live" not in west.kv("ls"))
    assert stop(mirror) == 6
    assert stop(east.start("mirror", *to, "--overwrite")) == 6
    west.kv("get", "gone")
    assert west.kv("get", "plan", "-b", "docs") == west.kv("get", "draft", "-b", "docs") == b"new"

    east.kv("mirror", *to, "--once", "--overwrite")
    assert west.export() == east.export()
    east.kv("delete", "same")
    assert east.doc("mirror", *to, "--once")["deleted"] == 1


def test_a_key_that_is_kept_after_an_upgrade_stays_kept_until_it_is_restored(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.load("default", ["cart", "note", "first", "second", "third"])
    east.kv(*mirror)
    west.kv("backup", "create", "repo")
    forget_disks(east)
    east.kv("delete", "cart", "note")
    east.kv(*mirror, exits=7)
    east.kv("put", "cart", "after the loss")
    east.kv(*mirror, exits=7)
    assert west.kv("get", "cart") == b"v"

    east.kv("restore", west.dir / "repo", "--prefix", "cart", "--existing", "replace")
    east.kv(*mirror, exits=7)
    east.kv("put", "cart", "after the restore")
    east.kv(*mirror, exits=7)
    assert west.kv("get", "cart") == b"after the restore"
    assert west.kv("get", "note") == b"v"


def test_a_key_that_is_kept_with_its_bucket_stays_kept_when_the_settings_are_corrected(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "shop", "--ttl", "300d")
    east.load("shop", ["cart", "first", "second"])
    east.kv(*mirror)
    forget_disks(east)
    east.kv("delete", "cart", "-b", "shop")
    east.kv("bucket", "set", "shop", "--ttl", "1d")
    east.kv(*mirror, exits=7)
    east.kv("bucket", "set", "shop", "--ttl", "300d")
    east.kv("put", "cart", "after the loss", "-b", "shop")
    east.kv(*mirror, exits=7)
    assert west.kv("get", "cart", "-b", "shop") == b"v"


def test_a_scan_does_not_overlook_a_kept_key_whose_change_is_queued(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.load("default", ["report", *range(3_000)])
    east.kv(*mirror)
    forget_disks(east)
    east.kv("delete", "report")
    east.kv(*mirror, exits=7)
    # The scan first copies these changes. Meanwhile the key waits behind the other large values.
    east.load("default", ["report", *range(3_000)], "changed")
    west.impair_only_node(sync_ms=100)
    value, bucket = os.urandom(MIB + 1), east.connect().bucket()
    running = east.spawn(KV, *mirror)
    with paused(running, lambda: west.kv("get", 0) == b"changed"):
        for key in [*(b"large-%d" % number for number in range(24)), b"report"]:
            bucket.put(key, value)
    assert running.wait(120) == 7
    assert west.kv("get", "report") == b"v"


def test_a_new_write_does_not_replace_a_key_whose_delete_was_refused_after_an_upgrade(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.load("default", ["stays", *range(20)])
    east.kv(*mirror)
    forget_disks(east)
    east.kv("delete", *range(20))
    east.kv(*mirror, exits=5)
    east.kv("put", 0, "after the loss")
    east.kv(*mirror, exits=5)
    assert west.kv("get", 0) == b"v"


def test_a_new_write_does_not_replace_a_key_of_a_bucket_that_was_missing_after_an_upgrade(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "shop")
    east.kv("put", "cart", "milk", "-b", "shop")
    east.kv(*mirror)
    forget_disks(east)
    east.kv("bucket", "delete", "shop", "--force", "--yes")
    east.kv(*mirror, exits=7)
    # After the loss of a catalog, a new bucket can have the generation of the old one.
    (east.dir / "mirror-state/shop.generation").unlink()
    east.kv("bucket", "create", "shop")
    east.kv("put", "cart", "tea", "-b", "shop")
    for _ in range(2):
        east.kv(*mirror, exits=7)
        assert west.kv("get", "cart", "-b", "shop") == b"milk"
    east.kv(*mirror, "--overwrite")
    east.kv("put", "cart", "bread", "-b", "shop")
    east.kv(*mirror)
    assert west.kv("get", "cart", "-b", "shop") == b"bread"


def test_the_first_run_after_an_upgrade_keeps_settings_that_differ(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.kv("bucket", "create", "logs", "--ttl", "300d")
    east.kv("bucket", "create", "empty")
    east.kv("put", "today", "x", "-b", "logs")
    east.kv("mirror", *to, "--once")
    east.kv("bucket", "delete", "empty")
    forget_disks(east)
    east.kv("bucket", "set", "logs", "--ttl", "1d")
    for _ in range(2):
        assert b"keeps bucket logs" in east.run(KV, "mirror", *to, "--once", exits=7).stderr
    east.kv("mirror", *to, "--once", "--overwrite")
    east.kv("bucket", "set", "logs", "--ttl", "2d")
    east.kv("bucket", "create", "empty", "--ttl", "2d")
    east.kv("mirror", *to, "--once")


def forget_disks(site):
    """Makes a mirror's state like that of release 2c35ca4."""
    for file in (site.dir / "mirror-state").glob("*disks"):
        file.unlink()


def test_the_first_run_after_an_upgrade_keeps_writes_that_the_source_may_have_lost(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("put", "imported", "restored")
    east.kv("export", "restored")
    east.kv("put", "imported", "bad")
    east.kv("export", "bad")
    east.kv("import", "restored", "--existing", "replace")
    east.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    revisions = [east.kv("put", "plan", value, "-b", "docs").decode().strip() for value in ("1", "2")]
    east.kv("bucket", "create", "hits", "--rule", "counter")
    east.kv("counter", "add", "page", 1, "-b", "hits")
    east.kv("put", "changed", "old")
    east.kv(*mirror)
    forget_disks(east)
    # A loss has these effects: an import is undone, and a version is missing beneath a newer one.
    east.kv("import", "bad", "--existing", "replace")
    east.kv("versions", "delete", "plan", "-b", "docs", "--revision", revisions[1])
    east.kv("put", "plan", "3", "-b", "docs")
    east.kv("counter", "add", "page", 1, "-b", "hits")
    east.kv("put", "changed", "new")
    for _ in range(2):
        lost = json.loads(east.run(KV, *mirror, "--json", exits=7).stderr.splitlines()[-1])["error"]["lost"]
        assert sorted(lost) == ["imported of bucket default", "plan of bucket docs"]
    assert west.values("-b", "default") == {"changed": ["new"], "imported": ["restored"]}
    assert west.history("plan", "docs") == [b"1", b"2"]
    east.kv(*mirror, "--overwrite")
    assert west.export() == east.export()


def test_the_first_run_after_an_upgrade_names_a_bucket_that_the_source_lacks(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    for name in "lost", "removed", "later":
        east.kv("bucket", "create", name)
        east.kv("put", "key", "x", "-b", name)
    east.kv(*mirror)
    forget_disks(east)
    for site, name in (east, "lost"), (east, "removed"), (west, "removed"):
        site.kv("bucket", "delete", name, "--force", "--yes")
    for _ in range(2):
        said = east.run(KV, *mirror, exits=7).stderr
        assert b"keeps bucket lost" in said
        assert b"keeps bucket removed" not in said
    east.kv(*mirror, "--overwrite")
    east.kv("bucket", "delete", "later", "--force", "--yes")
    for _ in range(2):
        east.kv(*mirror)
    assert west.kv("get", "key", "-b", "lost") == b"x"


def test_a_write_during_the_last_scan_before_an_upgrade_is_no_loss(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("put", "key", "old")
    east.kv(*mirror)
    forget_disks(east)
    east.kv("put", "key", "new")
    # A long scan would have ended only now.
    (east.dir / "mirror-state/default.pairs").touch()
    east.kv(*mirror)
    assert west.kv("get", "key") == b"new"


def test_the_targets_own_history_is_no_loss_during_an_upgrade(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "docs", "--rule", "consensus")
    west.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    west.kv("put", "plan", "old", "-b", "docs")
    east.kv("put", "plan", "new", "-b", "docs")
    east.kv(*mirror, "--overwrite")
    for file in (east.dir / "mirror-state").glob("docs.*disks"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"is_partial": True}))
    east.kv(*mirror)


def test_settings_whose_disks_are_unknown_are_not_copied(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("bucket", "create", "logs", "--ttl", "300d")
    east.kv("put", "today", "x", "-b", "logs")
    east.kv(*mirror)
    # The advice for a damaged file is to delete it.
    (east.dir / "mirror-state/logs.catalog-disks").unlink()
    east.kv("bucket", "set", "logs", "--ttl", "1h")
    for _ in range(2):
        assert b"keeps bucket logs" in east.run(KV, *mirror, exits=7).stderr
    east.kv(*mirror, "--overwrite")
    east.kv("bucket", "set", "logs", "--ttl", "2h")
    east.kv(*mirror)


def test_a_run_that_cannot_read_an_acl_does_not_accept_its_loss(cluster):
    east, west = cluster(1), cluster(1)
    mirror, s3 = ("mirror", *west.as_target(), "--once"), east.s3("--public-acls")
    s3.create_bucket(Bucket="site")
    s3.put_object(Bucket="site", Key="page", Body=b"x")
    (east.dir / "narrow").write_bytes(east.kv("auth", "create", "narrow", "--bucket", "site:read"))
    east.await_token("narrow")
    east.kv(*mirror)
    # The source appears to have a new disk, and an older ACL.
    file = east.dir / "mirror-state/site.catalog-disks"
    file.write_text(
        json.dumps({name: 1 if len(name) == 32 else it for name, it in json.loads(file.read_text()).items()})
    )
    s3.put_bucket_acl(Bucket="site", ACL="public-read")
    east.kv(*mirror, "--token-file", "narrow")
    east.kv(*mirror, exits=7)
    assert len(west.s3("--public-acls").get_bucket_acl(Bucket="site")["Grants"]) == 1
    east.kv(*mirror, "--overwrite")
    s3.put_bucket_acl(Bucket="site", ACL="private")
    east.kv(*mirror)


def test_a_mirror_that_ran_during_an_upgrade_keeps_settings_that_differ(cluster):
    east, west = cluster(1), cluster(1)
    mirror = "mirror", *west.as_target(), "--once"
    east.kv("put", "today", "x")
    east.kv(*mirror)
    file = east.dir / "mirror-state/default.catalog-disks"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"is_partial": True}))
    east.kv("bucket", "set", "default", "--ttl", "1h")
    east.kv(*mirror, exits=7)
    east.kv(*mirror, "--overwrite")
    east.kv("bucket", "set", "default", "--ttl", "2h")
    east.kv(*mirror)


def test_a_mirror_that_ran_during_an_upgrade_keeps_the_keys_that_the_source_lacks(cluster):
    east, west = cluster(1), cluster(1)
    to = west.as_target()
    east.load("default", ["a", "b", "c"])
    east.kv("mirror", *to, "--once")
    file = east.dir / "mirror-state/default.disks"
    complete = json.loads(file.read_text())
    assert "is_partial" not in complete
    # The mirror saves this while a node of an earlier release reports no disk.
    file.write_text(json.dumps(complete | {"is_partial": True}))
    east.kv("backup", "create", "repo")
    east.kv("delete", "a")
    east.kv("mirror", *to, "--once", exits=7)
    east.kv("restore", "repo", "--existing", "keep")
    east.kv("mirror", *to, "--once")
    assert json.loads(file.read_text()) == complete
