"""A prune removes no backup that may have the last copy of a value."""

import os
import shutil

import pytest
from harness import KV, MIB
from support import remove_field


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


def test_a_prune_keeps_the_last_copies_of_siblings_that_were_lost_one_after_the_other(cluster):
    site = cluster(1)
    losses = [site.put_losable("film", "--sibling")[2] for _ in range(2)]
    site.kv("backup", "create", "repo")
    for lose in losses:
        lose()
        site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2, 3]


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


@pytest.mark.parametrize(("replaced", "kept"), [([], [3]), (["n1"], [1, 2, 3]), (["n1", "n2"], [1, 2, 3])])
def test_a_backup_by_an_earlier_release_does_not_hide_a_loss(cluster, replaced, kept):
    site = cluster(3)
    site.load("default", ["a", "b", "c"])
    site.kv("backup", "create", "repo")
    site.replace_disks(replaced)
    site.eventually("status")
    site.kv("backup", "create", "repo", "--full")
    remove_field(site.dir / "repo/manifests/2", "disks")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2]
    assert site.doc("backup", "create", "repo", "--full").get("follows_loss", False) == (len(replaced) == 2)
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == kept


def test_a_backup_that_precedes_a_loss_keeps_the_one_with_what_it_has_left_out(cluster):
    site = cluster(1)
    site.load("default", range(30))
    _, _, lose = site.put_losable("film")
    site.kv("backup", "create", "repo")
    lose()
    site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    site.replace_disks(["n1"])
    site.eventually("status")
    site.load("default", range(30))
    assert site.doc("backup", "create", "repo", "--full")["follows_loss"]
    prune = "backup", "prune", "repo", "--keep-full", 1
    assert site.doc(*prune)["kept"] == [1, 2, 3]
    assert site.doc(*prune, "--accept-loss")["kept"] == [3]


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
    remove_field(site.dir / "repo/manifests/1", "disks")
    for command in commands[change]:
        site.kv(*command.split())
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == ([2] if change == "put" else [1, 2])


def test_a_value_that_was_left_out_before_an_upgrade_is_not_taken_for_deleted(cluster):
    site = cluster(1)
    _, _, lose = site.put_losable("film")
    site.kv("backup", "create", "repo")
    lose()
    site.kv("backup", "create", "repo", "--full", "--no-reuse", exits=7)
    for number in 1, 2:
        remove_field(site.dir / f"repo/manifests/{number}", "disks")
    site.kv("delete", "film")
    site.kv("backup", "create", "repo", "--full")
    assert site.doc("backup", "prune", "repo", "--keep-full", 1)["kept"] == [1, 2, 3]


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
    remove_field(site.dir / "repo/manifests/1", "disks")
    site.kv("delete", "b")
    for _ in range(2):
        site.kv("backup", "create", "repo", "--full")
    accepted = site.run(KV, "backup", "prune", "repo", "--keep-full", 3, "--accept-loss")
    assert "needs --accept-loss again" in " ".join(accepted.stderr.decode().split())
    os.truncate(site.dir / "repo/manifests/2", 10)
    site.kv("backup", "prune", "repo", "--keep-full", 1, exits=7)
    assert (site.dir / "repo/1").exists()
