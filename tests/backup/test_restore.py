"""Restores into clusters that have keys, or change meanwhile."""

import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import KV, MIB, code, until
from support import Cluster, paused


def test_a_restore_touches_only_its_scope(cluster):
    site = cluster(1)
    site.load("default", ["a/1", "a/2", "a/3", "b/1"], "old")
    site.kv("put", "a/brief", "x", "--ttl", "2s")
    site.kv("backup", "create", "repo", "--prefix", "a/")
    site.kv("backup", "create", "repo", exits=2)
    site.load("default", ["a/1", "a/4"], "new")
    site.kv("delete", "a/2")
    until(lambda: "a/brief" not in site.values())
    old, new = ["old"], ["new"]
    for options, expected in [
        ("keep", {"a/1": new, "a/4": new}),
        ("beside", {"a/1": new + old, "a/4": new}),
        ("replace --prefix a/1 --delete", {"a/1": old, "a/4": new}),
        ("replace --delete", {"a/1": old}),
    ]:
        site.kv("restore", "repo", "--existing", *options.split())
        assert site.values() == {"a/2": old, "a/3": old, "b/1": old} | expected
    site.kv("restore", "repo", "--into", "copy", "--prefix", "a/2")
    assert site.values("-b", "copy") == {"a/2": old}
    site.kv("restore", "repo", "--backup", 2, exits=1)
    site.kv("restore", "repo", "--prefix", "a/none", exits=1)


@pytest.mark.parametrize("options", [[], ["--existing", "replace"], ["--existing", "keep"]])
def test_two_restores_at_the_same_time_store_each_small_value_once(cluster, options):
    site = cluster(3)
    site.load("default", [f"k{number}" for number in range(500)])
    saved = sorted(site.export())
    site.kv("backup", "create", "repo")
    for _ in range(3):
        site.kv("delete", "--prefix", "k", "--yes")
        restores = [site.spawn(KV, "restore", "repo", *options) for _ in range(2)]
        codes = sorted(restore.wait() for restore in restores)
        assert codes == [0, 0] or (codes == [0, 5] and not options)
        assert sorted(site.export()) == saved


