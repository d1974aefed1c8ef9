"""Backup and restore on real processes. KILLS sets how often each command is killed, and SEED when."""

import contextlib
import fcntl
import gzip
import json
import os
import random
import shutil
import signal
import struct
import subprocess
import time
from compression import zstd
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import KV, MIB, client, code, until
from support import SEED, Cluster, Writers, change, contents, fill

import kvorum
from kvorum.blake3 import hash16


def test_every_kind_of_value_restores_through_our_s3_gateway(cluster):
    source, target, store = cluster(3), cluster(1), cluster(1)
    ours, s3 = source.s3(), store.s3()
    s3.create_bucket(Bucket="acme")
    for site in source, target:
        site.environment |= store.aws(s3)
    fill(source, ours)
    first = contents(source, ours)
    assert 11 * MIB < source.doc("backup", "create", "s3://acme/kv")["bytes"] < 12 * MIB, "equal values are stored once"
    change(source, ours)
    second = source.doc("backup", "create", "s3://acme/kv")
    assert (second["kind"], second["deleted"]) == ("incremental", 2)

    target.kv("restore", "s3://acme/kv")
    assert contents(target, target.s3()) == contents(source, ours)
    target.kv("restore", "s3://acme/kv", exits=5)
    for existing in "replace", "keep", "beside":
        assert target.doc("restore", "s3://acme/kv", "--existing", existing)["written"] == 0
    target.kv("restore", "s3://acme/kv", "--backup", 1, "--existing", "replace", "--delete")
    assert contents(target, target.s3()) == first

    assert source.doc("backup", "create", "s3://acme/kv", "--full")["bytes"] < MIB, "parts are reused"
    assert source.doc("backup", "prune", "s3://acme/kv", "--keep-full", 1)["pruned"] == [1, 2]
    assert source.doc("backup", "verify", "s3://acme/kv")["intact"] == [3]
    source.kv("backup", "ls", "s3://acme/kv", exits=5, AWS_SECRET_ACCESS_KEY="wrong")


def test_backups_under_load_hold_every_acknowledged_write(cluster):
    source, allowed = cluster(4), {}

    def back_up(*options):
        writers.advance()
        before = dict(writers.acknowledged)
        number = source.doc("backup", "create", "repo", *options)["backup"]
        allowed[number] = {key: sent[before[key] :] for key, sent in writers.sent.items()}

    def holds(values, number):
        return all(set(values.get(key, [None])) & set(states) for key, states in allowed[number].items())

    with Writers(source) as writers:
        back_up()
        back_up("--full")
        os.kill(source.nodes["n2"]["pid"], signal.SIGKILL)
        back_up()
        source.restart("n2")
        source.eventually("cluster", "leave", "n4", "--yes")
        back_up()
        source.kv("cluster", "status", "--wait")
        back_up()
        assert source.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [2, 3, 4, 5]
    source.kv("hints", "drain")
    source.kv("backup", "create", "repo")
    for number, nodes in {2: 1, 3: 2, 4: 1, 5: 2, 6: 5}.items():
        with Cluster() as target:
            target.cluster(nodes).kv("restore", source.dir / "repo", "--backup", number)
            assert holds(target.values(), number) if number < 6 else target.export() == source.export()
            assert number > 4 or not holds(target.values(), number + 1), "the check can fail"
    print(
        f"5 backups hold what was acknowledged of {sum(writers.acknowledged.values())} operations; the last export is identical"
    )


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


def test_a_link_to_a_missing_disk_is_named(cluster):
    site = cluster(1)
    (site.dir / "repo").symlink_to("mount/backups")
    assert b"target of the link" in site.run(KV, "backup", "create", "repo", exits=2).stderr


def test_a_token_without_s3_state_is_warned_of_what_it_cannot_see(cluster):
    site = cluster(1)
    site.s3().create_bucket(Bucket="site")
    (site.dir / "token").write_bytes(site.kv("auth", "create", "app", "--bucket", "site:read,write,admin"))
    options = "-b", "site", "--token-file", "token"
    assert b"s3_state" in site.run(KV, "backup", "create", "repo", *options).stderr
    assert b"s3_state" not in site.run(KV, "backup", "create", "repo", *options).stderr
    assert b"no S3 ACL" in site.run(KV, "restore", "repo", *options).stderr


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


def test_a_repository_refuses_another_cluster_and_a_narrower_token(cluster):
    site, other = cluster(1), cluster(1)
    create = ["backup", "create", site.dir / "repo"]
    site.kv("bucket", "create", "shop")
    (site.dir / "token").write_bytes(site.kv("auth", "create", "shop", "--bucket", "shop:read"))
    site.kv(*create)
    site.kv(*create, "--token-file", "token", exits=5)
    other.kv(*create, "--full", exits=5)
    other.kv(*create, "--full", "--no-reuse")
    other.kv(*create)


def test_a_prune_keeps_the_backup_of_a_lost_cluster_that_was_not_restored(cluster):
    lost, new = cluster(1), cluster(1)
    repo = lost.dir / "repo"
    lost.kv("put", "order", "paid")
    lost.kv("backup", "create", repo)
    new.kv("put", "other", "key")
    assert new.doc("backup", "create", repo, "--full", "--no-reuse")["follows_loss"]
    assert new.doc("backup", "prune", repo, "--keep-full", 1)["kept"] == [1, 2]
    assert new.doc("backup", "prune", repo, "--keep-full", 1, "--accept-loss")["kept"] == [2]


