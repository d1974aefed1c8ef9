"""The costs of puts, gets and copying."""

import asyncio
import json
import random
import statistics
import subprocess
import time

from harness import MIB
from measure import heads, load, seaweedfs
from section import Section, busy_cpu_s, with_bucket

LOAD_S = 10


def long_history(setup):
    cluster, value = setup.deploy(), random.randbytes(1024)
    cluster.kv("bucket", "create", "history", "--rule", "consensus", "--versioning", "enabled")

    async def put_versions(bucket, count):
        for _ in range(count):
            await bucket.put(b"key", value)

    with_bucket(cluster, lambda bucket: put_versions(bucket, setup.size), "history")

    async def written_by_put(bucket):
        before = cluster.io_bytes("wchar")
        await bucket.put(b"key", value)
        # The third owner writes after the reply.
        await asyncio.sleep(0.2)
        written = cluster.io_bytes("wchar") - before
        await bucket.delete_version(b"key", (await bucket.versions(b"key"))[-1].revision)
        await asyncio.sleep(0.2)
        return written

    def put_version():
        # The median leaves out a put during which a node has prepared a segment.
        written = statistics.median(with_bucket(cluster, written_by_put, "history") for _ in range(5))
        return {"a put of 1 KiB: KB written": written / 1e3}

    return [put_version]


def competing_puts(setup):
    cluster, value, puts = setup.deploy(), random.randbytes(1_000_000), 32
    cluster.kv("bucket", "create", "history", "--rule", "consensus", "--versioning", "enabled")

    async def write(bucket, key):
        for _ in range(puts // setup.size):
            await bucket.put(key, value, deadline=60)

    def put_all():
        key = random.randbytes(8)
        with_bucket(cluster, lambda bucket: asyncio.gather(*(write(bucket, key) for _ in range(setup.size))), "history")

    def compete():
        return {"a put of 1 MB: CPU ms": busy_cpu_s(cluster, put_all) / puts * 1_000}

    return [compete]


def bench(setup, *words):
    """Runs `kv bench`, which makes its own cluster with the default partitions and mutual TLS."""
    command = [setup.binary, "bench", *words, "--nodes", "3", "--keys", str(setup.size), "--json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def small_values(setup):
    def get_and_put():
        figures = {}
        for workload in bench(setup, "run", "get", "put", "--time", f"{setup.shrunk(LOAD_S)}s")["workloads"]:
            [operation], name = workload["operations"], workload["settings"]["workload"]
            assert not any(operation["failures"].values()), operation["failures"]
            figures[f"{name}s per second"] = operation["per_second"]
            figures[f"a {name}: CPU µs"] = workload["servers"]["cpu_us_per_operation"]
        return figures

    def replace_node():
        [binary] = bench(setup, "move", "replace", "--calm", "1s")["binaries"]
        return {"replacing a node: keys copied per second": setup.size / binary["medians"]["copy_seconds"]}

    return [get_and_put, replace_node]


def beside_seaweedfs(setup):
    size, seconds = setup.size * 1024, setup.shrunk(LOAD_S // 2)
    connections = 32 if size < MIB else 4
    with_tls, in_plaintext = setup.deploy(), setup.deploy(plaintext=True)
    clients = {"TLS": with_tls.s3(), "plaintext": in_plaintext.s3()}
    clients["SeaweedFS"], _ = seaweedfs(with_tls)
    keys = [str(number) for number in range(8 * connections if size < MIB else connections)]
    for s3 in clients.values():
        load(s3, heads(s3, "PUT", keys, size), size, 1)

    def shares(method):
        rates = {}
        for name, s3 in clients.items():
            requests, began = heads(s3, method, keys, size), time.monotonic()
            rates[name] = load(s3, requests, size, connections, seconds) / (time.monotonic() - began)
        theirs = rates.pop("SeaweedFS")
        return {f"{method} in {name}: share of SeaweedFS's rate": rate / theirs for name, rate in rates.items()}

    def put():
        return shares("PUT")

    def get():
        return shares("GET")

    return [put, get]


SECTIONS = [
    Section("versions", "puts to a key with a long history", "versions", (99, 990), long_history),
    Section("writers", "competing puts to a key with versioning", "writers", (1, 16), competing_puts, can_shrink=False),
    Section(
        "small",
        "gets, puts and a node's replacement, with values of 256 bytes",
        "keys",
        (100_000, 1_000_000),
        small_values,
    ),
    Section("seaweedfs", "S3 puts and gets beside SeaweedFS", "KiB", (4, 65_536), beside_seaweedfs, can_shrink=False),
]
