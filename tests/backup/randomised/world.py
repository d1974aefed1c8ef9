"""The processes of one run, and the model of what they hold."""

import base64
import hashlib
import random
import time

from harness import KV, raw
from model import MIB, SIBLINGS, Bucket, Repository
from spelling import draw_keys

# The mirror refuses to delete keys from an empty source. No step deletes this key.
ANCHOR = "anchor"

# Gateways cache a bucket's configuration, and a node may need a moment to learn of a change.
CONVERGES_S = 20


def equal_soon(read, expected, what):
    end = time.monotonic() + CONVERGES_S
    while (found := read()) != expected and time.monotonic() < end:
        time.sleep(0.1)
    assert found == expected, f"{what}: {found} instead of {expected}"


class World:
    def __init__(self, seed, source, target):
        self.dice, self.source, self.target = random.Random(seed), source, target
        self.keys = draw_keys(self.dice, 5)
        self.serial = 0
        self.buckets = {SIBLINGS: Bucket()}
        self.copies = {}
        """The target's buckets when the mirror had last caught up."""
        self.are_copies_current = True
        self.repository = Repository()
        self.unseen_disks = set()
        """The nodes that were down during the last backup."""
        self.replaced_disks = set()
        """Those since the last backup."""
        self.to = target.as_target()
        self.mirror = self.watch = None
        self.history = [["start"]]

    def note(self, *details):
        self.history[-1].extend(details)

    def draw_size(self):
        self.serial += 1
        return self.serial + (MIB if self.dice.random() < 0.4 else 0)

    def draw_s3(self):
        return self.dice.choice(self.source.gateways).s3

    def send_xml(self, method, path, body):
        digest = base64.b64encode(hashlib.md5(body.encode()).digest()).decode()
        return raw(self.source, self.draw_s3(), method, path, body, {"Content-MD5": digest})

    def start_tools(self):
        if not self.mirror:
            self.mirror = self.source.start("mirror", *self.to)["process"]
            self.are_copies_current = False
        if not self.watch:
            with (self.source.dir / "events").open("a") as events:
                self.watch = self.source.spawn(KV, "watch", "--json", "--state", "watch-state", stdout=events)

    def kill(self, tool):
        if process := getattr(self, tool):
            assert process.poll() is None, f"the {tool} has ended with {process.returncode}"
            process.kill()
            process.wait()
            setattr(self, tool, None)