def test_a_prune_keeps_a_backup_that_was_unreadable_when_the_next_was_made(cluster):
    site = cluster(1)
    site.kv("put", "order", "paid")
    site.kv("backup", "create", "repo")
    manifest = site.dir / "repo/manifests/1"
    intact = manifest.read_bytes()
    manifest.write_bytes(b"")
    assert site.doc("backup", "create", "repo", "--full", "--no-reuse", "--prefix", "other")["follows_loss"]
    manifest.write_bytes(intact)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]


def test_the_advice_for_a_cluster_that_was_restored_from_an_older_backup_works(cluster):
    lost, new = cluster(1), cluster(1)
    repo = lost.dir / "repo"
    for state in "open", "paid":
        lost.kv("put", "order", state)
        lost.kv("backup", "create", repo)
    new.kv("restore", repo, "--backup", 1)
    warning = new.run(KV, "backup", "create", repo, "--full", "--no-reuse").stderr
    assert b"--backup 2" in warning
    assert b"--existing replace" in warning
    assert 2 in new.doc("backup", "prune", repo, "--keep-full", 1)["kept"]
    new.kv("restore", repo, "--backup", 2, "--existing", "replace")
    assert new.kv("get", "order") == b"paid"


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


def test_a_command_whose_output_fails_does_not_claim_that_it_changed_nothing(cluster):
    site = cluster(1)
    with Path("/dev/full").open("wb") as full:
        for words in ["put", "order", "paid"], ["backup", "create", site.dir / "repo"]:
            assert subprocess.call([KV, *words, "--json"], env=site.environment, stdout=full) == 6
    site.kv("backup", "verify", "repo")


def test_a_lost_value_keeps_its_previous_state(cluster):
    site, film = cluster(1), os.urandom(2 * MIB)
    site.kv("put", "film", stdin=film)
    site.kv("backup", "create", "repo")
    site.kv("put", "film", stdin=film[::-1])
    site.kv("put", "note", "new")
    for file in site.dir.glob("cluster/n1/log/fragments/*"):
        file.write_bytes(bytes(file.stat().st_size))
    assert site.doc("backup", "create", "repo", "--full", exits=7)["left_out"] == 1
    site.kv("backup", "prune", "repo", "--keep-full", 1)
    site.kv("restore", "repo", "--existing", "replace", exits=7)
    assert site.kv("get", "film") == film


def test_a_lost_version_keeps_no_other_out(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    saved, _, lose_saved = site.put_losable("plan", "-b", "docs")
    site.kv("backup", "create", "repo")
    _, revision, lose = site.put_losable("plan", "-b", "docs")
    site.kv("put", "plan", "current", "-b", "docs")
    lose_saved()
    lose()
    for options in [], [], ["--full"]:
        said = site.run(KV, "backup", "create", "repo", *options, exits=7).stderr.decode()
        assert said.count("left out") == 1
        assert f"revision {revision} of plan of bucket docs" in said
    for backup in 3, 4:
        site.kv("restore", "repo", "--backup", backup, "-b", "docs", "--into", f"copy{backup}", exits=7)
        assert site.history("plan", f"copy{backup}") == [saved, b"current"]
    site.kv("versions", "delete", "plan", "-b", "docs", "--revision", revision)
    site.kv("backup", "create", "repo")


def test_damage_is_named_before_anything_is_restored(cluster):
    site, dice = cluster(1), random.Random(SEED)
    for name in "one", "two":
        site.kv("put", name, stdin=dice.randbytes(2 * MIB))
        site.kv("backup", "create", "repo", "-b", "default")
    files = {file: file.read_bytes() for file in sorted(site.dir.glob("repo/**/*")) if file.is_file()}
    files = {file: content for file, content in files.items() if file.parent.name != "completed"}
    assert len(files) == 10
    for file, intact in files.items():
        flipped, name = bytearray(intact), str(file.relative_to(site.dir / "repo"))
        flipped[dice.randrange(len(intact))] ^= dice.randrange(1, 256)
        swapped = dice.choice([it for it in files.values() if it != intact])
        for content in flipped, intact[:-1], swapped, None:
            file.write_bytes(content) if content else file.unlink()
            assert name in site.run(KV, "restore", "repo", "--into", "copy", exits=7).stderr.decode()
            assert 2 in site.doc("backup", "verify", "repo", exits=7)["damaged"]
        file.write_bytes(intact)
    site.kv("bucket", "show", "copy", exits=1)

    next(site.dir.glob("repo/1/parts/*/*")).write_bytes(b"")
    shutil.copytree(site.dir / "repo", site.dir / "with-empty-part")
    assert b"is a full one" in site.run(KV, "backup", "create", "with-empty-part", "-b", "default").stderr
    site.kv("backup", "verify", "with-empty-part", "--backup", "latest")
    shutil.rmtree(site.dir / "repo/1/parts")
    site.kv("backup", "create", "repo", "-b", "default", "--full", "--no-reuse")
    data = next(site.dir.glob("repo/3/*/data-*"))
    data.write_bytes(data.read_bytes()[::-1])
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=7)
    data.write_bytes(data.read_bytes()[::-1])
    (site.dir / "repo/1/notes.txt").write_text("not ours")
    site.kv("backup", "prune", "repo", "--keep-full", 1)
    assert site.doc("backup", "verify", "repo")["intact"] == [3]
    assert [it.name for it in site.dir.glob("repo/[12]/*")] == ["notes.txt"]
    print(f"each of {len(files)} files flipped, cut, swapped and removed: nothing was restored")


