"""Drives two clusters, gateways, a mirror, backups and a watch with random steps and faults, and compares them with a model.

SEED is the first seed, LENGTH the number of steps of each run, and RUN_SECONDS how long further seeds are started. A seed decides the
steps, but not the timing of the processes.
"""

import os
import time

import backups
import buckets
import faults
import mirroring
import writes
from stores import Store
from support import SEED
from world import World

LENGTH = int(os.environ.get("LENGTH", "80"))

# Each step with its weight.
STEPS = {
    writes.put_siblings: 8,
    writes.put_object: 14,
    writes.delete: 5,
    writes.delete_objects: 4,
    writes.delete_version: 2,
    writes.copy_object: 7,
    buckets.configure: 12,
    buckets.set_versioning: 3,
    buckets.create_bucket: 2,
    buckets.delete_bucket: 1,
    backups.back_up: 8,
    backups.prune: 4,
    backups.restore: 4,
    mirroring.catch_up: 6,
    faults.kill_or_start_tool: 3,
    faults.stop_or_start_node: 2,
    faults.cut_target: 1,
    faults.replace_disk: 0.7,
    faults.lose_value: 5,
    faults.lose_copy: 2,
    faults.lose_cluster: 0.7,
}


def play(seed, planted=None):
    with Store() as source, Store() as target:
        world = World(seed, source.begin(3, 2, planted), target.begin(1, 1, None))
        try:
            writes.put_anchor(world)
            buckets.create_bucket(world)
            for _ in range(LENGTH):
                [step] = world.dice.choices(list(STEPS), list(STEPS.values()))
                world.history.append([step.__name__])
                step(world)
            mirroring.catch_up(world)
            if world.repository.backups:
                source.kv("backup", "verify", "repo")
        except Exception as error:
            log = [line for line in (source.dir / "log").read_text().splitlines() if line.startswith("kv")]
            steps = [f"{number:3} {step}" for number, step in enumerate(world.history)]
            error.add_note("\n".join([f"SEED={seed}, keys {world.keys}", *steps, *log[-20:]]))
            raise


def test_the_stores_hold_what_the_model_says():
    seed, end = SEED, time.monotonic() + int(os.environ.get("RUN_SECONDS", "0"))
    while seed == SEED or time.monotonic() < end:
        play(seed)
        seed += 1
    print(f"seeds {SEED} to {seed - 1}, {(seed - SEED) * LENGTH} steps: no difference")
