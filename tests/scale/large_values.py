"""The costs of keeping erasure-coded values redundant."""

import itertools
import math
import os
import random
import re
import signal
import time
from datetime import datetime
from unittest import mock

from deployment import cpu_s, resident_mib
from harness import MIB
from measure import heads, load
from section import Section, busy_cpu_s, for_each_key

from kvorum import upload

CHANGES = 1_000
# Holders compare their placements once in this time.
IDLE_S = 60
GETS = 100
VISITS = "kvorum_large_value_visits_total"
SLOW_VISITS = "kvorum_large_value_slow_visits_total"
SENT = "kvorum_peer_sent_bytes_total"


class Values:
    """A cluster with erasure-coded values of one size. Small ones cost as much upkeep as large ones, and fit on a disk."""

    def __init__(self, setup, value_bytes, count, nodes=3):
        self.setup = setup
        self.value = random.randbytes(value_bytes)
        self.cluster = setup.deploy(nodes=nodes)
        # Peers dial the node with the highest id, so it takes longest to return from a crash. Ids are random.
        self.victim = max(self.cluster.ports, key=self.cluster.id_of)
        self.changes = setup.shrunk(CHANGES)
        self.numbers = itertools.count()
        self.put(count)
        self.settle()

    def settle(self):
        """Also waits for the visits that follow puts. Earlier releases lack that metric, and never stop visiting."""
        self.setup.settle(self.cluster)
        self.setup.seconds_until(lambda: self.cluster.metric("kvorum_large_values_unsettled") == 0)

    def put(self, count):
        """Adds values, and returns their keys."""
        keys = [f"{next(self.numbers):08}" for _ in range(count)]
        with mock.patch.object(upload, "INLINE_BYTES", 0):
            for_each_key(self.cluster, keys, lambda bucket, key: bucket.put(key, self.value))
        return keys

    def delete(self, keys):
        for_each_key(self.cluster, keys, lambda bucket, key: bucket.delete(key))

    def start_victim(self):
        """Returns the seconds until `kv status` exits with 0."""
        self.cluster.start_node(self.victim)
        return self.setup.seconds_until(self.cluster.is_healthy)

    def seconds_since_index_loaded(self):
        """Since the last start of a node has opened its store. That takes longer with more keys, whatever their values."""
        times = re.findall(r"^(\S+) .* store open ", (self.cluster.dir / "log").read_text(), re.MULTILINE)
        return time.time() - datetime.fromisoformat(times[-1]).timestamp()

    def idle(self):
        cluster, seconds = self.cluster, self.setup.shrunk(IDLE_S)
        cpu, sent = cpu_s(cluster.pids()), cluster.metric(SENT)
        visits = cluster.metric(SLOW_VISITS)
        time.sleep(seconds)
        return {
            "idle: CPU ms per second": (cpu_s(cluster.pids()) - cpu) / seconds * 1_000,
            "idle: bytes sent per second": (cluster.metric(SENT) - sent) / seconds,
            "idle: visits of the slow pass per minute": (cluster.metric(SLOW_VISITS) - visits) / seconds * 60,
            "idle: MiB of memory of a node": resident_mib(cluster.processes[self.victim].pid),
        }

    def idle_without_slow_pass(self):
        """The slow pass never ends. So this leaves out the samples in which one of its visits begins, and those next to them."""
        samples, end = [], time.monotonic() + self.setup.shrunk(IDLE_S)
        while time.monotonic() < end:
            samples.append((time.monotonic(), *self.cluster.metrics(SENT, SLOW_VISITS)))
            time.sleep(0.03)
        times, sent, visits = zip(*samples, strict=True)
        quiet = [at for at in range(2, len(samples) - 1) if visits[at - 2] == visits[at + 1]]
        rate = sum(sent[at] - sent[at - 1] for at in quiet) / sum(times[at] - times[at - 1] for at in quiet)
        return {"idle: bytes per second without the slow pass": rate}

    def visits_without_slow_pass(self):
        visits, slow_visits = self.cluster.metrics(VISITS, SLOW_VISITS)
        return visits - slow_visits

    def restart(self):
        self.cluster.stop_node(self.victim)
        before = self.visits_without_slow_pass()
        seconds = self.start_victim()
        return {
            "restart: s until healthy": seconds,
            "restart: s of that after loading the index": self.seconds_since_index_loaded(),
            "restart: visits, without the slow pass": self.visits_without_slow_pass() - before,
            "restart: MiB of memory after that": resident_mib(self.cluster.processes[self.victim].pid),
        }

    def kill(self):
        self.cluster.stop_node(self.victim, signal.SIGKILL)
        return {
            "kill -9: s until healthy": self.start_victim(),
            "kill -9: s of that after loading the index": self.seconds_since_index_loaded(),
        }

    def put_and_delete(self):
        """The CPU time includes the checks that follow the puts."""
        keys = []

        def put_and_settle():
            keys.extend(self.put(self.changes))
            self.settle()

        cpu = busy_cpu_s(self.cluster, put_and_settle)
        # Each of these values has one part, whose coding gives every node two fragments.
        left = self.cluster.metric("kvorum_fragments") - 6 * len(keys)
        self.delete(keys)
        freed_s = self.setup.seconds_until(lambda: self.cluster.metric("kvorum_fragments") <= left)
        return {"a put: CPU ms": cpu / len(keys) * 1_000, f"{len(keys):,} deletes: s until the space returns": freed_s}

    def remove_file(self):
        self.settle()
        nodes = [self.cluster.dir / "cluster" / name for name in self.cluster.ports]
        removed = next((nodes[0] / "log/fragments").rglob("*-*-*-??"))
        removed.unlink()
        folders = [node / "log/fragments" / subdirectory for node in nodes for subdirectory in ("", removed.name[:3])]
        places = [folder / removed.name for folder in folders]
        seconds = self.setup.seconds_until(lambda: any(place.exists() for place in places))
        return {"a removed file: s until it is rebuilt": seconds}

    def outage(self):
        old_keys = self.put(self.changes)
        self.cluster.stop_node(self.victim)
        self.put(self.changes)
        self.delete(old_keys)
        return {f"outage with {self.changes:,} puts and deletes: s until healthy": self.start_victim()}

    def replace_disk(self):
        self.settle()
        self.cluster.stop_node(self.victim)
        self.cluster.replace_disk(self.victim)
        seconds = self.start_victim()
        if seconds < math.inf:
            assert self.cluster.metric("kvorum_fragments") >= 6 * self.setup.size, "it was healthy too early"
        return {"a new disk: s until healthy": seconds}