def test_killed_and_overlapping_commands_restore_no_wrong_value(cluster):
    source, target, dice = cluster(1), cluster(1), random.Random(SEED)
    repo, exports, seconds = source.dir / "repo", {}, {}
    kills = {"create": 0, "prune": 0, "restore": 0}

    def kill(site, name, *words):
        process = site.spawn(KV, *words)
        time.sleep(dice.uniform(0.2, 1) * seconds.get(name, 0.1))
        process.kill()
        kills[name] += process.wait() == -signal.SIGKILL

    def finish(site, name, *words):
        began = time.monotonic()
        site.kv(*words)
        seconds[name] = time.monotonic() - began

    def kept():
        return source.doc("backup", "verify", repo)["intact"]

    source.kv("backup", "create", repo)
    exports[1] = source.export()
    while min(kills.values()) < int(os.environ.get("KILLS", "2")):
        source.load("default", dice.sample(range(2_000), 300), len(exports))
        source.kv("put", f"film{dice.randrange(2)}", stdin=dice.randbytes(2 * MIB))
        create = ["backup", "create", repo] + ["--full"] * dice.randrange(2)
        prune = ["backup", "prune", repo, "--keep-full", 1]
        kill(source, "create", *create)
        kept()
        finish(source, "create", *create)
        kill(source, "prune", *prune)
        kept()
        assert {it.wait() for it in [source.spawn(KV, *words) for words in (create, prune, create)]} <= {0, 3}
        finish(source, "prune", *prune)
        exports = dict.fromkeys(kept(), source.export()) | exports

        number, before = dice.choice(kept()), target.export()
        restore = ["restore", repo, "--backup", number, "--existing", "replace", "--delete"]
        kill(target, "restore", *restore)
        assert not set(target.export()[:-1]) - {*before, *exports[number]}
        finish(target, "restore", *restore)
        assert target.export() == exports[number]
    assert not list(repo.glob("[0-9]*/**/*#*"))
    print(f"kills: {kills}; no wrong value was restored")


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


def test_a_prune_keeps_the_last_copy_of_a_lost_value(cluster):
    site = cluster(1)
    site.kv("put", "film", "note")
    film, _, lose = site.put_losable("film", "--sibling")
    site.kv("backup", "create", "repo")
    lose()
    site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    manifest = site.dir / "repo/manifests/1"
    manifest.rename(site.dir / "away")
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=7)
    (site.dir / "away").rename(manifest)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]
    site.kv("restore", "repo", "--backup", 1, "--existing", "replace")
    assert site.doc("backup", "create", "repo", "--full", "--no-reuse")["bytes"] > len(film)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [3]


def test_a_prune_advises_on_an_incomplete_backup_that_must_stay(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "other")
    site.kv("put", "key", "value", "-b", "other")
    _, _, lose = site.put_losable("film")
    site.kv("backup", "create", "repo")
    lose()
    site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    max(site.dir.glob("repo/1/*/data-*")).unlink()
    refused = site.run(KV, "backup", "prune", "repo", "--keep-full", 1, exits=7).stderr
    assert b"delete what kv repair ls names" in refused
    site.kv("delete", "film")
    site.kv("backup", "create", "repo")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["pruned"] == [1]


def test_a_prune_keeps_an_older_copy_of_a_lost_value_if_the_last_one_is_damaged(cluster):
    site = cluster(1)
    film, _, lose = site.put_losable("film")
    for _ in range(2):
        site.kv("backup", "create", "repo", "--full", "--no-reuse")
    lose()
    part = next(site.dir.glob("repo/2/parts/*/*"))
    part.write_bytes(part.read_bytes()[::-1])
    site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    refused = site.run(KV, "backup", "prune", "repo", "--keep-full", 1, exits=7).stderr.decode()
    assert "Restore what was lost" in refused
    assert "--accept-loss" in refused
    site.kv("restore", "repo", "--backup", 1, "--existing", "replace")
    assert site.kv("get", "film") == film
    site.kv("backup", "create", "repo", "--full", "--no-reuse")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [4]


def test_an_export_removes_the_file_of_a_killed_one_but_not_of_a_running_one(cluster):
    site = cluster(1)
    (site.dir / ".all.export-killed").write_text("half")
    with (site.dir / ".all.export-active").open("w") as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        site.kv("export", "all")
    assert [file.name for file in site.dir.glob(".all*")] == [".all.export-active"]


