"""Exports and imports that fail, overlap or replace something."""

import fcntl
import gzip
import json
import os
import shutil
import signal
import struct
import subprocess
import time
from pathlib import Path

import pytest
from harness import KV, MIB, until

import kvorum


def test_an_export_removes_the_file_of_a_killed_one_but_not_of_a_running_one(cluster):
    site = cluster(1)
    (site.dir / ".all.export-killed").write_text("half")
    with (site.dir / ".all.export-active").open("w") as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        site.kv("export", "all")
    assert [file.name for file in site.dir.glob(".all*")] == [".all.export-active"]


def test_a_cut_pipe_removes_no_sibling(cluster):
    site = cluster(1)
    for value in "a", "b":
        site.kv("put", "twins", value, "--sibling")
    cut = b"".join(site.kv("export").splitlines(keepends=True)[:2])
    assert site.run(KV, "import", "--existing", "replace", stdin=cut, exits=None).returncode != 0
    assert site.values() == {"twins": ["a", "b"]}


def test_an_import_from_a_damaged_compressed_pipe_says_how_to_correct_its_keys(cluster):
    site = cluster(1)
    intact = gzip.compress(b"key,value\nbalance,1000\nother,1\n", compresslevel=0)
    failed = site.run(KV, "import", stdin=intact.replace(b"1000", b"9000"), exits=6)
    assert b"--existing replace" in failed.stderr
    site.kv("import", "--existing", "replace", stdin=intact)
    assert site.values() == {"balance": ["1000"], "other": ["1"]}


def test_a_signal_does_not_interrupt_an_export_that_overwrites_its_file(cluster):
    site = cluster(1)
    site.kv("put", "film", stdin=os.urandom(20 * MIB))
    file = site.dir / "all.jsonl"
    file.write_bytes(b"old")
    # A rename would lose the link.
    os.link(file, site.dir / "link")
    with subprocess.Popen([KV, "export", file], env=site.environment) as export:
        while export.poll() is None and file.stat().st_size == len(b"old"):
            time.sleep(0.001)
        export.terminate()
    site.kv("import", file, "--existing", "keep")


