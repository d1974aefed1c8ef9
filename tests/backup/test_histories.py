"""Keys with long histories, whose old versions are archived."""

import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import KV, MIB, metrics, until

from kvorum import upload


def versioned(site, name="docs"):
    site.kv("bucket", "create", name, "--rule", "consensus", "--versioning", "enabled")
    return site.connect().bucket(name)


def values_of(bucket, key):
    """The values of a key's versions, the oldest first."""
    return [bucket.get_version(key, it.revision).value for it in reversed(bucket.versions(key))]


@pytest.mark.parametrize("size", [200, 5_000, MIB])
def test_small_values_stay_small_in_a_long_history(cluster, size):
    site = cluster(3)
    docs, values = versioned(site), [random.randbytes(size) for _ in range(60)]
    for value in values:
        docs.put(b"state", value)
    assert site.fragments() == 0
    assert values_of(docs, b"state") == values
    assert [it.key for it in docs.keys(b"")] == [b"state"]

    for version in docs.versions(b"state")[:50]:
        docs.delete_version(b"state", version.revision)
    [uncovered] = docs.get_batch([b"state"])
    assert [it.value for it in uncovered.versions] == [values[9]]


def test_old_versions_survive_the_loss_of_two_disks_after_a_repair(cluster):
    site = cluster(3)
    docs, values = versioned(site), [random.randbytes(20_000) for _ in range(20)]
    site.kill(["n3"])
    for value in values:
        docs.put(b"state", value)
    site.start_node("n3")
    site.eventually("repair", "key", "state", "-b", "docs")
    site.replace_disks(["n1", "n2"])
    site.eventually("get", "state", "-b", "docs")
    assert site.history("state", "docs") == values


def test_archived_versions_are_backed_up_once_and_mirrored(cluster):
    source, target = cluster(1), cluster(1)
    docs, to = versioned(source), target.as_target()
    values = [random.randbytes(size) for size in [10, 1_000, 5_000, MIB] * 20]
    for value in values:
        docs.put(b"state", value)
    source.kv("backup", "create", "repo")
    source.kv("mirror", *to, "--once")
    for value in b"later", b"last":
        values.append(value)
        docs.put(b"state", value)
        added = source.doc("backup", "create", "repo")["bytes"]
    assert added < MIB
    assert source.doc("mirror", *to, "--once")["written"] == 1
    assert source.doc("mirror", *to, "--once")["written"] == 0
    source.kv("restore", "repo", "-b", "docs", "--into", "restored")
    assert values_of(source.connect().bucket("restored"), b"state") == values
    assert values_of(target.connect().bucket("docs"), b"state") == values
    assert source.fragments() == target.fragments() == 0