def test_names_and_settings_that_would_misplace_a_backup_are_refused(cluster):
    site = cluster(1)
    before = set(site.dir.iterdir())
    for name in "sftp:me@nas:/backups", "~/backups", "s3:/acme":
        site.kv("backup", "create", name, exits=2)
    keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_ENDPOINT_URL": "http://127.0.0.1:9"}
    for wrong in (
        {"AWS_ENDPOINT_URL": "127.0.0.1:9"},
        {"AWS_ACCESS_KEY_ID": "id\r"},
        {"AWS_SECRET_ACCESS_KEY": ""},
        {"AWS_READ_TIMEOUT": "500000000000y"},
        {"AWS_TIMEOUT": "18446744073709551615s 1000ms"},
    ):
        site.kv("backup", "create", "s3://acme/kv", exits=2, **keys | wrong)
    site.kv("backup", "create", "s3://acme?region=eu-west-1", exits=2, **keys)
    assert set(site.dir.iterdir()) == before

    (site.dir / "disk/lost+found").mkdir(parents=True)
    (site.dir / "disk").chmod(0o755)
    site.kv("put", "secret", "x")
    site.kv("backup", "create", "disk")
    assert not [file for file in site.dir.glob("disk/**/*") if file.is_file() and file.stat().st_mode & 0o077]


def test_the_steps_after_the_loss_of_a_cluster(cluster):
    old, new = cluster(1), cluster(1)
    repo = old.dir / "repo"
    old.load("default", range(10, 20))
    old.kv("backup", "create", repo)
    expected = old.export()
    old.kv("delete", "--prefix", "1", "--yes")
    assert b"lacks 10 of the 10 keys" in old.run(KV, "backup", "create", repo, exits=5).stderr

    new.kv("backup", "verify", repo, "--backup", "latest")
    new.kv("restore", repo, "--backup", "1999-12-31", exits=1)
    new.kv("restore", repo, "--backup", time.strftime("%Y-%m-%d", time.gmtime()))
    assert new.export() == expected
    new.kv("backup", "create", repo, "--full", "--no-reuse")
    assert new.doc("backup", "create", repo)["backup"] == 3


def test_a_lock_does_not_hide_an_emptied_cluster_and_expiry_does_not_look_like_one(cluster):
    site = cluster(1)
    for number in range(12):
        site.kv("put", f"session/{number}", "x", "--ttl", "3s")
    site.kv("backup", "create", "repo")
    until(lambda: not site.values())
    site.load("default", range(100, 130))
    site.kv("put", "lock", "one", "--ttl", "1h")
    site.kv("backup", "create", "repo")
    site.kv("delete", "--prefix", "1", "--yes")
    site.kv("put", "lock", "two", "--ttl", "1h")
    site.kv("backup", "create", "repo", exits=5)


def test_a_key_that_has_expired_and_was_written_again_does_not_hide_an_emptied_cluster(cluster):
    site = cluster(1)
    site.load("default", range(100, 130))
    site.kv("put", "session", "one", "--ttl", "5s")
    site.kv("backup", "create", "repo")
    site.kv("delete", "--prefix", "1", "--yes")
    until(lambda: not site.values())
    site.kv("put", "session", "two")
    site.kv("backup", "create", "repo", exits=5)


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


@pytest.mark.parametrize("are_new", [False, True])
def test_short_lived_keys_do_not_hide_an_emptied_cluster(cluster, are_new):
    site = cluster(1)
    site.load("default", range(100, 130))
    for step in ["backup", "sessions"] if are_new else ["sessions", "backup"]:
        if step == "backup":
            site.kv("backup", "create", "repo")
        else:
            for number in range(6):
                site.kv("put", f"session/{number}", "x", "--ttl", "5m")
    site.kv("delete", "--prefix", "1", "--yes")
    site.kv("backup", "create", "repo", exits=5)


def test_a_rewritten_key_with_a_long_ttl_is_no_lock(cluster):
    site = cluster(1)
    site.kv("bucket", "set", "default", "--ttl", "90d")
    site.load("default", [*range(100, 130), 200])
    site.kv("backup", "create", "repo")
    site.kv("delete", "--prefix", "1", "--yes")
    site.kv("put", "200", "updated")
    site.kv("backup", "create", "repo")


def test_restored_keys_with_a_ttl_count_as_present(cluster):
    site = cluster(1)
    site.kv("bucket", "set", "default", "--ttl", "90d")
    site.load("default", range(100, 130))
    site.kv("backup", "create", "repo")
    site.replace_disks(["n1"])
    site.eventually("backup", "create", "repo", exits=5)
    site.kv("restore", "repo", "--existing", "keep")
    assert b"lacks" not in site.run(KV, "backup", "create", "repo").stderr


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


def test_a_cut_pipe_removes_no_sibling(cluster):
    site = cluster(1)
    for value in "a", "b":
        site.kv("put", "twins", value, "--sibling")
    cut = b"".join(site.kv("export").splitlines(keepends=True)[:2])
    assert site.run(KV, "import", "--existing", "replace", stdin=cut, exits=None).returncode != 0
    assert site.values() == {"twins": ["a", "b"]}


