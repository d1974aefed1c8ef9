"""Runs that take minutes, for a release build: ``pytest -s tests/backup/long.py``. They check results, and only print times."""

import asyncio
import contextlib
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import EVERYTHING, KV, MIB, metrics, peak_mib, until
from measure import seaweedfs
from support import Cluster, change, contents, fill

import kvorum


def timed(site, *words):
    """The command's document, its seconds, and its peak memory in MiB."""
    began, peak = time.monotonic(), 0
    process = site.spawn(KV, *words, "--json", stdout=subprocess.PIPE)
    while process.poll() is None:
        with contextlib.suppress(OSError, IndexError):
            peak = peak_mib(process.pid)
        time.sleep(0.02)
    assert process.returncode == 0, (site.dir / "log").read_text()[-2000:]
    return json.load(process.stdout), time.monotonic() - began, round(peak)


def rate(site, *words):
    return site.doc("bench", "run", *words)["workloads"][0]["operations"][0]["per_second"]


def total(site, metric):
    return sum(metrics(f"http://127.0.0.1:{node['admin_port']}")[metric] for node in site.nodes.values())


def put_random(bucket, numbers):
    """Values of 256 bytes that, unlike those of ``kv bench``, cannot be compressed."""

    def put(first):
        bucket.put_batch([kvorum.put_item(b"key/%012d" % n, os.urandom(256)) for n in numbers[first : first + 250]])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(put, range(0, len(numbers), 250)))


@pytest.mark.parametrize("content", ["1,000,000 keys of 256 bytes", "16 values of 64 MiB"])
def test_cost_of_encryption(content):
    with Cluster() as site:
        bucket = site.cluster(3).connect().bucket()
        if "keys" in content:
            put_random(bucket, range(1_000_000))
        else:
            for number in range(16):
                site.kv("put", f"film-{number}", stdin=os.urandom(64 * MIB))
        (site.dir / "secret").write_text("the passphrase of a test")
        kinds = {"plain": [], "encrypted": ["--passphrase-file", "secret"]}
        seconds = {kind: [] for kind in kinds}
        for _ in range(7):
            for kind, options in kinds.items():
                seconds[kind].append(timed(site, "backup", "create", kind, *options)[1])
                shutil.rmtree(site.dir / kind)
    plain, encrypted = map(statistics.median, seconds.values())
    print(f"\n{content}: {plain:.2f} s plain, {encrypted:.2f} s encrypted: {encrypted / plain - 1:+.0%}")


