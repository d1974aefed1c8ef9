"""The costs of listings, and of the index behind them."""

import signal
import time

from deployment import cpu_s, resident_mib
from harness import MIB
from measure import heads, load
from section import Section, with_bucket

FOLDERS = 1_000
PAGE = 1_000
KEYS_PER_IMPORT = 1_000_000

# The kernel counts CPU time in hundredths of a second, so a short listing is repeated for this long.
REPEAT_S = 2


def import_keys(setup, cluster):
    """Writes keys of 24 bytes, spread over the folders, and waits until they are indexed."""
    folders = setup.shrunk(FOLDERS)
    for first in range(0, setup.size, KEYS_PER_IMPORT):
        numbers = range(first, min(first + KEYS_PER_IMPORT, setup.size))
        rows = "".join(f"folder-{number % folders:04}/key-{number:08},value\n" for number in numbers)
        cluster.kv("import", stdin=f"key,value\n{rows}".encode())
    setup.settle(cluster)
    setup.seconds_until(lambda: cluster.metric("kvorum_store_index_backlog") == 0)


def many_keys(setup):
    cluster, folders = setup.deploy(), setup.shrunk(FOLDERS)
    import_keys(setup, cluster)

    def cpu_ms(prefix, delimiter, expected):
        async def repeat(bucket):
            began, before, listings = time.monotonic(), cpu_s(cluster.pids()), 0
            while time.monotonic() < began + REPEAT_S:
                pages = bucket.pages(prefix, delimiter=delimiter, quorum=True)
                assert sum([len(page.items) + len(page.prefixes) async for page in pages]) == expected
                listings += 1
            return (cpu_s(cluster.pids()) - before) / listings * 1_000

        return with_bucket(cluster, repeat)

    def list_folders():
        return {f"listing {folders:,} folders: CPU ms": cpu_ms(b"", b"/", folders)}

    def list_empty_prefix():
        return {"listing an empty prefix: CPU ms": cpu_ms(b"folder-none/", b"", 0)}

    def size_index():
        return {"index: bytes per replica of a key": cluster.metric("kvorum_store_index_bytes") / (3 * setup.size)}

    return [list_folders, list_empty_prefix, size_index]


def full_node(setup):
    cluster = setup.deploy(nodes=1)
    import_keys(setup, cluster)

    def restart_after_kill():
        cluster.stop_node("n1", signal.SIGKILL)
        cluster.start_node("n1")
        return {
            "kill -9: s until healthy": setup.seconds_until(cluster.is_healthy),
            "MiB of memory after that": resident_mib(cluster.processes["n1"].pid),
            "index: bytes per key": cluster.metric("kvorum_store_index_bytes") / setup.size,
        }

    return [restart_after_kill]


def large_records(setup):
    cluster, page = setup.deploy(), setup.shrunk(PAGE)
    s3 = cluster.s3()
    before = cluster.io_bytes("wchar")
    load(s3, heads(s3, "PUT", [f"{number:07}" for number in range(setup.size)], MIB), MIB, 4)
    setup.settle(cluster)
    written = cluster.io_bytes("wchar") - before

    def put_new_values():
        # Segments are prepared ahead and in large steps, so only the whole load gives a fair share.
        return {"a new value: MiB written": written / setup.size / MIB}

    def list_page():
        read, cpu = cluster.io_bytes("rchar"), cpu_s(cluster.pids())
        assert s3.list_objects_v2(Bucket="bench", MaxKeys=page)["KeyCount"] == page
        return {
            f"a page of {page:,}: MB read": (cluster.io_bytes("rchar") - read) / 1e6,
            f"a page of {page:,}: CPU ms": (cpu_s(cluster.pids()) - cpu) * 1_000,
        }

    return [put_new_values, list_page]


SECTIONS = [
    Section("keys", "quorum listings among small keys", "keys", (100_000, 1_000_000), many_keys),
    Section("index", "the memory and restart of one node with small keys", "keys", (1_000_000, 10_000_000), full_node),
    Section(
        "objects", "S3 listings and puts of 1 MiB; needs 40 GB per binary", "objects", (1_000, 10_000), large_records
    ),
]