def test_a_damaged_part_of_an_interrupted_run_is_stored_again(cluster):
    site = cluster(1)
    site.put_losable("film")
    site.kv("backup", "create", "repo")
    for marker in "manifests/1", "completed/1":
        (site.dir / "repo" / marker).unlink()
    [part] = site.dir.glob("repo/1/parts/*/*")
    part.write_bytes(b"")
    site.kv("backup", "create", "repo")
    site.kv("backup", "verify", "repo")

    part.write_bytes(b"")
    reader, writer = os.pipe()
    os.close(reader)
    for words, exits in (["backup", "verify", "repo", "--json"], 7), (["export"], 6):
        assert subprocess.call([KV, *words], stdout=writer, cwd=site.dir, env=site.environment) == exits
    os.close(writer)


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


@pytest.mark.parametrize("options", [(), ("--full",)])
def test_a_bucket_with_only_delete_markers_counts_as_emptied(cluster, options):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "suspended")
    site.load("docs", [f"doc/{number}" for number in range(30)])
    site.kv("delete", "--prefix", "doc/1", "--yes", "-b", "docs")
    site.kv("backup", "create", "repo")
    site.kv("backup", "create", "repo", *options)
    site.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    site.kv("put", "doc/1", "written again", "-b", "docs")
    assert b"19 of the 19 keys" in site.run(KV, "backup", "create", "repo", *options, exits=5).stderr


@pytest.mark.parametrize("options", [(), ("--full",)])
def test_empty_values_count_as_keys_of_a_bucket_with_versioning(cluster, options):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "suspended")
    site.load("docs", [f"doc/{number}" for number in range(12)])
    site.load("docs", [f"empty/{number}" for number in range(11)], "")
    site.kv("backup", "create", "repo")
    site.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    site.kv("backup", "create", "repo", *options)
    site.kv("delete", "--prefix", "empty/", "--yes", "-b", "docs")
    assert b"11 of the 11 keys" in site.run(KV, "backup", "create", "repo", *options, exits=5).stderr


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


@pytest.mark.parametrize("value", ["", "kept"])
def test_empty_values_and_old_versions_are_no_loss(cluster, value):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus")
    docs = site.connect().bucket("docs", text=True)
    for number in range(12):
        docs.put(f"doc/{number}", value)
    site.kv("backup", "create", "repo")
    site.kv("bucket", "set", "docs", "--versioning", "enabled")
    site.kv("backup", "create", "repo")
    site.kv("delete", "--prefix", "doc/", "--yes", "-b", "docs")
    for options in (), (), ("--full",), ():
        site.kv("backup", "create", "repo", *options)


def test_the_advice_on_damaged_backups_works(cluster):
    site = cluster(1)
    for value in "123":
        site.kv("put", "key", value)
        site.kv("backup", "create", "repo", "--full")
    (site.dir / "repo/manifests/2").unlink()
    pruning = site.run(KV, "backup", "prune", "repo", "--keep-full", 2, "--json")
    assert b"backup 2 stays, but does not count" in pruning.stderr
    assert json.loads(pruning.stdout)["kept"] == [1, 2, 3]
    next(site.dir.glob("repo/3/*/data-*")).write_bytes(b"damaged")
    assert b"Intact" not in site.run(KV, "backup", "verify", "repo", "--backup", "latest", exits=7).stderr
    assert b"Intact: 1." in site.run(KV, "backup", "verify", "repo", exits=7).stderr


def test_a_foreign_file_with_a_high_number_is_named(cluster):
    site = cluster(1)
    site.kv("backup", "create", "repo")
    (site.dir / "repo/pruned").mkdir()
    for file in "completed/20261231", "pruned/20261231":
        (site.dir / "repo" / file).touch()
        for command in "ls", "create":
            assert file.encode() in site.run(KV, "backup", command, "repo", exits=7).stderr
        (site.dir / "repo" / file).unlink()


def test_a_damaged_backup_that_stays_keeps_the_parts_that_it_has_reused(cluster):
    site = cluster(1)
    site.put_losable("film")
    for _ in range(2):
        site.kv("backup", "create", "repo", "--full")
    site.kv("backup", "prune", "repo", "--keep-full", 1)
    site.kv("backup", "create", "repo", "--full", "--no-reuse")
    data = next(site.dir.glob("repo/2/*/data-*"))
    data.rename(site.dir / "away")
    site.kv("backup", "prune", "repo", "--keep-full", 2)
    (site.dir / "away").rename(data)
    site.kv("backup", "verify", "repo")


def test_a_copy_keeps_its_old_backups_if_it_gets_the_marks_of_prunes_only_once(cluster):
    site = cluster(1)
    for left_out in (), ("pruned",), ("pruned",):
        for value in "12":
            site.kv("put", "key", value)
            site.kv("backup", "create", "repo", "--full")
        if not left_out:
            site.kv("backup", "prune", "repo", "--keep-full", 1)
        ignore = shutil.ignore_patterns(*left_out)
        shutil.copytree(site.dir / "repo", site.dir / "copy", ignore=ignore, dirs_exist_ok=True)
        site.kv("backup", "prune", "repo", "--keep-full", 1)
    assert site.doc("backup", "verify", "copy")["intact"] == [2, 3, 4, 5, 6]


