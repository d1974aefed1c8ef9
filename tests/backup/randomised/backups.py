"""Steps that back up, prune and restore."""

import json
import time

import writes
from harness import KV
from model import SIBLINGS, versions_of
from world import ANCHOR, equal_soon


def back_up(world):
    has_lost_value = any(it.is_lost for *_, it in versions_of(world.buckets))
    is_full = world.dice.random() < (0.7 if has_lost_value else 0.5)
    reuses = not is_full or world.dice.random() < (0.3 if has_lost_value else 0.6)
    if has_lost_value:
        # Only all nodes together can tell that a value is lost.
        world.source.settle()
    if world.dice.random() < 0.2:
        kill_backup(world, is_full, reuses)
    if not try_backup(world, is_full, reuses):
        assert try_backup(world, is_full=True, reuses=False)
    # The service in the manual does this after every backup.
    if world.dice.random() < 0.4:
        prune(world)


def backup_command(is_full, reuses):
    return ["backup", "create", "repo", *["--full"] * is_full, *["--no-reuse"] * (not reuses)]


def gone_disks(world):
    """Since the last backup. The disk of a node that was down then is unknown, and counts if another is gone."""
    return len(world.replaced_disks | world.unseen_disks) if world.replaced_disks else 0


def add_backup(world, backup):
    backup.follows_loss = gone_disks(world) >= 2
    world.repository.backups.append(backup)
    world.replaced_disks.clear()
    world.unseen_disks = {world.source.down[0]} if world.source.down else set()


def kill_backup(world, is_full, reuses):
    process = world.source.spawn(KV, *backup_command(is_full, reuses))
    time.sleep(world.dice.uniform(0, 0.15))
    process.kill()
    process.wait()
    backup = world.repository.next_backup(world.buckets, is_full, reuses)
    if (world.source.dir / f"repo/manifests/{backup.number}").exists():
        add_backup(world, backup)


def try_backup(world, is_full, reuses):
    """Returns false if the backup is refused, as it must be."""
    backup = world.repository.next_backup(world.buckets, is_full, reuses)
    world.note(backup.number, is_full, reuses)
    if backup.number > 1 and reuses and world.repository.looks_lost(backup, gone_disks(world)):
        world.source.kv(*backup_command(is_full, reuses), exits=5)
        return False
    printed = world.source.kv(*backup_command(is_full, reuses), "--json", exits=7 if backup.left_out else 0)
    assert printed, "no backup was made"
    done = json.loads(printed)
    assert (done["backup"], done["keys"]) == (backup.number, len(backup.keys()))
    add_backup(world, backup)
    return True


def prune(world):
    if not world.repository.backups:
        return
    keep_full = world.dice.choice([1, 1, 2])
    verify = world.source.spawn(KV, "backup", "verify", "repo")
    command = ["backup", "prune", "repo", "--keep-full", keep_full]
    before_losses = {it.number - 1 for it in world.repository.backups[1:] if it.follows_loss}
    assert before_losses <= set(world.source.doc(*command)["kept"]), "the backup from before a loss was pruned"
    kept = world.source.doc(*command, "--accept-loss")["kept"]
    world.note(keep_full, kept)
    assert verify.wait() == 0, "a verify beside the prune has failed"
    assert world.repository.must_stay(keep_full) <= set(kept), "a backup that must stay was pruned"
    if not world.repository.backups[-1].left_out:
        assert world.repository.must_stay(keep_full) == set(kept), "too few backups were pruned"
    world.repository.backups = [it for it in world.repository.backups if it.number in kept]
    assert world.source.doc("backup", "verify", "repo")["intact"] == kept


def restore(world, backup=None):
    if not world.repository.backups:
        return
    backup = backup or world.dice.choice(world.repository.backups)
    world.note(backup.number)
    world.source.settle()
    words = ["restore", "repo", "--backup", backup.number, "--existing", "replace", "--delete"]
    process = world.source.spawn(KV, *words)
    read_meanwhile(world, process, backup)
    assert process.wait() == (7 if backup.left_out else 0)
    found = world.source.read_buckets(world.keys)
    for name, saved in backup.buckets.items():
        world.buckets[name] = check_restored(world, name, backup, found[name])
        configuration = world.buckets[name].configuration = dict(saved.configuration)
        if name != SIBLINGS:
            equal_soon(lambda name=name: world.source.read_configuration(name), configuration, "it is not restored")
    if ANCHOR not in world.buckets[SIBLINGS].keys:
        writes.put_anchor(world)


def read_meanwhile(world, process, backup):
    """Until the restore ends, reads the keys that have a value both before and after it. They must have one all the time."""
    bucket = world.source.bucket(SIBLINGS)
    keys = sorted(world.buckets[SIBLINGS].keys.keys() & backup.buckets[SIBLINGS].keys.keys())
    while keys and process.poll() is None:
        for key in keys:
            assert bucket.get(key.encode(), any_size=True, strict=True).versions, f"{key!r} is absent for a moment"


def check_restored(world, name, backup, found):
    """Returns the bucket's new state. The manual allows more versions than the backup has in two cases."""
    saved, before = backup.buckets[name], world.buckets.get(name)
    keeps_history = saved.versioning == "off" and before is not None and before.versioning != "off"
    assert found.versioning == (before if keeps_history else saved).versioning
    for key in {*saved.keys, *found.keys}:
        wanted, versions = saved.keys.get(key, []), found.keys.get(key, [])
        if any(it[:2] == (name, key) for it in backup.left_out):
            has_no_room = name != SIBLINGS and saved.versioning == "off" and versions
            assert has_no_room or set(wanted) <= set(versions), f"{key!r} lacks a restored version"
        elif keeps_history:
            current = found.current(key)
            assert [it.size for it in wanted] == ([current.size] if current else []), f"{key!r} is not restored"
            assert not (current and current.is_lost), f"{key!r} is still lost"
        else:
            assert versions == wanted, f"{key!r} is not restored"
    world.serial += 1
    found.generation = before.generation if before else world.serial
    return found
