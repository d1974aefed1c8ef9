"""Two gateways under load, while a gateway and a node are killed at random moments. KILLS sets the rounds, and SEED their timing."""

import contextlib
import http.client
import itertools
import os
import random
import shutil
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from botocore.exceptions import BotoCoreError, ClientError
from harness import KV, MIB, Site, client, code, until

FAILURES = (BotoCoreError, ClientError)


def content(number):
    """The bytes of a write, which show its number."""
    return number.to_bytes(8) * [100, MIB // 4, 6 * MIB // 8][number % 3]


class Load:
    def __init__(self, clients):
        self.clients, self.stop, self.counts, self.numbers = clients, threading.Event(), Counter(), itertools.count(1)

    def any(self):
        return random.choice(self.clients)

    def write(self, at, number):
        data = content(number)
        if len(data) < 5 * MIB:
            return self.any().put_object(**at, Body=data)
        upload = at | {"UploadId": self.any().create_multipart_upload(**at)["UploadId"]}
        halves = enumerate([data[: 5 * MIB], data[5 * MIB :]], 1)
        parts = [
            {"PartNumber": n, "ETag": self.any().upload_part(**upload, PartNumber=n, Body=it)["ETag"]}
            for n, it in halves
        ]
        return self.any().complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})

    def read(self, at):
        """The number of the write that a key holds; 0 for none."""

        def attempt():
            s3 = self.any()
            with contextlib.suppress(*FAILURES):
                try:
                    data = s3.get_object(**at)["Body"].read()
                except s3.exceptions.NoSuchKey:
                    return [0]
                is_whole = data == content(number := int.from_bytes(data[:8]))
                assert is_whole, f"{at} is partial"
                return [number]

        return until(attempt)[0]

    def writer(self, name):
        """Writes each key three times. Returns what each may hold: its last acknowledged write, or one with an unknown outcome."""
        possible = {}
        while not self.stop.is_set():
            at, acknowledged, unknown = {"Bucket": "load", "Key": f"{name}/{len(possible)}"}, 0, set()
            for number in (next(self.numbers) * (random.random() < 0.8) for _ in range(3)):
                try:
                    self.write(at, number) if number else self.any().delete_object(**at)
                    acknowledged = number
                except FAILURES:
                    unknown.add(number)
                self.counts["unknown" if number in unknown else "acknowledged"] += 1
                possible[at["Key"]] = unknown | {acknowledged}
                assert self.read(at) in possible[at["Key"]], f"{at} has lost a write"
        return possible

    def racer(self):
        def put(key, number):
            with contextlib.suppress(BotoCoreError):
                return code(self.any().put_object, Bucket="load", Key=key, Body=content(number), IfNoneMatch="*")
            return "unknown"

        possible, numbers = {}, [3 * n + (n % 8 == 0) for n in range(1, 17)]
        with ThreadPoolExecutor(16) as pool:
            while not self.stop.is_set():
                key = f"race/{len(possible)}"
                results = dict(zip(numbers, pool.map(put, [key] * 16, numbers), strict=True))
                winners = {number for number, result in results.items() if result is None}
                assert len(winners) <= 1, results
                possible[key] = winners or {0} | {
                    number for number, result in results.items() if result != "PreconditionFailed"
                }
                self.counts["races won"] += len(winners)
        return possible