def test_an_incremental_backup_notices_the_base_of_another_repository(cluster):
    site = cluster(1)
    for repository in "repo", "repo", "other":
        site.kv("put", "key", repository)
        site.kv("backup", "create", repository)
    shutil.copytree(site.dir / "other", site.dir / "repo", dirs_exist_ok=True)
    site.kv("backup", "verify", "repo", exits=7)
    site.kv("restore", "repo", "--existing", "replace", exits=7)


@contextlib.contextmanager
def paused(process, condition):
    """Stops a process as soon as the condition holds. It must not have ended by then."""
    while not condition():
        assert process.poll() is None
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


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


def test_a_backup_is_restorable_if_versioning_is_enabled_during_it(cluster):
    source, target = cluster(1), cluster(1)
    source.kv("put", "film", stdin=os.urandom(8 * MIB))
    source.kv("bucket", "create", "docs", "--rule", "consensus")
    source.kv("put", "report", "first", "-b", "docs")

    backup = source.spawn(KV, "backup", "create", "repo")
    with paused(backup, lambda: list(source.dir.glob("repo/1/parts/default/*"))):
        source.kv("bucket", "set", "docs", "--versioning", "enabled")
        source.kv("put", "report", "second", "-b", "docs")
    assert backup.wait() == 0
    target.kv("restore", source.dir / "repo")
    assert target.kv("get", "report", "-b", "docs") in (b"first", b"second")


def test_an_import_from_a_damaged_compressed_pipe_says_how_to_correct_its_keys(cluster):
    site = cluster(1)
    intact = gzip.compress(b"key,value\nbalance,1000\nother,1\n", compresslevel=0)
    failed = site.run(KV, "import", stdin=intact.replace(b"1000", b"9000"), exits=6)
    assert b"--existing replace" in failed.stderr
    site.kv("import", "--existing", "replace", stdin=intact)
    assert site.values() == {"balance": ["1000"], "other": ["1"]}


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_root_is_warned_in_the_backups_of_another_user(cluster):
    site = cluster(1)
    site.kv("backup", "create", "repo")
    for command in ("create", "repo", "--full"), ("prune", "repo", "--keep-full", "1"):
        site.run("chown", "-R", "65534", "repo")
        assert b"chown -R 65534" in site.run(KV, "backup", *command).stderr
    assert site.doc("backup", "verify", "repo")["intact"] == [2]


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


def test_stray_files_in_a_repository_stop_no_backup_and_no_prune(cluster):
    site = cluster(1)
    site.kv("put", "key", "value")
    site.kv("backup", "create", "repo")
    for folder in "1", "manifests":
        (site.dir / "repo" / folder / "Icon\r").touch()
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [2]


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


def test_a_backup_fails_if_its_directory_is_moved_meanwhile(cluster):
    site = cluster(1)
    site.kv("put", "film", stdin=os.urandom(8 * MIB))
    backup = site.spawn(KV, "backup", "create", "repo")
    with paused(backup, lambda: list(site.dir.glob("repo/1/parts/default/*"))):
        (site.dir / "repo").rename(site.dir / "moved")
    assert backup.wait() == 3


def test_puts_keep_avoiding_a_node_that_cannot_store_fragments(cluster):
    site = cluster(3)
    endpoint = site.gateway()["endpoint"]
    s3 = client(endpoint, site.key)
    s3.create_bucket(Bucket="films")
    (site.dir / "cluster/n1/log/fragments").rename(site.dir / "away")
    until(lambda: b"cannot store large values" in site.run(KV, "status", exits=None).stdout)
    # Longer than a node is avoided after a failed write. The gateway has no copy of the body with which to try again.
    time.sleep(12)
    answer = s3.put_object(Bucket="films", Key="film", Body=os.urandom(2 * MIB))
    assert answer["ResponseMetadata"]["RetryAttempts"] == 0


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


def test_a_prune_keeps_the_last_copies_of_siblings_that_were_lost_one_after_the_other(cluster):
    site = cluster(1)
    losses = [site.put_losable("film", "--sibling")[2] for _ in range(2)]
    site.kv("backup", "create", "repo")
    for lose in losses:
        lose()
        site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2, 3]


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


def test_a_full_backup_stores_a_damaged_part_again(cluster):
    site = cluster(1)
    site.put_losable("film")
    site.kv("backup", "create", "repo")
    [part] = site.dir.glob("repo/1/parts/default/*")
    intact = part.read_bytes()
    part.write_bytes(intact[:100] + b"damage" + intact[106:])

    assert site.doc("backup", "create", "repo", "--full", "--no-verify")["bytes"] < MIB
    site.kv("backup", "verify", "repo", "--backup", 2, exits=7)
    assert site.doc("backup", "create", "repo", "--full")["bytes"] > MIB
    site.kv("backup", "verify", "repo", "--backup", 3)

    # A listing shows that a file has become shorter, so this needs no verification.
    [part] = site.dir.glob("repo/3/parts/default/*")
    part.write_bytes(intact[:-100])
    assert site.doc("backup", "create", "repo", "--full", "--no-verify")["bytes"] > MIB
    site.kv("backup", "verify", "repo", "--backup", 4)

    for number, damage in (4, lambda part: part.write_bytes(b"")), (5, Path.unlink):
        damage(*site.dir.glob(f"repo/{number}/parts/default/*"))
        assert site.doc("backup", "create", "repo", "--full")["bytes"] > MIB
        site.kv("backup", "verify", "repo", "--backup", number + 1)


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