@pytest.mark.parametrize("keys", [100_000, 1_000_000])
def test_speed(keys, tmp_path):
    with Cluster() as site:
        new_keys = rate(site.cluster(3), "new-keys", "--count", keys, "--keys", 128)
    with Cluster() as source:
        bucket = source.cluster(3).connect().bucket()
        put_random(bucket, range(keys))
        full, full_s, full_mib = timed(source, "backup", "create", tmp_path)
        put_random(bucket, random.sample(range(keys), keys // 100))
        part, part_s, part_mib = timed(source, "backup", "create", tmp_path)
        assert (part["changed"], part["keys"]) == (keys // 100, full["keys"])
        assert part["bytes"] <= 0.03 * full["bytes"]
    with Cluster() as target:
        done, restore_s, restore_mib = timed(target.cluster(3), "restore", tmp_path)
        assert done["written"] == full["keys"] == keys
    print(
        f"{full['keys']} keys: full {full['keys'] / full_s:.0f} keys/s, {full['bytes'] / MIB:.0f} MiB; incremental {part['bytes'] / full['bytes']:.1%} of the bytes, "
        f"{part_s / full_s:.0%} of the time; restore {full['keys'] / restore_s / new_keys:.0%} of new-keys ({new_keys:.0f}/s); "
        f"memory {full_mib}, {part_mib} and {restore_mib} MiB"
    )


def test_an_unchanged_large_value_is_not_read_again(cluster):
    source, target = cluster(3), cluster(1)
    source.run("sh", "-c", f"head -c {1 << 30} /dev/urandom >film")
    source.kv("put", "film", "--file", "film")
    _, first_s, first_mib = timed(source, "backup", "create", "repo")
    for file in source.dir.glob("cluster/*/log/fragments/*"):
        file.write_bytes(b"")
    assert source.run(KV, "get", "film", exits=None).returncode != 0, "a read would now fail"
    later = [source.doc("backup", "create", "repo", *options)["bytes"] for options in ([], ["--full"])]
    source.kv("backup", "prune", "repo", "--keep-full", 1)
    _, restore_s, restore_mib = timed(target, "restore", source.dir / "repo")
    target.kv("get", "film", "--file", "film")
    target.run("cmp", "film", source.dir / "film")
    print(
        f"1 GiB: backup {first_s:.1f} s, {first_mib} MiB; restore {restore_s:.1f} s, {restore_mib} MiB; later backups read nothing and store {later} bytes"
    )


def test_seaweedfs(cluster):
    source, target = cluster(3), cluster(1)
    aws, s3 = source.aws(seaweedfs(source)[0]), source.s3()
    fill(source, s3)
    for _ in range(2):
        source.kv("backup", "create", "s3://bench/kv", "--full", **aws)
    change(source, s3)
    source.kv("backup", "create", "s3://bench/kv", **aws)
    assert source.doc("backup", "prune", "s3://bench/kv", "--keep-full", 1, **aws)["kept"] == [2, 3]
    target.kv("restore", "s3://bench/kv", **aws)
    assert contents(target, target.s3()) == contents(source, s3)


def test_watch_latency(cluster):
    site, times = cluster(3), []
    bucket = site.connect().bucket(text=True)
    bucket.put("first", "x")
    events = site.start("watch")["process"].stdout
    for number in range(100):
        time.sleep(random.uniform(0, 0.2))
        began = time.monotonic()
        bucket.put(f"k{number}", "x")
        assert json.loads(events.readline())["key"] == f"k{number}"
        times.append(1000 * (time.monotonic() - began))
    print(f"from a put to its event: median {statistics.median(times):.0f} ms, longest {max(times):.0f} ms")


class Link:
    """Relays TCP connections with a delay of 100 ms in each direction. While it is cut, their bytes vanish."""

    def __init__(self):
        self.is_cut, self.loop = False, asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def to(self, port):
        async def relay(reader, writer):
            with contextlib.suppress(OSError), contextlib.closing(writer):
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(self.carry(reader, far_writer), self.carry(far_reader, writer))

        server = asyncio.run_coroutine_threadsafe(asyncio.start_server(relay, "127.0.0.1", 0), self.loop).result()
        return server.sockets[0].getsockname()[1]

    async def carry(self, reader, writer):
        has_lost = False
        while data := await reader.read(MIB):
            has_lost |= self.is_cut
            if not has_lost:
                self.loop.call_later(0.1, writer.write, data)
        self.loop.call_later(0.1, writer.close)


@pytest.fixture
def remote():
    """Three nodes that clients reach only over a link, with TLS."""
    with Cluster() as site:
        site.link, ports = Link(), {f"n{n}": 18400 + 10 * n for n in (1, 2, 3)}
        site.kv(
            "cluster", "init", "--out", "west", *(f"--node={name}=127.0.0.1:{port}" for name, port in ports.items())
        )
        relays = {f"127.0.0.1:{port + 1}": f"127.0.0.1:{site.link.to(port + 1)}" for port in ports.values()}
        for file in site.dir.glob("west/*/*.toml"):
            text = file.read_text()
            for address, relay in relays.items():
                text = text.replace(address, relay)
            file.write_text(re.sub(r'"(\w{32}@)', r'"tls://\1', text.replace("0.0.0.0", "127.0.0.1")))
        for name in ports:
            site.spawn(KV, "node", "start", f"west/{name}")
        config = (site.dir / "west/client").rename(site.dir / "kvorum") / "config.toml"
        site.environment["XDG_CONFIG_HOME"] = str(site.dir)
        site.eventually("status")
        (site.dir / "token").write_bytes(site.kv("auth", "create", "mirror", "--bucket", EVERYTHING))
        site.to = "--to", config, "--to-token-file", site.dir / "token"
        yield site


def test_mirror_lag(cluster, remote, monkeypatch):
    source = cluster(3)
    peak = rate(source, "put")
    mirror = source.start("mirror", *remote.to, "--state", "state", "--admin", "127.0.0.1:0")
    until(lambda: metrics(mirror["admin"])["kvorum_mirror_scans_total"], 300)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(remote.dir))
    here, there = source.connect().bucket(), remote.enter_context(kvorum.connect(deadline=30)).bucket()

    def probe(key):
        """The time until a read over the link finds a put, without the answer's way back."""
        here.put(key, b"x")
        began = time.monotonic()
        while not there.get(key).values:
            pass
        return time.monotonic() - began - 0.1

    with ThreadPoolExecutor(64) as pool:
        load = pool.submit(
            rate, source, "put", "--no-load", "--rate", int(0.4 * peak), "--in-flight", 512, "--time", "60s"
        )
        probes, reported = [], []
        while not load.done():
            probes.append(pool.submit(probe, b"probe/%d" % len(probes)))
            reported.append(metrics(mirror["admin"])["kvorum_mirror_lag_seconds"])
            time.sleep(0.15)
    mirror["process"].terminate()
    assert mirror["process"].wait() == 0
    assert source.doc("mirror", *remote.to, "--state", "state", "--once")["written"] == 0
    lag, reported = (statistics.quantiles(it, n=100) for it in ([it.result() for it in probes], reported))
    print(
        f"at {load.result():.0f} puts/s, {load.result() / peak:.0%} of the peak: lag p50 {lag[49]:.2f} s, p99 {lag[98]:.2f} s; the metric's p99 is {reported[98]:.2f} s"
    )


def test_mirror_after_a_cut(cluster, remote):
    source, seconds = cluster(3), int(os.environ.get("CUT_SECONDS", "600"))

    def start(bucket):
        return source.start("mirror", *remote.to, "--state", bucket, "-b", bucket)["process"]

    # One mirror runs throughout. The other is killed, so only a scan can find its deletes.
    mirrors = {}
    for bucket in "running", "killed":
        source.kv("bucket", "create", bucket)
        source.load(bucket, range(1000, 2000))
        mirrors[bucket] = start(bucket)
    until(lambda: remote.export() == source.export())
    remote.link.is_cut, end = True, time.monotonic() + seconds
    mirrors["killed"].kill()
    for bucket in mirrors:
        source.kv("delete", "--prefix", "11", "-b", bucket, "--yes")
        source.load(bucket, range(1900, 2100), "new")
    until(lambda: total(source, "kvorum_tombstones_reclaimed_total") >= 3 * 200, 600)
    time.sleep(max(0, end - time.monotonic()))
    remote.link.is_cut, healed = False, time.monotonic()
    start("killed")
    until(lambda: remote.export() == source.export(), 120)
    print(
        f"identical {time.monotonic() - healed:.0f} s after a cut of {seconds} s, in which 200 keys were deleted and their tombstones collected"
    )
