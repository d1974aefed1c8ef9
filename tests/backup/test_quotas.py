"""Usage and quotas on real processes. With `-s`, the writers' overshoot is printed."""

import contextlib
import http.client
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from harness import MIB, code, metrics, until

import kvorum

WRITERS = 32
VALUE = b"v" * 1_000
FILL_S = float(os.environ.get("FILL_SECONDS", "3"))
# The space of an aborted upload is usually free in seconds. If the holder has looked just before the abort, it takes its next round.
FREED_S = 300


def usage(site, bucket):
    [found] = site.doc("bucket", "usage", bucket, exits=None)["buckets"]
    return found


def write_until_refused(bucket, writer, end):
    """Returns the number of acknowledged puts."""
    stored, numbers = 0, itertools.count()
    while time.monotonic() < end:
        try:
            bucket.put(f"{writer}/{next(numbers)}".encode(), VALUE)
            stored += 1
        except kvorum.errors.QuotaExceeded:
            break
        except kvorum.KvorumError:
            continue
    return stored


@pytest.mark.parametrize("is_killed", [False, True])
def test_writers_through_all_nodes_stop_near_the_quota(cluster, is_killed):
    site = cluster(3)
    client = site.connect()

    def write(pool, name, seconds):
        end = time.monotonic() + seconds
        return [pool.submit(write_until_refused, client.bucket(name), it, end) for it in range(WRITERS)]

    with ThreadPoolExecutor(WRITERS) as pool:
        for name in "rate", "full":
            site.kv("bucket", "create", name)
        per_second = sum(it.result() for it in write(pool, "rate", 1))
        quota = max(int(per_second * FILL_S), 100)
        site.kv("bucket", "quota", "full", "--bytes", f"{quota * len(VALUE)}B")
        began = time.monotonic()
        writers = write(pool, "full", 200)
        if is_killed:
            until(lambda: usage(site, "full")["keys"] > quota / 2)
            site.kill([collector(site)])
        stored = sum(it.result() for it in writers)
        seconds = time.monotonic() - began
    assert seconds < 200
    print(
        f"\n{stored} puts in {seconds:.1f} s for a quota of {quota}: {(stored - quota) * seconds / stored:.2f} s too many"
    )

    for name in filter(site.has_ended, list(site.nodes)):
        site.restart(name)
    site.kv("hints", "drain")
    listed = len(site.kv("ls", "-b", "full", "--quorum").splitlines())
    assert stored <= listed < 3 * quota + WRITERS
    exact = {"keys": listed, "versions": listed, "bytes": listed * len(VALUE)}
    until(lambda: exact.items() <= usage(site, "full").items())


def collector(site):
    """The node that serves the buckets' metrics."""

    def collects(name):
        page = metrics(f"http://127.0.0.1:{site.nodes[name]['admin_port']}")
        return 'kvorum_bucket_quota_bytes{bucket="full"}' in page

    return until(lambda: next(filter(collects, site.nodes), None))


def test_a_full_bucket_takes_deletes_and_counts_open_uploads(cluster):
    site = cluster(1)
    s3 = site.s3()
    s3.create_bucket(Bucket="full")
    site.kv("bucket", "quota", "full", "--bytes", "6MiB")
    s3.put_object(Bucket="full", Key="small", Body=b"v")
    upload = {"Bucket": "full", "Key": "large"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    s3.upload_part(**upload, PartNumber=1, Body=bytes(5 * MIB + MIB // 2))
    until(lambda: usage(site, "full")["upload_bytes"] >= 5 * MIB)
    assert b"bucket full uses" in site.kv("status")
    assert code(s3.put_object, Bucket="full", Key="more", Body=bytes(MIB)) == "QuotaExceeded"
    site.kv("put", "more", "-b", "full", stdin=bytes(2 * MIB), exits=5)
    (site.dir / "file").write_bytes(bytes(2 * MIB))
    site.kv("put", "more", "-b", "full", "--file", "file", exits=5)
    assert b"more" not in site.kv("uploads", "ls", "-b", "full")

    s3.abort_multipart_upload(**upload)
    until(lambda: code(s3.put_object, Bucket="full", Key="more", Body=bytes(MIB)) is None, FREED_S)
    site.kv("bucket", "quota", "full", "--bytes", "0B")
    site.kv("bucket", "delete", "full", "--force", "--yes")
    s3.create_bucket(Bucket="full")
    until(lambda: code(s3.put_object, Bucket="full", Key="more", Body=b"v") == "QuotaExceeded")


def test_a_failed_put_frees_its_share_of_the_quota(cluster):
    site = cluster(1)
    s3 = site.s3()
    s3.create_bucket(Bucket="full")
    site.kv("bucket", "quota", "full", "--bytes", "10MiB")
    url = urlsplit(s3.generate_presigned_url("put_object", {"Bucket": "full", "Key": "large"}))
    with contextlib.closing(http.client.HTTPConnection(url.netloc)) as connection:
        connection.request("PUT", f"{url.path}?{url.query}", bytes(6 * MIB), {"Content-Length": str(9 * MIB)})
        until(lambda: usage(site, "full")["upload_bytes"] > 0)
        # A piece that is still in flight when the put fails counts until it expires, after ten minutes.
        time.sleep(5)
    until(lambda: usage(site, "full")["upload_bytes"] == 0, FREED_S)


def test_only_the_operator_sets_a_quota(cluster):
    site = cluster(1)
    (site.dir / "token").write_bytes(site.kv("auth", "create", "admin", "--bucket", "*:read,write,admin"))
    site.kv("bucket", "quota", "default", "--versions", 5)
    site.kv("bucket", "quota", "default", "--versions", "none", "--token-file", "token", exits=5)
    site.kv("bucket", "set", "default", "--ttl", "1h", "--token-file", "token")
    assert usage(site, "default")["quota"] == {"bytes": None, "versions": 5}
