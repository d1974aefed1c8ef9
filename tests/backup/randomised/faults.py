"""Steps that kill, stop and wipe processes, and destroy fragments."""

import copy
import signal

import backups
import mirroring
import model
import writes
from model import SIBLINGS, versions_of


def kill_or_start_tool(world):
    tool = world.dice.choice(["mirror", "mirror", "watch", "gateway", "start"])
    world.note(tool)
    if tool == "gateway":
        index = world.dice.randrange(len(world.source.gateways))
        world.source.gateways[index].process.kill()
        world.source.gateways[index] = world.source.open_gateway()
    elif tool == "start":
        mirroring.heal_target(world)
        world.start_tools()
    else:
        world.kill(tool)


def stop_or_start_node(world):
    if world.source.down:
        world.source.heal()
    else:
        world.source.settle()
        how = world.dice.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGSTOP])
        world.source.stop_node(world.dice.choice(sorted(world.source.nodes)), how)
        world.note(*world.source.down)


def cut_target(world):
    if not world.target.down:
        world.target.stop_node("n1", world.dice.choice([signal.SIGKILL, signal.SIGSTOP]))


def replace_disk(world):
    name = world.dice.choice(sorted(world.source.nodes))
    world.note(name)
    world.source.settle()
    world.source.replace_disks([name])
    world.replaced_disks.add(name)
    mirroring.catch_up(world)


def draw_large(world, buckets):
    sizes = sorted({it.size for *_, it in versions_of(buckets) if it.is_large and not it.is_lost})
    return world.dice.choice(sizes) if sizes else None


def lose_value(world):
    # A loss matters most between two backups, which the steps' weights alone would rarely give.
    is_between_backups = world.dice.random() < 0.5
    if is_between_backups:
        backups.back_up(world)
    if size := draw_large(world, world.buckets):
        world.note(size)
        world.source.settle()
        # A value that is being copied meanwhile may or may not arrive.
        world.kill("mirror")
        world.source.lose(size)
        model.lose(world.buckets, size)
        if is_between_backups:
            backups.back_up(world)


def lose_copy(world):
    # Each start of the mirror is a scan. After two, its state says that every key is equal, so that the next one reads none.
    for _ in range(world.dice.choice([1, 2])):
        world.kill("mirror")
        mirroring.catch_up(world)
    if size := draw_large(world, {name: it for name, it in world.copies.items() if name in world.buckets}):
        world.note(size)
        world.kill("mirror")
        world.target.lose(size)
        model.lose(world.copies, size)
        # This stands for the nodes' background check, which would take minutes to get there.
        for name, key, version in versions_of(world.copies):
            if version.size == size:
                world.target.kv("repair", "key", key, "-b", name, exits=7)


def lose_cluster(world):
    """Replaces all disks of the source, tries a backup and the mirror, and recovers from the last backup."""
    backups.back_up(world)
    mirroring.catch_up(world)
    world.kill("mirror")
    world.kill("watch")
    backup, copies = world.repository.backups[-1], copy.deepcopy(world.copies)
    configurations = {name: it.configuration for name, it in world.buckets.items() if name != SIBLINGS}
    world.source.replace_disks(sorted(world.source.nodes))
    world.source.settle()
    world.replaced_disks |= set(world.source.nodes)
    for bucket in world.buckets.values():
        bucket.keys, bucket.configuration = {}, {}
    # An application writes before anybody notices, so the cluster is not empty.
    writes.put_anchor(world)
    backups.try_backup(world, is_full=False, reuses=True)

    world.source.kv("mirror", *world.to, "--once", exits=7)
    found = world.target.read_buckets(world.keys)
    assert all(found[name].keys == it.keys for name, it in copies.items()), "the loss was mirrored"
    assert all(world.target.read_configuration(name) == it for name, it in configurations.items()), "a setting was lost"

    backups.restore(world, backup)
    world.source.kv("mirror", *world.to, "--once", "--overwrite")
    world.copies = {}
    mirroring.check_target(world, 0)