def test_two_restores_at_the_same_time_keep_a_null_delete_marker(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    keys = [f"k{number}" for number in range(60)]
    docs = site.connect().bucket("docs", text=True)
    for key in keys:
        docs.put(key, "one")
        docs.put(key, "two")
    site.kv("bucket", "set", "docs", "--versioning", "suspended")
    site.kv("delete", "-b", "docs", "--prefix", "k", "--yes")
    site.kv("backup", "create", "repo", "-b", "docs")
    for name in (f"copy{number}" for number in range(6)):
        site.kv("bucket", "create", name, "--rule", "consensus", "--versioning", "suspended")
        restores = [site.spawn(KV, "restore", "repo", "--into", name, "--existing", "keep") for _ in range(2)]
        assert {restore.wait() for restore in restores} <= {0, 6}
        assert site.kv("ls", "-b", name) == b""
        site.kv("restore", "repo", "--into", name, "--existing", "keep")
        copy = site.connect().bucket(name, text=True)
        assert {len(copy.versions(key)) for key in keys} == {3}


def restore_of_long_history(cluster, *options):
    """Starts a slow restore into the bucket ``copy``, and waits for its first version."""
    site = cluster(1)
    for name in "docs", "copy":
        site.kv("bucket", "create", name, "--rule", "consensus", "--versioning", "enabled")
    docs = site.connect().bucket("docs", text=True)
    for number in range(40):
        docs.put("key", str(number))
    site.kv("backup", "create", "repo", "-b", "docs")
    site.impair_only_node(sync_ms=50)
    copy = site.connect().bucket("copy", text=True)
    restore = site.spawn(KV, "restore", "repo", "--into", "copy", *options)
    until(lambda: copy.versions("key"))
    return site, copy, restore


def test_a_restore_undoes_no_delete_that_it_meets(cluster):
    site, copy, restore = restore_of_long_history(cluster)
    copy.delete("key")
    assert restore.wait() in (0, 6)
    assert site.kv("ls", "-b", "copy") == b""


@pytest.mark.parametrize("options", [[], ["--existing", "keep"]])
def test_a_restore_undoes_no_removal_of_a_version(cluster, options):
    site, copy, restore = restore_of_long_history(cluster, *options)
    os.kill(restore.pid, signal.SIGSTOP)
    # A put that is in flight would give the newest version another revision.
    time.sleep(1)
    copy.delete_version("key", copy.versions("key")[0].revision)
    assert b"39" not in site.history("key", "copy")
    os.kill(restore.pid, signal.SIGCONT)
    assert restore.wait() == 6
    assert b"39" not in site.history("key", "copy")


def test_a_restore_does_not_continue_in_a_bucket_that_is_created_again(cluster):
    site, _, restore = restore_of_long_history(cluster)
    os.kill(restore.pid, signal.SIGSTOP)
    site.eventually("bucket", "delete", "copy", "--force", "--yes")
    site.kv("bucket", "create", "copy", "--rule", "consensus", "--versioning", "enabled")
    os.kill(restore.pid, signal.SIGCONT)
    assert restore.wait() == 6
    assert site.kv("ls", "-b", "copy") == b""


def test_a_restore_reports_a_change_of_versioning(cluster):
    site, _, restore = restore_of_long_history(cluster)
    os.kill(restore.pid, signal.SIGSTOP)
    site.kv("bucket", "set", "copy", "--versioning", "suspended")
    os.kill(restore.pid, signal.SIGCONT)
    assert restore.wait() == 6


@pytest.mark.parametrize("options", [[], ["--existing", "replace", "--delete"]])
def test_a_restore_does_not_publish_a_key_that_appears_meanwhile(cluster, options):
    site = cluster(1)
    s3 = site.s3("--public-acls")
    s3.create_bucket(Bucket="site", ACL="public-read")
    site.kv("bucket", "set", "site", "--versioning", "enabled")
    pages = site.connect().bucket("site", text=True)
    for number in range(40):
        pages.put("page", str(number))
    site.kv("backup", "create", "repo")
    site.kv("bucket", "delete", "site", "--force", "--yes")
    site.kv("bucket", "create", "site", "--rule", "consensus")
    site.impair_only_node(sync_ms=50)
    pages = site.connect().bucket("site", text=True)
    restore = site.spawn(KV, "restore", "repo", "-b", "site", *options)
    until(lambda: pages.versions("page"))
    os.kill(restore.pid, signal.SIGSTOP)
    is_running = len(pages.versions("page")) < 40
    pages.put("secret", "x")
    os.kill(restore.pid, signal.SIGCONT)
    assert restore.wait() == 0
    grants = site.s3("--public-acls").get_bucket_acl(Bucket="site")["Grants"]
    assert not (is_running and any("URI" in grant["Grantee"] for grant in grants))


def test_a_restore_says_that_another_has_just_created_its_bucket(cluster):
    site = cluster(3)
    site.kv("put", "k", "v")
    site.kv("backup", "create", "repo")
    with ThreadPoolExecutor(3) as pool:
        for name in (f"copy{number}" for number in range(8)):
            command = KV, "restore", "repo", "--bucket", "default", "--into", name
            restores = [pool.submit(site.run, *command, exits=None) for _ in range(3)]
            for restore in (it.result() for it in restores):
                assert restore.returncode != 4 or b"another client has just created" in restore.stderr
            assert site.kv("get", "k", "--bucket", name) == b"v"


@pytest.mark.parametrize("options", [[], ["--existing", "keep"]])
def test_a_restore_hides_no_write_that_it_meets(cluster, options):
    site = cluster(3)
    versioned = ["--rule", "consensus", "--versioning", "enabled"]
    site.kv("bucket", "create", "docs", *versioned)
    site.kv("bucket", "create", "copy", *versioned)
    keys = [b"k%03d" % number for number in range(1000)]
    copy = site.connect().bucket("copy")
    site.load("docs", map(bytes.decode, keys))
    site.kv("delete", "-b", "docs", "--prefix", "k", "--yes")
    site.kv("backup", "create", "repo", "-b", "docs")
    restore = site.spawn(KV, "restore", "repo", "--into", "copy", *options)
    while restore.poll() is None and not any(map(copy.versions, keys[:3])):
        pass
    with ThreadPoolExecutor(20) as writers:
        list(writers.map(lambda key: copy.put(key, b"new"), reversed(keys)))
    assert restore.wait() in (0, 6)
    assert site.values("-b", "copy") == {key.decode(): ["new"] for key in keys}


def oldest_revision(site, bucket):
    [key] = site.doc("versions", "ls", "-b", bucket)["keys"]
    return min(it["revision"] for it in key["versions"])


def test_a_restore_keeps_the_order_around_a_version_that_the_backup_has_left_out(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "report", "one", "-b", "docs")
    two, _, lose = site.put_losable("report", "-b", "docs")
    site.kv("put", "report", "three", "-b", "docs")
    site.kv("backup", "create", "good")
    site.kv("restore", "good", "-b", "docs", "--into", "copy")
    lose()
    site.kv("backup", "create", "later", exits=7)
    site.kv("versions", "delete", "report", "-b", "copy", "--revision", oldest_revision(site, "copy"))
    for _ in range(2):
        site.kv("restore", "later", "-b", "docs", "--into", "copy", "--existing", "replace", exits=7)
        assert site.history("report", "copy") == [b"one", two, b"three"]


def test_a_restore_of_a_full_key_removes_no_version_that_it_must_write_again(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    docs, wanted = site.connect().bucket("docs", text=True), list(map(str, range(1000)))
    revisions = [docs.put("log", value, tags={"is": value}).revision for value in wanted]
    site.kv("backup", "create", "repo")
    docs.delete_version("log", revisions[900])
    docs.delete_version("log", revisions[999])
    for value in "older", "newer":
        docs.put("log", value, tags={"is": value})

    def history():
        return [it.version.tags["is"] for it in docs.versions("log")]

    kept = set(history()) & set(wanted)
    restore = site.spawn(KV, "restore", "repo", "--existing", "replace")
    while restore.poll() is None:
        found = history()
        assert kept <= set(found)
        assert found[0] in ("newer", "999")
    assert restore.returncode == 0
    assert history() == wanted[::-1]


@pytest.mark.parametrize("existing", ["keep", "replace"])
@pytest.mark.parametrize("command", ["import", "restore"])
def test_values_expire_on_their_way_to_the_node(cluster, command, existing):
    source, target = cluster(1), cluster(1)
    target.kv("put", "single", "old")
    source.kv("put", "single", "brief", "--ttl", "30m")
    for value in "a --ttl 30m", "b", "c --ttl 30m":
        source.kv("put", "twins", *value.split(), "--sibling")
    source.kv("backup", "create", "restore")
    (source.dir / "import").write_bytes(source.kv("export"))
    target.impair_only_node(clock_s=3_600)

    target.kv(command, source.dir / command, "--existing", existing)
    assert target.values() == {"twins": ["b"], "single": ["old"]}


def test_a_restore_that_keeps_spares_a_lost_version_that_the_backup_has_left_out(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "films", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "film", "draft", "-b", "films")
    _, _, lose = site.put_losable("film", "-b", "films")
    lose()
    site.kv("backup", "create", "repo", exits=7)
    before = site.doc("versions", "ls", "film", "-b", "films")
    site.kv("restore", "repo", "--existing", "keep", exits=7)
    assert site.doc("versions", "ls", "film", "-b", "films") == before


def test_a_restore_puts_no_older_version_above_one_that_the_backup_has_left_out(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "films", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "film", "draft", "-b", "films")
    film, _, lose = site.put_losable("film", "-b", "films")
    site.kv("backup", "create", "good")
    site.kv("restore", "good", "-b", "films", "--into", "copy")
    lose()
    site.kv("backup", "create", "later", exits=7)
    site.kv("versions", "delete", "film", "-b", "copy", "--revision", oldest_revision(site, "copy"))
    for existing in "keep", "replace":
        site.kv("restore", "later", "-b", "films", "--into", "copy", "--existing", existing, exits=7)
        assert site.kv("get", "film", "-b", "copy") == film
    assert site.history("film", "copy") == [b"draft", film]


def test_a_restore_that_keeps_adds_a_newer_null_version_to_a_history_without_one(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "notes", "--rule", "consensus", "--versioning", "enabled")
    first = site.kv("put", "todo", "x", "-b", "notes").decode().strip()
    site.kv("put", "todo", "a", "-b", "notes")
    site.kv("backup", "create", "repo", "-b", "notes")
    site.kv("restore", "repo", "--into", "copy")
    for versioning, value in ("suspended", "b"), ("enabled", "c"):
        site.kv("bucket", "set", "notes", "--versioning", versioning)
        site.kv("put", "todo", value, "-b", "notes")
    site.kv("versions", "delete", "todo", "-b", "notes", "--revision", first)
    site.kv("backup", "create", "repo", "-b", "notes")
    site.kv("restore", "repo", "--into", "copy", "--existing", "keep")
    assert site.history("todo", "copy") == [b"x", b"a", b"b", b"c"]


def test_a_restore_that_keeps_brings_values_back_every_time_and_deletes_none(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    for command in "put twins old", "put gone old -b docs", "put back old -b docs", "delete back -b docs":
        site.kv(*command.split())
    site.kv("backup", "create", "repo")
    marker = site.doc("versions", "ls", "back", "-b", "docs")["keys"][0]["versions"][0]["revision"]
    site.kv("versions", "delete", "back", "-b", "docs", "--revision", marker)
    for _ in range(2):
        site.kv("put", "twins", "new", "--resolve")
        site.kv("delete", "gone", "-b", "docs")
        site.kv("restore", "repo", "--existing", "beside")
        assert site.values() == {"twins": ["new", "old"], "gone": ["old"], "back": ["old"]}


def test_a_restore_ends_if_its_cluster_goes_away(cluster):
    site = cluster(1)
    site.load("default", range(5_000))
    site.kv("backup", "create", "repo")
    running = site.spawn(KV, "restore", "repo", "--bucket", "default", "--into", "copy", "--timeout", "500ms")
    with paused(running, lambda: site.run(KV, "ls", "-b", "copy", "--limit", 1, exits=None).stdout):
        site.kill(["n1"])
    assert running.wait(120) == 6


def test_a_restore_does_not_delete_its_own_repository(cluster):
    site = cluster(1)
    s3 = site.s3()
    s3.create_bucket(Bucket="backups")
    site.environment |= site.aws(s3)
    assert b"of the same cluster" in site.run(KV, "backup", "create", "s3://backups/kv").stderr
    for options in ["replace"], ["replace", "--delete"], ["keep", "--delete"]:
        words = "restore", "s3://backups/kv", "--existing", *options
        site.kv(*words, exits=5)
        site.kv(*words, "--bucket", "default")
    site.kv("backup", "verify", "s3://backups/kv")


def test_another_store_with_the_same_path_is_not_taken_for_the_cluster(cluster):
    site, other = cluster(1), cluster(1)
    for store in site, other:
        s3 = store.s3()
        s3.create_bucket(Bucket="backups")
        site.environment |= store.aws(s3)
        said = site.run(KV, "backup", "create", "s3://backups/kv").stderr
        assert (b"of the same cluster" in said) == (store is site)
    site.kv("restore", "s3://backups/kv", "--existing", "replace")


def test_a_restore_finds_its_repository_under_a_leading_slash(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "backups", "--rule", "consensus")
    manifest = "kv/manifests/1"
    site.kv("put", f"/{manifest}", "x", "-b", "backups")
    store = cluster(1)
    s3 = store.s3()
    s3.create_bucket(Bucket="backups")
    site.environment |= store.aws(s3)
    assert b"of the same cluster" in site.run(KV, "backup", "create", "s3://backups/kv").stderr
    site.kv("restore", "s3://backups/kv", "--existing", "replace", "--delete", exits=5)


def test_a_restore_that_keeps_names_the_configuration_that_it_leaves_out(cluster):
    site = cluster(1)
    site.s3().create_bucket(Bucket="site", CreateBucketConfiguration={"Tags": [{"Key": "team", "Value": "web"}]})
    site.kv("backup", "create", "repo")
    site.kv("bucket", "delete", "site")
    site.kv("bucket", "create", "site", "--rule", "consensus")
    assert b"does not get the backup's S3" in site.run(KV, "restore", "repo", "--existing", "keep").stderr


def test_a_restore_that_keeps_does_not_undo_a_rollback(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "config", "good", "-b", "docs")
    site.kv("export", "good.jsonl")
    removed, _ = (int(site.kv("put", "config", value, "-b", "docs")) for value in ("removed", "bad"))
    site.kv("backup", "create", "repo")
    site.connect().bucket("docs").delete_version(b"config", removed)
    site.kv("import", "good.jsonl", "--existing", "replace")
    site.kv("restore", "repo", "--existing", "keep")
    assert site.history("config", "docs") == [b"good", b"bad", b"good"]


def test_a_restore_that_keeps_adds_newer_versions_and_leaves_the_revision_of_an_original(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    revisions = {
        key: [int(site.kv("put", key, value, "-b", "docs")) for value in "123"] for key in ("behind", "trimmed")
    }
    site.kv("backup", "create", "repo")
    for key, index in ("behind", 0), ("behind", 2), ("trimmed", 0), ("trimmed", 1):
        site.kv("versions", "delete", key, "-b", "docs", "--revision", revisions[key][index])
    site.kv("restore", "repo", "--existing", "keep")
    assert site.history("behind", "docs") == [b"2", b"3"]
    assert site.doc("get", "trimmed", "-b", "docs")["revision"] == revisions["trimmed"][2]


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("has_grown", [False, True])
def test_a_restore_that_keeps_completes_an_interrupted_history(cluster, is_deleted, has_grown):
    site = cluster(1)
    for name in "docs", "copy":
        site.kv("bucket", "create", name, "--rule", "consensus", "--versioning", "enabled")
    docs, copy = (site.connect().bucket(name, text=True) for name in ("docs", "copy"))
    for number in range(500):
        docs.put("plan", str(number))
    if is_deleted:
        site.kv("delete", "plan", "-b", "docs")
    site.kv("backup", "create", "repo")
    restore = "restore", "repo", "-b", "docs", "--into", "copy", "--existing", "keep"
    first = site.spawn(KV, *restore)
    while len(copy.versions("plan")) < 2 and first.poll() is None:
        pass
    first.kill()
    first.wait()
    if has_grown:
        docs.put("plan", "later")
        for version in docs.versions("plan")[-100:]:
            docs.delete_version("plan", version.revision)
        site.kv("backup", "create", "repo")
    site.kv(*restore)
    theirs, ours = ([(it.is_marker, it.version.about) for it in keys.versions("plan")] for keys in (docs, copy))
    assert ours[: len(theirs)] == theirs


@pytest.mark.parametrize("has_room_for_tag", [False, True])
def test_a_restore_that_keeps_resumes_where_it_was_interrupted(cluster, has_room_for_tag):
    site = cluster(1)
    for name in "docs", "copy":
        site.kv("bucket", "create", name, "--rule", "consensus", "--versioning", "enabled")
    docs, copy = (site.connect().bucket(name, text=True) for name in ("docs", "copy"))
    for number in range(500):
        docs.put("plan", str(number))
        # Each version gets a write time of its own.
        time.sleep(0.002)
    docs.put("plan", "newest", tags={} if has_room_for_tag else {"x": "y" * 4095})
    site.kv("backup", "create", "repo")
    restore = "restore", "repo", "-b", "docs", "--into", "copy", "--existing", "keep"
    first = site.spawn(KV, *restore)
    while len(copy.versions("plan")) < 5 and first.poll() is None:
        pass
    first.kill()
    first.wait()
    removed = copy.versions("plan")[1:3] if has_room_for_tag else []
    for version in removed:
        copy.delete_version("plan", version.revision)
    site.kv(*restore)
    theirs, ours = ([it.version.about for it in keys.versions("plan")] for keys in (docs, copy))
    assert ours == [it for it in theirs if it not in [gone.version.about for gone in removed]]


def test_the_tag_of_an_incomplete_history_stays_with_its_key(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    docs, s3 = site.connect().bucket("docs", text=True), site.s3()
    docs.put("plan", "0")
    docs.put("plan", "1", tags={":incomplete": ""})
    s3.copy_object(Bucket="docs", Key="copy", CopySource="docs/plan")
    assert ":incomplete" not in str(docs.versions("copy"))
    assert b":incomplete" not in site.kv("export", "-b", "docs")
    site.kv("backup", "create", "repo")
    docs.put("plan", "2")
    site.kv("restore", "repo", "--existing", "keep")
    docs.delete_version("plan", docs.versions("plan")[-1].revision)
    said = site.run(KV, "restore", "repo", "--existing", "keep", exits=6).stderr
    assert b"the history of plan stays incomplete" in said


def test_a_restore_that_keeps_adds_nothing_to_a_complete_copy_of_a_trimmed_history(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    restore = "restore", "repo", "-b", "docs", "--into", "copy", "--existing", "keep"
    revisions = [int(site.kv("put", "plan", value, "-b", "docs")) for value in "123"]
    site.kv("backup", "create", "repo")
    site.kv("versions", "delete", "plan", "-b", "docs", "--revision", revisions[1])
    site.kv("backup", "create", "repo")
    site.kv(*restore)
    site.kv(*restore, "--backup", 1)
    assert site.history("plan", "copy") == [b"1", b"3"]


@pytest.mark.parametrize("removed", [[1], [2, 1], [1, 2], [3, 1], [1, 2, 3]])
def test_a_restore_that_keeps_leaves_removed_versions_removed(cluster, removed):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    for value in "1234":
        site.kv("put", "plan", value, "-b", "docs")
    site.kv("backup", "create", "repo")
    restore = "restore", "repo", "-b", "docs", "--into", "copy", "--existing", "keep"
    site.kv(*restore)
    versions = site.doc("versions", "ls", "-b", "copy")["keys"][0]["versions"]
    for age in removed:
        site.kv("versions", "delete", "plan", "-b", "copy", "--revision", versions[age]["revision"])
    before = site.doc("versions", "ls", "-b", "copy")
    site.kv(*restore)
    assert site.doc("versions", "ls", "-b", "copy") == before


def test_a_restore_that_keeps_removes_nothing_if_its_values_expire_meanwhile(cluster):
    site, keys = cluster(1), [f"k{number}" for number in range(200)]
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    docs, first_ms = site.connect().bucket("docs", text=True), int(time.time() * 1000) + 3000
    for number, key in enumerate(keys):
        docs.put(key, "draft", expires_at_ms=max(first_ms + 10 * number, int(time.time() * 1000) + 2000))
    site.kv("backup", "create", "repo")
    site.load("docs", keys, "final")
    while time.time() * 1000 < first_ms + 10 * len(keys):
        site.kv("restore", "repo", "--existing", "keep")
    assert site.values("-b", "docs") == {key: ["final"] for key in keys}


def test_the_advised_restore_brings_back_the_old_versions_of_deleted_keys(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    revisions = {f"doc/{it}": site.kv("put", f"doc/{it}", "v", "-b", "docs").decode().strip() for it in range(10)}
    site.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    site.kv("backup", "create", "repo")
    for key, revision in revisions.items():
        site.kv("versions", "delete", key, "-b", "docs", "--revision", revision)
    assert b"--existing replace" in site.run(KV, "backup", "create", "repo", exits=5).stderr
    site.kv("restore", "repo", "--existing", "replace")
    site.kv("backup", "create", "repo")


def test_a_restore_that_keeps_warns_of_a_public_acl_that_the_backup_lacks(cluster):
    site = cluster(1)
    s3 = site.s3("--public-acls")
    s3.create_bucket(Bucket="site")
    site.kv("put", "salaries", "secret", "-b", "site")
    site.kv("backup", "create", "repo", "-b", "site")
    restore = KV, "restore", "repo", "--existing", "keep"
    assert b"public ACL" not in site.run(*restore).stderr
    s3.put_bucket_acl(Bucket="site", ACL="public-read")
    assert b"public ACL" in site.run(*restore).stderr


def test_a_restore_that_keeps_gives_a_deleted_key_all_its_newer_versions_at_once(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "notes", "--rule", "consensus", "--versioning", "enabled")
    first = site.kv("put", "k", "A", "-b", "notes").decode().strip()
    site.kv("delete", "k", "-b", "notes")
    site.kv("backup", "create", "repo", "-b", "notes")
    site.kv("restore", "repo", "--into", "copy")
    site.kv("versions", "delete", "k", "-b", "notes", "--revision", first)
    for value in "BCD":
        site.kv("put", "k", value, "-b", "notes")
    site.kv("backup", "create", "repo", "-b", "notes")
    site.kv("restore", "repo", "--into", "copy", "--existing", "keep")
    assert len(site.doc("versions", "ls", "k", "-b", "copy")["keys"][0]["versions"]) == 5


@pytest.mark.parametrize("versioning", ["enabled", "suspended"])
def test_a_restore_that_keeps_does_not_replace_a_write_during_its_upload(cluster, versioning):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", versioning)
    site.kv("put", "report", "-b", "docs", stdin=os.urandom(8 * MIB))
    site.kv("backup", "create", "repo")
    docs = site.connect().bucket("docs")
    docs.delete_version(b"report", docs.get(b"report", any_size=True).revision)

    restore = site.spawn(KV, "restore", "repo", "--existing", "keep")
    with paused(restore, lambda: list(docs.uploads()) or docs.get(b"report", any_size=True).versions):
        docs.put(b"report", b"newer")
    assert restore.wait() == 0
    assert site.kv("get", "report", "-b", "docs")[:10] == b"newer"


def test_a_restore_does_not_put_newer_keys_under_an_old_configuration(cluster):
    site = cluster(1)
    s3, rule = site.s3(), {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    s3.create_bucket(Bucket="drop")
    s3.put_object(Bucket="drop", Key="old")
    s3.put_bucket_lifecycle_configuration(Bucket="drop", LifecycleConfiguration={"Rules": [rule]})
    site.kv("backup", "create", "repo")
    s3.delete_bucket_lifecycle(Bucket="drop")
    s3.put_object(Bucket="drop", Key="newer")
    assert b"keeps its S3 configuration" in site.run(KV, "restore", "repo", "--existing", "replace").stderr
    assert code(site.s3().get_bucket_lifecycle_configuration, Bucket="drop") == "NoSuchLifecycleConfiguration"
    s3.delete_object(Bucket="drop", Key="newer")
    site.kv("restore", "repo", "--existing", "replace")
    assert site.s3().get_bucket_lifecycle_configuration(Bucket="drop")["Rules"]


def test_a_restore_replaces_no_null_version_and_publishes_no_copy(cluster):
    site = cluster(1)
    s3, at = site.s3("--public-acls"), {"Bucket": "docs", "Key": "thesis"}
    s3.create_bucket(Bucket="docs")
    s3.put_object(**at, Body=b"draft", ACL="public-read")
    site.kv("backup", "create", "repo")
    s3.put_object(**at, Body=b"final")
    site.kv("bucket", "set", "docs", "--versioning", "enabled")
    site.kv("delete", "thesis", "-b", "docs")
    site.kv("bucket", "set", "docs", "--versioning", "suspended")
    site.kv("restore", "repo", "--existing", "keep")
    assert site.kv("get", "thesis", "-b", "docs") == b"draft"
    assert s3.get_object(**at, VersionId="null")["Body"].read() == b"final"
    site.kv("restore", "repo", "-b", "docs", "--into", "before")
    assert len(s3.get_object_acl(Bucket="before", Key="thesis")["Grants"]) == 1


def test_a_restore_into_a_full_cluster_deletes_nothing():
    with Cluster() as site:
        disk = site.dir / "disk"
        disk.mkdir()
        if site.run("mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", disk, exits=None).returncode != 0:
            pytest.skip("it needs the right to mount")
        site.callback(site.run, "umount", "--lazy", disk)
        site.cluster(1, directory="disk/cluster").kv("bucket", "create", "last", "--rule", "lossy-lww")
        site.load("last", ["key"], "old")
        site.kv("backup", "create", "repo")
        site.load("last", ["key"], "new")
        site.run("cp", "/dev/zero", disk / "filler", exits=1)
        until(lambda: site.run(KV, "put", os.urandom(4).hex(), stdin=os.urandom(MIB // 2), exits=None).returncode != 0)
        site.kv("restore", "repo", "--existing", "replace", "--timeout", "1s", exits=6)
        assert site.kv("get", "key", "-b", "last") == b"new"


def test_a_restore_names_a_lost_version_that_it_keeps(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    _, _, lose = site.put_losable("film", "-b", "docs")
    site.kv("put", "film", "new", "-b", "docs")
    site.kv("backup", "create", "repo")
    lose()
    assert b"film still has a lost version" in site.run(KV, "restore", "repo", "--existing", "keep").stderr


def test_a_restore_warns_of_the_lifecycle_rules_that_it_brings_back(cluster):
    site = cluster(1)
    s3 = site.s3()
    s3.create_bucket(Bucket="files")
    rule = {"Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration={"Rules": [rule]})
    site.kv("backup", "create", "repo")
    assert b"still has the backup's lifecycle rules" in site.run(KV, "restore", "repo").stderr
    s3.delete_bucket_lifecycle(Bucket="files")
    assert b"gets the backup's lifecycle rules" in site.run(KV, "restore", "repo").stderr


def test_a_restore_names_a_lost_sibling_that_it_keeps(cluster):
    site = cluster(1)
    _, _, destroy = site.put_losable("film")
    site.kv("backup", "create", "repo")
    site.kv("put", "film", "newer", "--sibling")
    destroy()
    assert b"film still has a lost version" in site.run(KV, "restore", "repo", "--existing", "keep").stderr


def test_into_omits_the_acls_under_the_same_name_too_and_spares_the_state_of_s3(cluster):
    site = cluster(1)
    s3 = site.s3("--public-acls")
    s3.create_bucket(Bucket="site", ACL="public-read")
    s3.put_object(Bucket="site", Key="page", ACL="public-read")
    site.kv("backup", "create", "repo")
    s3.put_bucket_acl(Bucket="site", ACL="private")
    s3.delete_object(Bucket="site", Key="page")
    restore = "restore", "repo", "--bucket", "site", "--existing", "replace", "--into"
    site.kv(*restore, "s3_state", exits=2)
    site.kv(*restore, "site")
    s3 = site.s3("--public-acls")
    for acl in s3.get_bucket_acl(Bucket="site"), s3.get_object_acl(Bucket="site", Key="page"):
        assert [grant["Permission"] for grant in acl["Grants"]] == ["FULL_CONTROL"]


def test_a_restore_warns_of_a_node_whose_writes_could_undo_it(cluster):
    site = cluster(3)
    site.kv("put", "order", "paid")
    site.kv("backup", "create", "repo")
    os.kill(site.nodes["n3"]["pid"], signal.SIGKILL)
    assert b"n3 does not answer" in site.run(KV, "restore", "repo", "--existing", "replace").stderr


def test_a_restore_deletes_nothing_in_a_bucket_that_cannot_store_its_large_values(cluster):
    site = cluster(1)
    site.put_losable("film")
    site.kv("backup", "create", "repo")
    site.kv("bucket", "create", "two", "--n", 2)
    site.kv("put", "a", "mine", "-b", "two")
    site.kv("restore", "repo", "--into", "two", "--existing", "replace", "--delete", exits=2)
    assert site.kv("get", "a", "-b", "two") == b"mine"


def test_a_backup_of_2c35ca4_is_restored_although_it_has_missed_that_versioning_was_enabled(cluster):
    site = cluster(1)
    shutil.copytree(Path(__file__).parent / "releases/2c35ca4-missed-versioning", site.dir / "repo")
    site.kv("restore", "repo", "--bucket", "docs")
    assert site.history("plan", "docs") == [b"one", b"two"]


def test_a_restore_that_keeps_brings_back_a_deleted_null_version(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus")
    site.kv("put", "report", "precious", "-b", "docs")
    for versioning in "enabled", "suspended":
        site.kv("bucket", "set", "docs", "--versioning", versioning)
    site.kv("backup", "create", "repo")
    site.kv("delete", "report", "-b", "docs")
    site.kv("restore", "repo", "--existing", "keep")
    assert site.kv("get", "report", "-b", "docs") == b"precious"


def test_a_restore_beside_too_many_siblings_advises_a_replacement(cluster):
    site = cluster(1)
    site.kv("put", "cart", "saved")
    site.kv("backup", "create", "repo")
    site.kv("delete", "cart")
    for number in range(64):
        site.kv("put", "cart", number, "--sibling")
    assert b"--existing replace" in site.run(KV, "restore", "repo", "--existing", "beside", exits=6).stderr