@pytest.mark.skipif(not shutil.which("strace"), reason="strace injects the error")
def test_an_export_that_fails_while_it_overwrites_its_file_keeps_the_new_one(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    (site.dir / "all.jsonl").write_bytes(b"old")
    os.link(site.dir / "all.jsonl", site.dir / "link")
    failing = "strace -f -o /dev/null -e trace=copy_file_range -e inject=copy_file_range:error=EIO:when=2"
    said = site.run(*failing.split(), KV, "export", "all.jsonl", exits=6).stderr.decode()
    [whole] = site.dir.glob(".all.jsonl.export-*")
    assert whole.name in said
    site.kv("import", whole)


def test_an_export_keeps_a_linked_file_if_the_disk_has_no_room_for_its_replacement(cluster):
    site = cluster(1)
    unshare = "unshare", "--user", "--map-root-user", "--mount"
    (site.dir / "disk").mkdir()
    if site.run(*unshare, "mount", "-t", "tmpfs", "tmpfs", "disk", exits=None).returncode != 0:
        pytest.skip("this user may not mount a file system")
    site.kv("put", "old", stdin=os.urandom(100_000))
    site.kv("export", "before")
    site.kv("put", "new", stdin=os.urandom(450_000))
    script = """ mount -t tmpfs -o size=1m tmpfs disk && cp before disk/export && ln disk/export disk/yesterday &&
        { "$0" export disk/export; test $? = 3; } && cmp before disk/export """
    assert b"No space left" in site.run(*unshare, "sh", "-c", script, KV).stderr


def test_an_export_keeps_the_acl_of_the_file_that_it_replaces(cluster):
    site, name = cluster(1), "system.posix_acl_access"
    # Each entry is a kind, its rights and a user. The owner may write, user 1000 may read, and the group may do nothing.
    entries = [(0x01, 6, -1), (0x02, 4, 1000), (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    (file := site.dir / "all.jsonl").touch()
    try:
        os.setxattr(file, name, acl)
    except OSError:
        pytest.skip("this file system has no ACLs")
    site.kv("export", file)
    assert os.getxattr(file, name) == acl


@pytest.mark.parametrize(
    ("value", "new_keys"), [("only copy", []), ("only copy" * 1_000, ["health"])], ids=["none", "few"]
)
def test_an_export_of_hardly_any_keys_keeps_the_older_file(cluster, value, new_keys):
    site = cluster(1)
    site.kv("put", "key", value)
    site.kv("export", "all.jsonl")
    site.kv("delete", "key")
    for key in new_keys:
        site.kv("put", key, "ok")
    for _ in range(2):
        site.kv("export", "all.jsonl")
    [older] = site.dir.glob("all.jsonl.*")
    assert "only copy" in older.read_text()


def test_an_export_does_not_read_a_later_bucket_of_the_same_name(cluster):
    site = cluster(1)
    site.kv("put", "film", stdin=os.urandom(30 * MIB))
    site.kv("bucket", "create", "zebras", "--rule", "consensus")
    # The full pipe holds the export in its first bucket.
    export = site.spawn(KV, "export", stdout=subprocess.PIPE)
    export.stdout.readline()
    site.kv("bucket", "delete", "zebras")
    site.kv("bucket", "create", "zebras", "--rule", "counter")
    site.kv("counter", "add", "seen", 1, "-b", "zebras")
    assert b'"key":"seen"' not in export.stdout.read()
    assert export.wait() != 0


def test_an_import_checks_the_settings_of_all_buckets_before_it_creates_one(cluster):
    site = cluster(1)
    buckets = [{"name": "first", "rule": "siblings"}, {"name": "second", "rule": "siblings", "versioning": "enabled"}]
    head = json.dumps({"format": "kvorum-export", "version": 2, "buckets": buckets})
    assert b"bucket second" in site.run(KV, "import", stdin=f"{head}\n".encode(), exits=2).stderr
    assert b"first" not in site.kv("bucket", "ls")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_interrupted_export_leaves_no_file(cluster, number):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    # The export waits for the keys of this node.
    site.kill(["n3"])
    export = site.spawn("env", "--default-signal", KV, "export", "monday", "-b", "single", "--timeout", "60s")
    until(lambda: list(site.dir.glob(".monday*")))
    time.sleep(1)
    export.send_signal(number)
    assert export.wait() == -number
    assert list(site.dir.glob("*monday*")) == []


@pytest.mark.parametrize("rule", ["lossy-lww", "counter"])
def test_a_killed_replace_leaves_no_key_absent(cluster, rule):
    site = cluster(1)
    site.kv("bucket", "create", "merged", "--rule", rule)
    bucket, keys = site.connect().bucket("merged"), [b"key%d" % number for number in range(300)]

    def change_all(value):
        for key in keys:
            if rule == "counter":
                bucket.update(key, kvorum.Increment(1))
            else:
                bucket.put(key, value)

    change_all(b"old")
    site.kv("export", "old.jsonl", "-b", "merged")
    old = site.export("-b", "merged")
    change_all(b"new")
    first = site.export("-b", "merged", "--prefix", "key0")
    site.impair_only_node(sync_ms=200)
    running = site.spawn(KV, "import", "old.jsonl", "--existing", "replace")
    until(lambda: site.export("-b", "merged", "--prefix", "key0") != first)
    running.kill()
    assert len(site.export("-b", "merged")) == len(old)
    site.kv("import", "old.jsonl", "--existing", "replace")
    assert site.export("-b", "merged") == old


def test_simultaneous_small_exports_keep_the_older_one(cluster):
    site = cluster(1)
    site.load("default", range(100, 400))
    site.kv("export", "whole")
    whole = (site.dir / "whole").read_bytes()
    for turn in range(20):
        (site.dir / f"{turn}.jsonl").write_bytes(whole)
        exports = [site.spawn(KV, "export", f"{turn}.jsonl", "--prefix", 100) for _ in range(4)]
        assert [export.wait() for export in exports] == [0] * 4
        assert whole in [file.read_bytes() for file in site.dir.glob(f"{turn}.jsonl.older-*")]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_an_export_that_keeps_the_older_file_keeps_its_owner(cluster):
    site = cluster(1)
    site.load("default", range(100, 400))
    site.kv("export", "all")
    file = site.dir / "all"
    whole = file.read_bytes()
    os.chown(file, 5001, 5000)
    file.chmod(0o660)
    site.run("setpriv", "--groups", 5000, "--bounding-set", "-chown", KV, "export", "all", "--prefix", 100)
    assert (file.stat().st_uid, file.stat().st_gid, file.stat().st_mode & 0o777) == (5001, 5000, 0o660)
    older = site.dir / "all.older-1"
    assert (older.stat().st_gid, older.stat().st_mode & 0o777) == (5000, 0o660)
    assert older.read_bytes() == whole != file.read_bytes()


def test_an_export_goes_to_the_pipe_of_another_process(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as pipe, os.fdopen(writer, "wb"):
        site.kv("export", Path("/proc", str(os.getpid()), "fd", str(writer)))
        assert b"greeting" in pipe.read1()


def test_an_export_in_place_waits_for_another_writer(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    file = site.dir / "all"
    file.write_bytes(b"old")
    os.link(file, site.dir / "link")
    with file.open("ab") as other:
        fcntl.lockf(other, fcntl.LOCK_EX)
        export = site.spawn(KV, "export", "all")
        until(lambda: f"-> POSIX ADVISORY WRITE {export.pid} " in " ".join(Path("/proc/locks").read_text().split()))
        assert file.stat().st_size == 3
    assert export.wait() == 0
    assert b"greeting" in (site.dir / "link").read_bytes()


def test_an_empty_export_keeps_a_shorter_file_with_keys(cluster):
    site = cluster(1)
    site.kv("put", "k", "v")
    site.kv("export", "all")
    older = (site.dir / "all").read_bytes()
    site.kv("delete", "k")
    for number in range(5):
        site.kv("bucket", "create", f"a-bucket-with-a-long-name-{number}")
    for _ in range(2):
        site.kv("export", "all")
    assert (site.dir / "all").stat().st_size > len(older)
    assert [file.read_bytes() for file in site.dir.glob("all.older-*")] == [older]