def test_kills_lose_no_object_and_leak_no_space():
    timing, options = random.Random(os.environ.get("SEED", "1")), ("--put-timeout", "15s", "--lifecycle-day", "1s")
    with Site() as site, ThreadPoolExecutor() as pool:
        gateways = [site.cluster(4).gateway(*options), site.gateway(*options)]
        load = Load([client(gateway["endpoint"], site.key) for gateway in gateways])
        load.any().create_bucket(Bucket="load")
        workers = [pool.submit(load.racer), *(pool.submit(load.writer, name) for name in "abc")]
        try:
            for _ in range(int(os.environ.get("KILLS", "3"))):
                node, victim = timing.choice(sorted(site.nodes)), timing.randrange(2)
                time.sleep(timing.uniform(0.3, 1.5))
                os.kill(site.nodes[node]["pid"], signal.SIGKILL)
                time.sleep(timing.random())
                gateways[victim]["process"].kill()
                gateways[victim]["process"].wait()
                gateways[victim] = site.gateway(*options, port=urlsplit(gateways[victim]["endpoint"]).port)
                site.restart(node)
            until(
                lambda: (
                    min(load.counts["acknowledged"], load.counts["races won"]) > 2 or any(it.done() for it in workers)
                )
            )
        finally:
            load.stop.set()
        written = [item for worker in workers for item in worker.result().items()]
        # The load may have left no large object, and then the wait for zero fragments would prove nothing.
        until(lambda: code(load.any().put_object, Bucket="load", Key="large", Body=content(1)) is None)
        until(lambda: site.fragments() > 0)
        for key, possible in [*written, ("large", {1})]:
            at = {"Bucket": "load", "Key": key}
            assert load.read(at) in possible, f"{key} has lost a write"
            until(lambda at=at: code(load.any().delete_object, **at) is None)
        abandoned = site.kv("uploads", "ls", "-b", "load").count(b"/")
        rule = {"Status": "Enabled", "Prefix": "", "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
        load.any().put_bucket_lifecycle_configuration(Bucket="load", LifecycleConfiguration={"Rules": [rule]})
        until(lambda: site.fragments() == 0, 900)
        print(f"{dict(load.counts)}; the space of {abandoned} abandoned uploads has returned")


def test_a_call_is_completed_although_its_client_disconnects():
    with Site() as site:
        s3, at = client(site.cluster(1).gateway()["endpoint"], site.key), {"Bucket": "files", "Key": "empty"}
        s3.create_bucket(Bucket="files")
        at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
        etag = s3.upload_part(**at, PartNumber=1, Body=b"")["ETag"]
        site.impair_only_node(sync_ms=200)
        url = urlsplit(s3.generate_presigned_url("complete_multipart_upload", at))
        part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
        with contextlib.closing(http.client.HTTPConnection(url.netloc)) as connection:
            connection.request(
                "POST", f"{url.path}?{url.query}", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"
            )
        # An upload that stayed open could be completed again, and would then replace a newer object.
        until(lambda: code(s3.list_parts, **at) == "NoSuchUpload")
        assert s3.head_object(Bucket="files", Key="empty")["ContentLength"] == 0


def test_a_large_put_that_begins_just_after_a_node_has_died_succeeds():
    with Site() as site:
        s3, at = client(site.cluster().gateway()["endpoint"], site.key), {"Bucket": "files", "Key": "film"}
        s3.create_bucket(Bucket="files")
        s3.put_object(**at, Body=content(2))
        os.kill(site.nodes["n2"]["pid"], signal.SIGKILL)
        s3.put_object(**at, Body=content(5))
        assert s3.get_object(**at)["Body"].read() == content(5)


def test_a_multi_delete_ends_after_the_timeout():
    with Site() as site:
        s3 = client(site.cluster(1).gateway("--timeout", "2s")["endpoint"], site.key)
        s3.create_bucket(Bucket="files")
        rows = "".join(f"{number},x\n" for number in range(1_000))
        site.kv("import", "-b", "files", stdin=f"key,value\n{rows}".encode())
        # Each round of deletes succeeds, but all of them together would take many times the timeout.
        site.impair_only_node(sync_ms=300)
        until(lambda: code(s3.head_object, Bucket="files", Key="0") is None)
        done = s3.delete_objects(Bucket="files", Delete={"Objects": [{"Key": str(it)} for it in range(1_000)]})
        assert done["Errors"][-1].items() >= {"Key": "999", "Code": "SlowDown"}.items()
        assert site.kv("get", "999", "-b", "files") == b"x"


def test_a_lifecycle_rule_can_be_removed_on_a_full_disk():
    with Site() as site:
        s3, rule = client(site.cluster(1).gateway()["endpoint"], site.key), {"Prefix": "", "Status": "Enabled"}
        s3.create_bucket(Bucket="files")
        rules = {"Rules": [rule | {"Expiration": {"Days": 1}}]}
        s3.put_bucket_lifecycle_configuration(Bucket="files", LifecycleConfiguration=rules)
        site.impair_only_node(is_full=True)
        until(lambda: code(s3.put_object, Bucket="files", Key="a", Body=bytes(MIB // 2)) == "InsufficientStorage")
        for _ in range(2):
            s3.delete_bucket_lifecycle(Bucket="files")
        assert code(s3.get_bucket_lifecycle_configuration, Bucket="files") == "NoSuchLifecycleConfiguration"


def test_a_running_gateway_starts_no_second_catalog_on_new_disks():
    with Site() as site:
        s3 = client(site.cluster(3).gateway()["endpoint"], site.key)
        s3.create_bucket(Bucket="photos")
        site.ready["process"].terminate()
        site.ready["process"].wait()
        for name in "n1", "n2":
            directory = site.dir / "cluster" / name
            for data in "log", "index":
                shutil.rmtree(directory / data)
            for file in [*directory.glob("epoch*"), directory / "facts", directory / "STARTS"]:
                file.unlink()
            site.start_by_hand(name)
        until(lambda: site.run(KV, "put", "key", "value", "--sibling", exits=None).returncode == 0)
        assert code(s3.create_bucket, Bucket="photos") == "ServiceUnavailable"
        site.restart("n3")
        until(lambda: site.run(KV, "status", exits=None).returncode == 0)
        until(lambda: code(s3.head_bucket, Bucket="photos") is None)