def test_a_large_value_keeps_its_fragments_while_its_manifest_is_archived(cluster):
    site = cluster(1)
    s3, docs = site.s3(), versioned(site)
    parts = [os.urandom(5 * MIB), os.urandom(5 * MIB), b"end"]
    upload = {"Bucket": "docs", "Key": "image"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    sent = [
        {"PartNumber": n, "ETag": s3.upload_part(**upload, PartNumber=n, Body=it)["ETag"]}
        for n, it in enumerate(parts, 1)
    ]
    version = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": sent})["VersionId"]
    for _ in range(3):
        docs.put(b"image", bytes(10_000))
    site.kill(["n1"])
    site.start_node("n1")
    site.eventually("status")
    assert len(site.doc("repair", "key", "image", "-b", "docs")["large"]) == 1
    assert s3.get_object(Bucket="docs", Key="image", VersionId=version)["Body"].read() == b"".join(parts)
    s3.delete_object(Bucket="docs", Key="image", VersionId=version)
    until(lambda: site.fragments() == 0)


def test_a_history_whose_manifests_exceed_a_frame_is_backed_up(cluster, monkeypatch):
    """With VERSIONS=1000 PARTS=1280, the manifests are those of a nightly S3 object of 10 GiB."""
    versions, parts = int(os.environ.get("VERSIONS", "40")), int(os.environ.get("PARTS", "16000"))
    site, store_parts = cluster(1), upload._Upload._parts

    async def repeat_part(*arguments):
        return await store_parts(*arguments) * parts

    monkeypatch.setattr(upload, "INLINE_BYTES", 0)
    monkeypatch.setattr(upload._Upload, "_parts", repeat_part)
    docs = versioned(site)
    for number in range(versions):
        docs.put(b"nightly", b"%04d" % number, deadline=60)
    listed = docs.versions(b"nightly")
    assert [it.version.size for it in listed] == [4 * parts] * versions
    assert len(docs.get_version(b"nightly", listed[-1].revision).large.parts) == parts

    site.kv("backup", "create", "repo", "--timeout", "30s")
    # Each version has one distinct part, which only its own manifest names.
    assert len(list(site.dir.glob("repo/1/parts/docs/*"))) == versions


def test_a_lost_old_version_is_named_keeps_its_last_copies_and_can_be_removed(cluster):
    source, target = cluster(1), cluster(1)
    docs, to = versioned(source), target.as_target()
    values = [random.randbytes(3_000) for _ in range(6)]
    revisions = [docs.put(b"state", value).dot.counter for value in values]
    source.kv("backup", "create", "repo")
    source.kv("mirror", *to, "--once")
    source.corrupt_records(values[1][100:132])
    source.eventually("get", "state", "-b", "docs", "--revision", revisions[1], exits=7)
    assert f"--revision {revisions[1]}".encode() in source.kv("repair", "key", "state", "-b", "docs", exits=7)
    assert b"intact copy of its archived contents" in source.kv("key", "why", "state", "-b", "docs", exits=7)

    source.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    assert b"backup 1 stays" in source.run(KV, "backup", "prune", "repo", "--keep-full", 1, "--accept-loss").stderr
    source.run(KV, "mirror", *to, "--once", "--overwrite", exits=None)
    assert values_of(target.connect().bucket("docs"), b"state") == values

    source.kv("versions", "delete", "state", "-b", "docs", "--revision", revisions[1])
    source.eventually("status")


def test_the_space_of_versions_returns_although_an_owner_has_missed_them(cluster):
    site = cluster(3)
    docs, keys = versioned(site), [f"key{number}".encode() for number in range(20)]
    site.kill(["n3"])
    revisions = [(key, docs.put(key, random.randbytes(50_000)).revision) for _ in range(3) for key in keys]
    site.start_node("n3")
    site.eventually("tasks", "pause", "anti-entropy")
    for key, revision in revisions:
        docs.delete_version(key, revision)
    site.eventually("tasks", "resume")
    site.eventually("status")
    until(lambda: all(node["figures"]["live_bytes"] < 50_000 for node in site.doc("status")["nodes"]))


def test_status_warns_before_a_key_is_full(cluster):
    site = cluster(1)
    docs = versioned(site)
    for _ in range(899):
        docs.put(b"state", bytes(200))
    assert site.doc("status")["long_histories"] == []
    docs.put(b"state", bytes(200))
    [full] = site.doc("status")["long_histories"]
    assert (full["bucket"], full["key"], full["versions"]) == ("docs", "state", 900)
    assert b"state of bucket docs has 900 versions" in site.run(KV, "status").stdout
    docs.delete_version(b"state", docs.versions(b"state")[-1].revision)
    assert site.doc("status")["long_histories"] == []


def test_contents_are_collected_if_their_version_is_removed_while_they_are_archived(cluster):
    site = cluster(3)
    docs = versioned(site)

    def put_and_remove(_):
        for _ in range(40):
            docs.delete_version(b"key", docs.put(b"key", random.randbytes(20_000)).revision)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(put_and_remove, range(4)))
    admin = f"http://127.0.0.1:{site.nodes['n1']['admin_port']}"
    until(lambda: metrics(admin)["kvorum_store_live_bytes"] < 150_000, 120)


def test_competing_puts_of_long_versions_send_little_more_than_successive_ones(cluster):
    site = cluster(3)
    versioned(site)
    bucket, value = site.connect().bucket("docs"), bytes(60_000)

    def traffic(writers):
        before = site.peer_sent_bytes()
        with ThreadPoolExecutor(writers) as pool:
            list(pool.map(lambda _: bucket.put(b"%d" % writers, value, deadline=300), range(16)))
        return site.peer_sent_bytes() - before

    # On a busy machine, each put may be hedged twice.
    assert traffic(16) < 2.5 * traffic(1)
