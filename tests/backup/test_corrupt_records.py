"""Copies of keys whose records are corrupt."""

import json
import os
import signal

import pytest
from harness import KV, until


@pytest.mark.parametrize("command", ["restore", "import", "mirror"])
def test_a_corrupt_record_is_replaced(cluster, command):
    site = cluster(1)
    site.kv("put", "first", "PRECIOUS")
    site.load("default", range(1000, 1100))
    site.kv("backup", "create", "repo", "--prefix", "f")
    site.kv("export", "old.jsonl")
    site.corrupt_records(b"PRECIOUS")
    site.eventually("get", "first", exits=7)
    if command == "restore":
        site.kv("restore", "repo", "--existing", "replace")
    elif command == "import":
        assert b"--existing replace" in site.run(KV, "import", "old.jsonl", exits=7).stderr
        site.kv("import", "old.jsonl", "--existing", "replace", "--bucket", "default", "--prefix", "first")
    else:
        source = cluster(1)
        source.kv("put", "first", "PRECIOUS")
        source.kv("mirror", *site.as_target(), "--once", "--overwrite")
    assert site.kv("get", "first") == b"PRECIOUS"


def test_a_put_through_s3_replaces_a_corrupt_record(cluster):
    site = cluster(1)
    site.kv("put", "first", "PRECIOUS")
    site.load("default", range(1000, 1100))
    site.corrupt_records(b"PRECIOUS")
    site.eventually("get", "first", exits=7)
    s3 = site.s3()
    s3.put_object(Bucket="default", Key="first", Body=b"again")
    assert site.kv("get", "first") == b"again"
    assert s3.list_objects_v2(Bucket="default")["KeyCount"] == 101


def test_a_layout_change_does_not_turn_a_corrupt_key_into_a_delete(cluster):
    site = cluster(4)
    site.kv("put", "first", "PRECIOUS", "-w", 3)
    site.load("default", range(1000, 1100))
    site.kv("backup", "create", "repo")
    site.corrupt_records(b"PRECIOUS")
    site.eventually("get", "first", exits=7)
    corrupt = json.loads(site.kv("repair", "ls", "--json", exits=None))["corrupt_records"]
    site.eventually("cluster", "leave", corrupt["keys"][0]["nodes"][0], "--yes")
    until(lambda: b"has corrupt records" in site.kv("cluster", "status"))
    site.eventually("backup", "create", "repo", "--full", exits=7)
    site.kv("restore", "repo", "--backup", 1, "--existing", "replace", "--prefix", "first")
    site.kv("cluster", "status", "--wait")
    assert site.kv("get", "first") == b"PRECIOUS"


def test_prune_keeps_a_corrupt_key_whose_disks_were_replaced_between_backups(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "jobs", "--rule", "consensus")
    site.kv("put", "first", "PRECIOUS", "-b", "jobs")
    site.load("jobs", range(1000, 1010))
    site.kv("backup", "create", "repo")
    site.corrupt_records(b"PRECIOUS")
    for name, exits in ("n1", 7), ("n2", 0):
        site.replace_disks([name])
        until(lambda: all(site.is_ready(node) for node in site.nodes))
        site.eventually("backup", "create", "repo", "--full", exits=exits)
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=None)
    site.eventually("restore", "repo", "--backup", 1, "--existing", "replace", "--bucket", "jobs")
    assert site.kv("get", "first", "-b", "jobs") == b"PRECIOUS"


def test_prune_keeps_a_value_whose_corrupt_copies_were_repaired_from_an_older_one(cluster):
    site = cluster(3)
    site.kv("put", "first", "older", "-w", 3)
    os.kill(site.nodes["n3"]["pid"], signal.SIGKILL)
    until(lambda: site.has_ended("n3"))
    site.eventually("put", "first", "PRECIOUS")
    site.kv("backup", "create", "repo")
    site.corrupt_records(b"PRECIOUS")
    until(lambda: site.kv("get", "first", "--strict", exits=None) == b"older")
    site.eventually("status")
    assert b"--accept-loss" in site.run(KV, "backup", "create", "repo", "--full").stderr
    for command in "backup ls repo", "backup verify repo", "restore repo --existing keep":
        assert b"lost writes before backup 2" in site.run(KV, *command.split()).stderr
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=None)
    site.kv("restore", "repo", "--backup", 1, "--existing", "replace")
    assert site.kv("get", "first") == b"PRECIOUS"


def test_a_fallback_does_not_turn_a_corrupt_only_copy_into_a_missing_key(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "single", "--n", 1)
    site.kv("put", "first", "PRECIOUS", "-b", "single")
    site.load("single", range(1000, 1100))
    site.corrupt_records(b"PRECIOUS")
    site.eventually("put", "later", "new", "-w", 3)
    site.eventually("get", "first", "-b", "single", exits=7)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_consensus_key_that_is_corrupt_on_all_owners_does_not_stop_a_backup(cluster, nodes):
    site, target = cluster(nodes), cluster(1)
    site.kv("bucket", "create", "names", "--rule", "consensus")
    site.kv("put", "first", "PRECIOUS", "-b", "names")
    site.kv("repair", "key", "first", "-b", "names")
    site.load("names", range(1000, 1100))
    site.kv("backup", "create", "repo")
    site.corrupt_records(b"PRECIOUS")
    site.eventually("put", "later", "new", "-b", "names")

    told = site.kv("key", "why", "first", "-b", "names", exits=None).decode()
    assert told.startswith("no owner's state is known")
    assert "kv repair ls" in told
    assert site.doc("backup", "create", "repo", "--full", exits=7)["left_out"] == 1
    target.kv("restore", site.dir / "repo", exits=7)
    assert [target.kv("get", key, "-b", "names") for key in ["first", "later"]] == [b"PRECIOUS", b"new"]


def test_corrupt_keys_and_configurations_stop_no_copy_of_the_rest(cluster):
    site, target = cluster(1), cluster(1)
    s3 = site.s3("--public-acls")
    s3.create_bucket(Bucket="assets", ACL="public-read")
    s3.put_bucket_tagging(Bucket="assets", Tagging={"TagSet": [{"Key": "team", "Value": "PRECIOUS"}]})
    for bucket in "names", "zoo":
        site.kv("bucket", "create", bucket, "--rule", "consensus")
    site.kv("put", "first", "PRECIOUS", "-b", "names")
    site.kv("put", "last", "old", "-b", "zoo")
    site.kv("backup", "create", "repo")
    site.corrupt_records(b"PRECIOUS")
    site.eventually("put", "last", "new", "-b", "zoo")

    site.kv("export", "all", exits=7)
    assert '"new"' in (site.dir / "all").read_text()
    assert site.doc("backup", "create", "repo", exits=7)["backup"] == 2
    site.kv("mirror", *target.as_target(), "--once", exits=7)
    assert target.kv("get", "last", "-b", "zoo") == b"new"
    site.kv("restore", "repo", "--backup", 1, "--existing", "replace", exits=6)
    assert site.kv("get", "last", "-b", "zoo") == b"old"
    target.kv("restore", site.dir / "repo", "--bucket", "assets", exits=7)
    restored = target.s3("--public-acls")
    assert restored.get_bucket_tagging(Bucket="assets")["TagSet"][0]["Value"] == "PRECIOUS"
    assert len(restored.get_bucket_acl(Bucket="assets")["Grants"]) == 1
    site.kv("backup", "create", "repo", "--full", exits=7)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1, "--accept-loss")["pruned"] == []