def test_a_lost_key_gets_no_state_from_a_deleted_bucket_of_the_same_name(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "app")
    site.kv("put", "film", "secret", "-b", "app")
    site.kv("backup", "create", "repo")
    site.kv("bucket", "delete", "app", "--force", "--yes")
    site.kv("bucket", "create", "app")
    _, _, lose = site.put_losable("film", "-b", "app")
    lose()
    site.kv("backup", "create", "repo", exits=7)
    site.kv("restore", "repo", "-b", "app", "--into", "copy", exits=7)
    site.kv("get", "film", "-b", "copy", exits=1)


def test_a_restore_names_a_lost_version_that_it_keeps(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    _, _, lose = site.put_losable("film", "-b", "docs")
    site.kv("put", "film", "new", "-b", "docs")
    site.kv("backup", "create", "repo")
    lose()
    assert b"film still has a lost version" in site.run(KV, "restore", "repo", "--existing", "keep").stderr


@pytest.mark.parametrize("pattern", ["repo/2/*/data-*", "repo/1/parts/*/*"])
def test_no_backup_builds_on_a_shortened_file(cluster, pattern):
    site = cluster(1)
    site.put_losable("film")
    for _ in range(2):
        site.kv("backup", "create", "repo", "--full")
    os.truncate(next(site.dir.glob(pattern)), 20)
    assert site.doc("backup", "create", "repo", "--no-verify")["kind"] == "full"
    site.kv("backup", "verify", "repo", "--backup", "latest")


@pytest.mark.parametrize("pattern", ["repo/1/*/keys-*", "repo/1/*/parts-*", "repo/manifests/1", "repo/manifests/2"])
def test_a_damaged_list_stops_only_the_backup_of_an_emptied_cluster(cluster, pattern):
    site = cluster(1)
    site.put_losable("film")
    site.load("default", [f"k{n}" for n in range(20)])
    for _ in range(2):
        site.kv("backup", "create", "repo")
    os.truncate(next(site.dir.glob(pattern)), 20)
    shutil.copytree(site.dir / "repo", site.dir / "copy")
    assert site.doc("backup", "create", "repo")["kind"] == "full"
    site.kv("backup", "verify", "repo", "--backup", "latest")
    assert site.doc("backup", "create", "repo")["kind"] == "incremental"

    for n in range(20):
        site.kv("delete", f"k{n}")
    assert b"may have lost keys" in site.run(KV, "backup", "create", "copy", exits=7).stderr
    assert not (site.dir / "copy/manifests/3").exists()


@pytest.mark.parametrize("pattern", ["repo/1/*/keys-*", "repo/manifests/1"])
def test_damage_of_the_only_backup_does_not_stop_that_of_expiring_keys(cluster, pattern):
    site = cluster(1)
    site.kv("put", "session", "open", "--ttl", "9m")
    site.kv("backup", "create", "repo")
    os.truncate(next(site.dir.glob(pattern)), 20)
    assert site.doc("backup", "create", "repo")["keys"] == 1


def test_a_prune_removes_half_written_files_of_an_unfinished_backup_after_its_checks(cluster):
    site = cluster(1)
    site.put_losable("film")
    for _ in range(3):
        site.kv("backup", "create", "repo", "--full", "--no-reuse")
    for file in "manifests/3", "completed/3":
        (site.dir / "repo" / file).unlink()
    part = next(site.dir.glob("repo/3/parts/*/*"))
    part = part.rename(f"{part}#1")
    (site.dir / "repo/3/Thumbs.db").touch()
    os.truncate(next(site.dir.glob("repo/2/*/data-*")), 20)
    prune = "backup", "prune", "repo", "--unfinished", "--keep-full"
    site.kv(*prune, 1, exits=7)
    assert part.exists()
    assert site.doc(*prune, 2)["bytes"] > 2 * MIB
    assert [it.name for it in site.dir.glob("repo/3/*")] == ["Thumbs.db"]


def test_a_bucket_with_five_replicas_is_backed_up_without_the_owners_of_its_configuration(cluster):
    site = cluster(5)
    site.kv("bucket", "create", "wide", "--rule", "consensus", "--n", 5)
    s3, rules = site.s3(), [{"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "a"}, "Expiration": {"Days": 9}}]
    s3.put_bucket_lifecycle_configuration(Bucket="wide", LifecycleConfiguration={"Rules": rules})
    backup = "backup", "create", "repo", "--bucket", "wide", "--timeout", "1s"
    site.eventually(*backup)
    site.kv("put", "new", "value", "-b", "wide")
    (key,) = site.kv("list", "-b", "s3_state", "bucket").decode().split()
    owners = [it["name"] for it in site.doc("ring", "where", key, "-b", "s3_state")["owners"]]
    site.kill(owners[:2])
    site.eventually(*backup, exits=7)
    assert b"has the S3 configuration" in site.run(KV, "backup", "prune", "repo", "--keep-full", 1).stderr

    for name in owners[:2]:
        site.start_node(name)
    site.eventually("delete", "new", "-b", "wide")
    site.eventually("restore", "repo", "--existing", "replace", exits=7)
    site.kv("restore", "repo", "--existing", "replace", "--prefix", "new")
    assert site.kv("get", "new", "-b", "wide") == b"value"
    assert site.s3().get_bucket_lifecycle_configuration(Bucket="wide")["Rules"] == rules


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


def remove_disks(file):
    """Makes a manifest like one of release 2c35ca4."""
    old_frame, checksum_header = file.read_bytes()[:-24], file.read_bytes()[-24:-16]
    manifest = json.loads(zstd.decompress(old_frame))
    del manifest["disks"]
    frame = zstd.compress(json.dumps(manifest).encode())
    file.write_bytes(frame + checksum_header + hash16(frame))


@pytest.mark.parametrize(("replaced", "kept"), [([], [3]), (["n1"], [1, 2, 3])])
def test_a_backup_by_an_earlier_release_does_not_hide_a_loss(cluster, replaced, kept):
    site = cluster(3)
    site.load("default", ["a", "b", "c"])
    site.kv("backup", "create", "repo")
    site.replace_disks(replaced)
    site.eventually("status")
    site.kv("backup", "create", "repo", "--full")
    remove_disks(site.dir / "repo/manifests/2")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == kept


@pytest.mark.parametrize("change", ["put", "delete", "rollback", "old version", "import", "new bucket"])
def test_a_prune_keeps_a_backup_from_before_the_upgrade_if_keys_are_missing_or_older(cluster, change):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    revisions = [site.kv("put", "plan", value, "-b", "docs").decode().strip() for value in ("old", "new")]
    commands = {
        "put": ["put b changed", "put plan newest -b docs"],
        "delete": ["delete b"],
        "rollback": [f"versions delete plan -b docs --revision {revisions[1]}"],
        "old version": [f"versions delete plan -b docs --revision {revisions[0]}", "put plan newest -b docs"],
        "import": ["import second --existing replace"],
        "new bucket": ["bucket delete docs --force --yes", "bucket create docs --rule set", "set add plan x -b docs"],
    }
    for value in "first", "second":
        site.load("default", ["a", "b", "c"], value)
        site.kv("export", value, "-b", "default")
    site.kv("import", "first", "--existing", "replace")
    site.kv("backup", "create", "repo")
    remove_disks(site.dir / "repo/manifests/1")
    for command in commands[change]:
        site.kv(*command.split())
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == ([2] if change == "put" else [1, 2])


def test_a_version_that_expires_after_a_backup_from_before_the_upgrade_is_no_loss(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "plan", "old", "-b", "docs", "--ttl", "3s")
    site.kv("put", "plan", "new", "-b", "docs")
    site.kv("backup", "create", "repo")
    remove_disks(site.dir / "repo/manifests/1")
    until(lambda: len(site.doc("versions", "ls", "plan", "-b", "docs")["keys"][0]["versions"]) == 1)
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [2]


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


def test_a_prefix_that_selects_nothing_is_reported(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    site.kv("export", "all.jsonl")
    # An unset variable lets the option take the next one as its value.
    for words in ["import", "all.jsonl"], ["export"]:
        assert b"no key begins with" in site.run(KV, *words, "--prefix", "--json").stderr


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


def test_a_directory_that_may_not_be_written_refuses_the_backup(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    site.kv("backup", "create", "repo")
    site.run("chmod", "-R", "a-w", "repo")
    site.callback(site.run, "chmod", "-R", "u+w", "repo")
    without_override = ["setpriv", "--bounding-set", "-dac_override"] if os.geteuid() == 0 else []
    site.run(*without_override, KV, "backup", "create", "repo", exits=5)


def test_a_restore_beside_too_many_siblings_advises_a_replacement(cluster):
    site = cluster(1)
    site.kv("put", "cart", "saved")
    site.kv("backup", "create", "repo")
    site.kv("delete", "cart")
    for number in range(64):
        site.kv("put", "cart", number, "--sibling")
    assert b"--existing replace" in site.run(KV, "restore", "repo", "--existing", "beside", exits=6).stderr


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


def test_a_prune_does_not_count_a_backup_whose_file_was_cut_short(cluster):
    site = cluster(1)
    site.load("default", range(200))
    for _ in range(3):
        site.kv("backup", "create", "repo", "--full")
    file = next(site.dir.glob("repo/2/*/data-*"))
    os.truncate(file, file.stat().st_size // 2)
    assert site.doc("backup", "prune", "repo", "--keep-full", 2)["kept"] == [1, 2, 3]


def test_the_first_backup_after_an_upgrade_may_have_recorded_a_loss(cluster):
    site = cluster(1)
    site.load("default", ["a", "b", "c"])
    site.kv("backup", "create", "repo")
    remove_disks(site.dir / "repo/manifests/1")
    site.kv("delete", "b")
    for _ in range(2):
        site.kv("backup", "create", "repo", "--full")
    accepted = site.run(KV, "backup", "prune", "repo", "--keep-full", 3, "--accept-loss")
    assert "needs --accept-loss again" in " ".join(accepted.stderr.decode().split())
    os.truncate(site.dir / "repo/manifests/2", 10)
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=7)
    assert (site.dir / "repo/1").exists()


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
