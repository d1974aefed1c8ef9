"""Imports, mirrors and gateways beside a node that is down, stale or cut off, and that clients still reach."""

import json
import subprocess
import time

import pytest
from harness import KV, client, code, metrics, until

import kvorum

# Nodes talk to each other over UDP, and to these clients over TCP.
DROP_DATAGRAMS = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>
ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
  ssize_t (*real)(int, const struct msghdr *, int) = dlsym(RTLD_NEXT, "sendmsg");
  int is_dropped = message->msg_name && access(getenv("CUT_FILE"), F_OK) == 0;
  return is_dropped ? (ssize_t)message->msg_iov[0].iov_len : real(fd, message, flags);
}
"""

KEYS = [f"k{number}" for number in range(300)]


def start_with_cut_file(site):
    """Starts n3 so that it cannot send to its peers while the file ``cut`` exists. Returns its process."""
    library = site.dir / "cut.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"], input=DROP_DATAGRAMS.encode(), check=True)
    node = site.start_by_hand("n3", LD_PRELOAD=str(library), CUT_FILE=str(site.dir / "cut"))
    site.callback(node.kill)
    return node


def start_cut_off(site):
    (site.dir / "cut").touch()
    node = start_with_cut_file(site)
    until(lambda: b"believed down by n1, n2" in site.run(KV, "status", exits=None).stdout)
    return node


def table(value):
    return ("key,value\n" + "".join(f"{key},{value}\n" for key in KEYS)).encode()


def test_a_failure_names_the_node_that_reaches_no_other(cluster):
    site = cluster(3)
    site.kill(["n1", "n2"])
    said = site.run(KV, "get", "key", "--timeout", "3s", exits=3).stderr
    assert b"the view of n3" in said


def test_an_import_that_keeps_does_not_take_an_unreachable_key_for_absent(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "prices", "--n", 1)
    site.kv("import", "-b", "prices", stdin=table("precious"))
    site.kill(["n3"])
    words = "import", "-b", "prices", "--existing", "keep", "--timeout", "1s"
    assert site.run(KV, *words, stdin=table("seed"), exits=None).returncode != 0
    site.restart("n3")
    site.kv("hints", "drain")
    assert site.values("-b", "prices") == {key: ["precious"] for key in KEYS}


def test_an_import_writes_a_deleted_key_that_a_stale_node_still_has(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "shop", "--r", 1)
    site.kv("import", "-b", "shop", stdin=table("v"))
    site.kill(["n3"])
    site.eventually("delete", "--prefix", "k", "-b", "shop", "--yes")
    start_cut_off(site)
    # The client learns from this endpoint that the other nodes are down, and so asks n3 first.
    words = "import", "-b", "shop", "--endpoint", site.ready["endpoints"][2]
    until(lambda: site.run(KV, *words, stdin=table("v"), exits=None).returncode == 0)
    assert site.values("-b", "shop") == {key: ["v"] for key in KEYS}


def test_a_mirror_waits_for_a_cut_off_node_that_cannot_check_its_token(cluster):
    source, target = cluster(3), cluster(1)
    source.kill(["n3"])
    (source.dir / "new.token").write_bytes(source.kv("auth", "create", "new", "--bucket", "*:read"))
    words = "mirror", *target.as_target()[:4], "--token-file", "new.token", "--once", "--timeout", "2s"
    assert b"a node of the source does not answer" in source.run(KV, *words).stderr
    start_cut_off(source)
    assert b"node n3 of the source runs, but refuses" in source.run(KV, *words, exits=6).stderr


def test_a_mirror_notices_a_partition_before_the_nodes_do(cluster):
    source, target = cluster(3), cluster(1)
    words = "mirror", *target.as_target()[:4], "--once", "--timeout", "1s"
    source.kill(["n3"])
    start_with_cut_file(source)
    source.eventually("status")
    source.eventually(*words)
    (source.dir / "cut").touch()
    assert b"n3" in source.run(KV, *words, exits=6).stderr


def test_a_mirror_scans_again_once_a_node_of_the_target_is_back(cluster):
    source, target = cluster(1), cluster(3)
    source.kv("put", "cart", "new")
    mirror = source.start("mirror", *target.as_target(), "--admin", "127.0.0.1:0")
    until(lambda: metrics(mirror["admin"])["kvorum_mirror_scans_total"] == 1)
    target.kill(["n3"])
    # This stands for the first attempt of an earlier write, which only n3 has stored.
    target.eventually("put", "cart", "old", "--sibling")
    # The mirror looks at the target every ten seconds.
    time.sleep(15)
    target.restart("n3")
    until(lambda: target.values() == {"cart": ["new"]}, 120)


def test_a_node_with_a_wrong_clock_that_starts_first_expires_no_object(cluster):
    site = cluster(3)
    s3 = site.s3()
    s3.create_bucket(Bucket="logs")
    s3.put_object(Bucket="logs", Key="key")
    rule = {"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 100_000}}
    s3.put_bucket_lifecycle_configuration(Bucket="logs", LifecycleConfiguration={"Rules": [rule]})
    site.kill(["n1", "n2", "n3"])
    first = site.start_by_hand("n3")
    print(json.dumps({"sync_us": 0, "is_full": False, "clock_ms": 30 * 86_400_000}), file=first.stdin, flush=True)
    until(lambda: b"n3" in site.run(KV, "status", exits=None).stdout)
    gateway = site.gateway("--lifecycle-day", "1s")
    site.start_node("n1")
    site.restart("n2")
    s3 = client(gateway["endpoint"], site.key)
    # That is time for several sweeps.
    time.sleep(5)
    s3.put_object(Bucket="logs", Key="later")
    assert s3.list_objects_v2(Bucket="logs")["KeyCount"] == 2


def test_a_replace_writes_each_value_once_to_an_owner_that_is_cut_off(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "prices", "--n", 1)
    site.kv("import", "-b", "prices", stdin=table("old"))
    site.kill(["n3"])
    node = start_cut_off(site)
    site.kv("import", "-b", "prices", "--existing", "replace", stdin=table("new"))
    node.terminate()
    node.wait()
    site.restart("n3")
    site.kv("hints", "drain")
    assert site.values("-b", "prices") == {key: ["new"] for key in KEYS}


def test_a_watch_ends_although_a_cut_off_node_still_has_its_bucket(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "flags")
    site.kv("put", "dark", "on", "-b", "flags")
    site.kill(["n3"])
    start_with_cut_file(site)
    site.eventually("status")
    command = site.spawn(KV, "watch", "-b", "flags", stdout=subprocess.PIPE)
    command.stdout.readline()
    watch = site.connect().bucket("flags").watch()
    next(watch)
    (site.dir / "cut").touch()
    site.eventually("bucket", "delete", "flags", "--force", "--yes")
    assert command.wait(60) == 1
    with pytest.raises(kvorum.errors.NoSuchBucket):
        list(watch)


def test_a_mirror_repairs_a_target_whose_stale_node_brings_back_a_bucket_and_an_acl(cluster):
    source, target = cluster(1), cluster(3)
    ours, theirs = source.s3("--public-acls"), target.s3("--public-acls")
    ours.create_bucket(Bucket="site", ACL="public-read")
    source.kv("bucket", "create", "again")
    source.kv("put", "key", "old", "-b", "again")
    mirror = source.start("mirror", *target.as_target())["process"]

    def has(bucket, value):
        return target.run(KV, "get", "key", "-b", bucket, "--strict", exits=None).stdout == value

    def is_public():
        return code(theirs.get_bucket_acl, Bucket="site") or len(theirs.get_bucket_acl(Bucket="site")["Grants"]) > 1

    until(lambda: has("again", b"old") and is_public() is True)
    target.eventually("repair", "node", "n3")
    target.kill(["n3"])
    ours.put_bucket_acl(Bucket="site", ACL="private")
    source.kv("put", "key", "private", "-b", "site")
    source.kv("bucket", "delete", "again", "--force", "--yes")
    source.kv("bucket", "create", "again")
    source.kv("put", "key", "new", "-b", "again")
    until(lambda: has("again", b"new") and has("site", b"private"))

    target.kill(["n1", "n2"])
    for name in "n1", "n2":
        target.wipe(name, metadata=True)
    for name in "n3", "n1", "n2":
        target.start_by_hand(name)
    until(lambda: has("site", b"private"), 120)
    assert is_public() is not True
    until(lambda: has("again", b"new"), 120)
    assert mirror.poll() is None


def test_a_watch_does_not_take_a_node_that_is_down_for_an_old_one(cluster):
    site = cluster(3)
    site.kill(["n1", "n2", "n3"])
    for name in "n1", "n2":
        site.wipe(name, metadata=True)
        site.callback(site.start_by_hand(name).kill)
    until(lambda: b"n3" in site.run(KV, "status", exits=None).stdout)
    site.kv("watch", "--once", "--timeout", "2s", exits=3)