def upkeep(setup):
    values = Values(setup, 4096, setup.size)
    # The deletes come late, so that no earlier measurement meets their fragments.
    return [
        values.idle,
        values.idle_without_slow_pass,
        values.restart,
        values.kill,
        values.remove_file,
        values.put_and_delete,
        values.outage,
        values.replace_disk,
    ]


def rebuild(setup):
    return [Values(setup, MIB + 1, setup.size).replace_disk]


def many_files(setup):
    values = Values(setup, 4096, 0, nodes=1)
    cluster = values.cluster
    while cluster.metric("kvorum_fragments") < setup.size:
        values.put(CHANGES)
    values.settle()

    def put():
        cpu = busy_cpu_s(cluster, lambda: values.put(values.changes))
        folders = os.walk(cluster.dir / "cluster/n1/log/fragments")
        return {
            "a put: CPU ms": cpu / values.changes * 1_000,
            "files in the largest directory": max(len(files) for _, _, files in folders),
        }

    return [put]


def many_nodes(setup):
    cluster, size = setup.deploy(nodes=setup.size), 2 * MIB
    s3, numbers = cluster.s3(), itertools.count()

    def get_once():
        # Nodes remember where the fragments of a value are, so each object is read only once.
        keys = [str(next(numbers)) for _ in range(setup.shrunk(GETS))]
        load(s3, heads(s3, "PUT", keys, size), size, 1)
        setup.settle(cluster)
        requests = heads(s3, "GET", keys, size)
        cpu = busy_cpu_s(cluster, lambda: load(s3, requests, size, 1))
        return {"a first get of 2 MiB: CPU ms": cpu / len(keys) * 1_000}

    return [get_once]


SECTIONS = [
    Section(
        "upkeep",
        "restarts, repairs and deletes among erasure-coded values of 4 KiB",
        "values",
        (20_000, 200_000),
        upkeep,
    ),
    Section("rebuild", "a new disk among erasure-coded values of 1 MiB", "values", (500, 5_000), rebuild),
    Section("files", "puts to one node with many fragment files", "fragments", (50_000, 500_000), many_files),
    Section("nodes", "S3 gets in a larger cluster", "nodes", (3, 24), many_nodes, can_shrink=False),
]
