"""Drives two clusters, gateways, a mirror, backups and a watch with random steps and faults, and compares them with a model.

SEED is the first seed, STEPS the length of each run, and RUN_SECONDS how long further seeds are started. A seed decides the steps, but
not the timing of the processes.
"""

import os
import time

from machine import Machine
from stores import Store
from support import SEED

STEPS = int(os.environ.get("STEPS", "80"))


def play(seed, planted=None):
    with Store() as source, Store() as target:
        machine = Machine(seed, source.begin(3, 2, planted), target.begin(1, 1, None))
        try:
            for _ in range(STEPS):
                machine.step()
            machine.finish()
        except Exception as error:
            log = [line for line in (source.dir / "log").read_text().splitlines() if line.startswith("kv")]
            steps = [f"{number:3} {step}" for number, step in enumerate(machine.history)]
            error.add_note("\n".join([f"SEED={seed}, keys {machine.keys}", *steps, *log[-20:]]))
            raise


def test_the_stores_hold_what_the_model_says():
    seed, end = SEED, time.monotonic() + int(os.environ.get("RUN_SECONDS", "0"))
    while seed == SEED or time.monotonic() < end:
        play(seed)
        seed += 1
    print(f"seeds {SEED} to {seed - 1}, {(seed - SEED) * STEPS} steps: no difference")
