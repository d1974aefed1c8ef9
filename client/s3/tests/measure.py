"""Measures the gateway on Linux. docs/reference/performance.md has the method and the results of `compare`.

Usage: KV=target/dist/kv python client/s3/tests/measure.py compare [SECONDS] | memory

`compare` needs SeaweedFS's `weed` in the PATH.
"""

import contextlib
import itertools
import json
import os
import random
import re
import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from deployment import cpu_s, free_ports
from harness import MIB, Site, client, code, peak_mib, until

BLOCK = memoryview(random.randbytes(4 * MIB))


def heads(s3, method, keys, size):
    """Requests with V4 signatures in their URLs. Signing them beforehand leaves the processors to the servers."""
    urls = (
        urlsplit(s3.generate_presigned_url(f"{method.lower()}_object", {"Bucket": "bench", "Key": key}, 86_400))
        for key in keys
    )
    length = size if method == "PUT" else 0
    return [
        f"{method} {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: {length}\r\n\r\n".encode()
        for url in urls
    ]


def load(s3, requests, size, connections, seconds=None):
    """Sends each request once, or repeats them for a time. Returns their number."""
    left, end = (itertools.cycle(requests), time.monotonic() + seconds) if seconds else (iter(requests), float("inf"))

    def work(_):
        count, sink = 0, bytearray(min(size, MIB))
        with socket.create_connection(("127.0.0.1", urlsplit(s3.meta.endpoint_url).port)) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while time.monotonic() < end and (head := next(left, None)):
                sent = size if head.startswith(b"PUT") else 0
                connection.sendall(head, socket.MSG_MORE if sent else 0)
                for at in range(0, sent, len(BLOCK)):
                    connection.sendall(BLOCK[: sent - at])
                answer, _, body = connection.recv(16384).partition(b"\r\n\r\n")
                assert answer.startswith(b"HTTP/1.1 200"), answer + body
                assert int(re.search(rb"(?i)content-length: (\d+)", answer)[1]) == size - sent
                missing = size - sent - len(body)
                while missing:
                    received = connection.recv_into(sink)
                    assert received, "the body is cut off"
                    missing -= received
                count += 1
        return count

    with ThreadPoolExecutor(connections) as pool:
        return sum(pool.map(work, range(connections)))


def kvorum(site):
    """Three nodes and a gateway. Returns a client and the process ids, the gateway's first."""
    gateway = site.cluster().gateway("--log-level", "warn")
    (s3 := client(gateway["endpoint"], site.key)).create_bucket(Bucket="bench")
    return s3, [gateway["process"].pid, *(node["pid"] for node in site.nodes.values())]


def seaweedfs(site):
    """A master, three volume servers that each keep a copy, and a filer with S3. The bucket has the option `fsync`."""
    identity = {
        "name": "bench",
        "credentials": [{"accessKey": site.key["access_key"], "secretKey": site.key["secret_key"]}],
        "actions": ["Admin"],
    }
    (site.dir / "weed.json").write_text(json.dumps({"identities": [identity]}))
    # Each server also listens 10,000 ports above its own.
    base = free_ports(6)
    master, pids = f"-master=127.0.0.1:{base}", []
    for port, command in enumerate(
        [
            "master -mdir={} -peers=none -defaultReplication=002 -telemetry=false",
            *[f"volume -dir={{}} -max=50 {master}"] * 3,
            f"filer -defaultStoreDir={{}} -defaultReplicaPlacement=002 {master} -s3 -s3.port={base + 5} -s3.ip.bind=127.0.0.1 -s3.port.iceberg=0 -s3.config=weed.json",
        ],
        base,
    ):
        (site.dir / str(port)).mkdir()
        process = site.spawn(
            "weed",
            "-logtostderr",
            *command.format(port).split(),
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            f"-port={port}",
        )
        site.callback(process.kill)
        pids.append(process.pid)
    s3 = client(f"http://127.0.0.1:{base + 5}", site.key)

    def is_up():
        with contextlib.suppress(Exception):
            code(s3.create_bucket, Bucket="bench")
            return s3.put_object(Bucket="bench", Key="probe", Body=b"x")

    until(is_up, 120)
    said = site.run("weed", "shell", master, stdin=b"fs.configure -locationPrefix=/buckets -fsync -apply\n").stdout
    assert re.search(rb'"fsync": +true', said), said
    return s3, pids


def compare(site, seconds=3):
    ours, theirs = kvorum(site), seaweedfs(site)
    sides = {"Kvorum": ours, "SeaweedFS": theirs}
    for size, connections, keys in [(4096, 32, 256), (2 * MIB, 8, 32), (64 * MIB, 4, 4)]:
        for method in ["PUT", "GET"]:
            requests = {
                name: heads(s3, method, [f"{size}-{n}" for n in range(keys)], size) for name, (s3, _) in sides.items()
            }
            results = {name: [] for name in sides}
            for turn, (name, (s3, pids)) in itertools.product(range(4), sides.items()):
                os.sync()
                began, cpu = time.monotonic(), cpu_s(pids)
                count = load(s3, requests[name], size, *((connections, seconds) if turn else (1,)))
                results[name].append((count / (time.monotonic() - began), (cpu_s(pids) - cpu) / (count * size / 1e9)))
            for name, turns in results.items():
                rate, cost = map(statistics.median, zip(*turns[1:], strict=True))
                print(
                    f"{method} {size >> 10:5} KiB {name:9} {rate:7.1f}/s {rate * size / 1e6:6.0f} MB/s {cost:6.1f} CPU s/GB",
                    flush=True,
                )
    against_native(site, ours[0])


def against_native(site, s3, size=256 * MIB):
    (site.dir / "large").write_bytes(bytes(BLOCK) * (size // len(BLOCK)))
    for method, native in [("PUT", "put native --file large"), ("GET", "get native >/dev/null")]:
        requests, ratios = heads(s3, method, ["large"], size), []
        for _ in range(5):
            began = time.monotonic()
            site.run("sh", "-c", f"{Path(os.environ['KV']).resolve()} {native} -b bench")
            between = time.monotonic()
            load(s3, requests, size, 1)
            ratios.append((between - began) / (time.monotonic() - between))
        print(f"{method} of 256 MiB: {statistics.median(ratios):.0%} of the native client's rate")


def memory(site, puts=16, size=1 << 30):
    """64 transfers at once. Half of the gets read a native value, whose pieces are larger."""
    s3, pids = kvorum(site)
    load(s3, heads(s3, "PUT", ["s3"], size), size, 1)
    site.kv("put", "native", "-", "-b", "bench", stdin=bytes(size))
    gets = heads(s3, "GET", ["s3", "native"] * 32, size)[puts:]
    load(s3, gets + heads(s3, "PUT", map(str, range(puts)), size), size, 64)
    print(
        f"{puts} puts and {len(gets)} gets of {size >> 20} MiB at once: the gateway's peak is {peak_mib(pids[0]):.0f} MiB"
    )
    assert peak_mib(pids[0]) < 512


if __name__ == "__main__":
    with Site() as temporary:
        {"compare": compare, "memory": memory}[sys.argv[1]](temporary, *map(int, sys.argv[2:]))
