"""Backups on real processes. KILLS sets how often each command is killed, and SEED when."""

import json
import os
import random
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
from harness import KV, MIB, client, until
from support import SEED, Cluster, Writers, change, contents, fill, paused, remove_field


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


@pytest.mark.parametrize("pattern", ["parts/*/*", "*/data-*"])
def test_damage_of_a_deleted_value_spares_the_later_backups(cluster, pattern):
    site = cluster(1)
    site.kv("put", "note", "first")
    site.kv("backup", "create", "repo")
    for change_of_key in ["put", "film"], ["put", "note"], ["delete", "film"]:
        site.kv(*change_of_key, stdin=os.urandom(2 * MIB))
        site.kv("backup", "create", "repo")
    next(site.dir.glob(f"repo/2/{pattern}")).write_bytes(b"damaged")
    report = site.doc("backup", "verify", "repo", exits=7)
    assert (report["intact"], report["damaged"]) == ([1, 4], [2, 3])
    for number, exits in (3, 7), (4, 0):
        site.kv("backup", "verify", "repo", "--backup", number, exits=exits)
        site.kv("restore", "repo", "--backup", number, "--existing", "replace", exits=exits)


@pytest.mark.parametrize(("pattern", "intact"), [("2/*/data-*", [1, 2, 3]), ("1/*/keys-*", [3])])
def test_damage_of_deletes_or_of_a_deleted_bucket_spares_the_later_backups(cluster, pattern, intact):
    site = cluster(1)
    site.kv("bucket", "create", "old")
    site.load("old", ["a", "b"])
    site.kv("backup", "create", "repo")
    for command in "delete a -b old", "bucket delete old --force --yes":
        site.kv(*command.split())
        site.kv("backup", "create", "repo")
    next(site.dir.glob(f"repo/{pattern}")).write_bytes(b"damaged")
    assert site.doc("backup", "verify", "repo", exits=7)["intact"] == intact
    for number in intact:
        site.kv("restore", "repo", "--backup", number, "--existing", "replace")


def test_a_backup_names_the_large_value_that_it_cannot_reach(cluster):
    site = cluster(3)
    site.put_losable("film")
    site.kill(["n3"])
    for file in site.dir.glob("cluster/n2/log/fragments/*"):
        file.unlink()
    assert b"failed at film" in site.run(KV, "backup", "create", "repo", "--timeout", "1s", exits=3).stderr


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


def test_an_incremental_backup_notices_the_base_of_another_repository(cluster):
    site = cluster(1)
    for repository in "repo", "repo", "other":
        site.kv("put", "key", repository)
        site.kv("backup", "create", repository)
    shutil.copytree(site.dir / "other", site.dir / "repo", dirs_exist_ok=True)
    site.kv("backup", "verify", "repo", exits=7)
    site.kv("restore", "repo", "--existing", "replace", exits=7)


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


@pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")
def test_root_is_warned_in_the_backups_of_another_user(cluster):
    site = cluster(1)
    site.kv("backup", "create", "repo")
    for command in ("create", "repo", "--full"), ("prune", "repo", "--keep-full", "1"):
        site.run("chown", "-R", "65534", "repo")
        assert b"chown -R 65534" in site.run(KV, "backup", *command).stderr
    assert site.doc("backup", "verify", "repo")["intact"] == [2]


def test_stray_files_in_a_repository_stop_no_backup_and_no_prune(cluster):
    site = cluster(1)
    site.kv("put", "key", "value")
    site.kv("backup", "create", "repo")
    for folder in "1", "manifests":
        (site.dir / "repo" / folder / "Icon\r").touch()
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [2]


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


def test_a_version_that_expires_after_a_backup_from_before_the_upgrade_is_no_loss(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    site.kv("put", "plan", "old", "-b", "docs", "--ttl", "3s")
    site.kv("put", "plan", "new", "-b", "docs")
    site.kv("backup", "create", "repo")
    remove_field(site.dir / "repo/manifests/1", "disks")
    until(lambda: len(site.doc("versions", "ls", "plan", "-b", "docs")["keys"][0]["versions"]) == 1)
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [2]


def test_a_prefix_that_selects_nothing_is_reported(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    site.kv("export", "all.jsonl")
    for words in ["import", "all.jsonl"], ["export"]:
        assert b"no key begins with" in site.run(KV, *words, "--prefix", "-x").stderr
        # An unset variable leaves the next option in the place of the value.
        assert b"needs a value" in site.run(KV, *words, "--prefix", "--json", exits=2).stderr


def test_a_directory_that_may_not_be_written_refuses_the_backup(cluster):
    site = cluster(1)
    site.kv("put", "greeting", "hello")
    site.kv("backup", "create", "repo")
    site.run("chmod", "-R", "a-w", "repo")
    site.callback(site.run, "chmod", "-R", "u+w", "repo")
    without_override = ["setpriv", "--bounding-set", "-dac_override"] if os.geteuid() == 0 else []
    site.run(*without_override, KV, "backup", "create", "repo", exits=5)
