"""Lets the mirror and the watch catch up, and compares everything with the model."""

import json
from collections import Counter

import model
from harness import KV
from model import SIBLINGS, Bucket, versions_of
from world import equal_soon


def catch_up(world):
    """Lets the mirror and the watch catch up, and compares both clusters with the model."""
    world.source.settle()
    heal_target(world)
    assert world.source.read_buckets(world.keys) == without_configuration(world.buckets), "the source differs"
    # Only a scan is sure to find a value that the target has just lost.
    if world.mirror and not any(it.is_lost for *_, it in versions_of(world.copies)) and world.dice.random() < 0.7:
        world.mirror.terminate()
        exit_code, world.mirror = world.mirror.wait(), None
    else:
        world.kill("mirror")
        read_copies(world)
        ended = world.source.run(KV, "mirror", *world.to, "--once", exits=None)
        exit_code = ended.returncode
        if exit_code != 0:
            world.note(ended.stderr.decode())
    check_target(world, exit_code)
    world.start_tools()
    expected = {key: [it.size for it in versions] for key, versions in world.buckets[SIBLINGS].keys.items()}
    equal_soon(lambda: watched(world), expected, "the watch has not reported the current values")


def heal_target(world):
    """Brings its only node back. After a restart it knows nothing of a value without fragments, until a repair finds that again."""
    if not world.target.down:
        return
    world.target.heal()
    for name, key, version in versions_of(world.copies):
        if version.is_lost:
            # The mirror may have replaced it meanwhile.
            world.target.kv("repair", "key", key, "-b", name, exits=None)


def read_copies(world):
    """Learns how far a killed mirror has come."""
    for name, found in world.target.read_buckets(world.keys).items():
        if name in world.copies:
            world.copies[name].keys = found.keys
    world.are_copies_current = True


def without_configuration(buckets):
    return {name: Bucket(it.versioning, keys=it.keys) for name, it in buckets.items()}


def check_target(world, exit_code):
    found, is_complete = world.target.read_buckets(world.keys), True
    world.note(exit_code)
    for name, bucket in world.buckets.items():
        before = world.copies.get(name)
        before = before if before and before.generation == bucket.generation else Bucket()
        assert found[name].versioning == bucket.versioning
        for key in {*bucket.keys, *found[name].keys}:
            source, copied = bucket.keys.get(key, []), found[name].keys.get(key, [])
            model.check_mirrored(source, before.keys.get(key, []), copied, world.are_copies_current)
            # After a restore, a key can have the same value in two versions, and each needs its copy. The null
            # version is not the copy of one with an id, nor the reverse.
            is_complete &= Counter(it.intact() for it in source) <= Counter(copied)
        if name != SIBLINGS:
            equal_soon(
                lambda name=name: world.target.read_configuration(name), bucket.configuration, "it is not mirrored"
            )
        found[name].generation = bucket.generation
    assert set(world.copies) <= set(found), "the mirror has deleted a bucket"
    assert exit_code == (0 if is_complete else 7), f"the source has {world.buckets}, and the target {found}"
    world.copies = found


def watched(world):
    """The sizes of each key's values, by the watch's last event. A killed watch may have left a part of a line."""
    latest = {}
    for line in (world.source.dir / "events").read_bytes().split(b"\n")[:-1]:
        event = json.loads(line[line.rindex(b'{"context"') :])
        latest[event["key"]] = sorted(it["bytes"] for it in event["values"])
    return {key: sizes for key, sizes in latest.items() if sizes}
