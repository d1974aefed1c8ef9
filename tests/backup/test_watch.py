"""``kv watch`` and the Python client's watch on real processes."""

import base64
import json
import os
import signal
import subprocess

import msgpack
import pytest
from harness import KV, metrics, until
from support import Writers

from kvorum import put_item
from kvorum.watch import NEVER_MS


def events(text):
    return [
        (it["key"], sorted(value["value"] for value in it["values"])) for it in map(json.loads, text.split(b"\n")[:-1])
    ]


def live(seen):
    """The keys whose last event has values."""
    return {key: values for key, values in dict(seen).items() if values}


def test_a_watch_follows_through_a_crash_and_a_layout_change(cluster):
    site = cluster(4)
    with (site.dir / "events").open("w") as out:
        site.spawn(KV, "watch", "k", "--json", stdout=out)
    with Writers(site, keys=40) as writers:
        writers.advance()
        os.kill(site.nodes["n1"]["pid"], signal.SIGKILL)
        writers.advance()
        site.restart("n1")
        site.eventually("cluster", "leave", "n4", "--yes", "--wait")
        writers.advance()

    def seen():
        return events((site.dir / "events").read_bytes())

    until(lambda: live(seen()) == site.values())
    latest, replaced = {}, set()
    for key, values in seen():
        assert not replaced & {(key, value) for value in values}, "it went back"
        replaced |= {(key, value) for value in latest.get(key, []) if value not in values}
        latest[key] = values
    assert replaced


def test_a_watch_resumes_and_sees_only_what_its_token_may_read(cluster):
    site = cluster(1)
    (site.dir / "token").write_bytes(site.kv("auth", "create", "carts", "--bucket", "default/cart/:read"))
    watch = ["watch", "--token-file", "token", "--json"]
    once = [*watch, "cart/", "--once", "--state", "state"]
    site.load("default", ["cart/1", "cart/2", "cart/3", "user/1"])
    assert sorted(dict(events(site.kv(*once)))) == ["cart/1", "cart/2", "cart/3"]
    site.kv("delete", "cart/1")
    site.kv("put", "cart/2", "milk")
    assert dict(events(site.kv(*once))) == {"cart/1": [], "cart/2": ["milk"]}
    assert site.kv(*once) == b""
    site.kv(*watch, "cart/1", "--state", "state", exits=2)
    assert site.kv(*watch, "car", exits=5) == b""

    process = site.start(*watch[:3], "cart/2")["process"]
    site.kv("put", "user/2", "secret")
    site.kv("put", "cart/2", "eggs")
    assert events(process.stdout.readline()) == [("cart/2", ["eggs"])]
    site.kv("auth", "revoke", "carts")
    assert (process.wait(60), process.stdout.read()) == (5, b"")


def test_a_watch_ends_with_its_reader_and_refuses_an_endless_state(cluster):
    site = cluster(1)
    site.kv("put", "only", "x")
    watch = site.spawn(KV, "watch", stdout=subprocess.PIPE)
    assert b"only" in watch.stdout.readline()
    watch.stdout.close()
    assert watch.wait(60) == 0
    site.kv("watch", "--once", "--state", "/dev/zero", exits=2)


def test_a_watch_that_cannot_print_all_changes_does_not_claim_to_have_caught_up(cluster):
    site = cluster(1)
    site.kv("put", "only", "x")
    reader, writer = os.pipe()
    os.close(reader)
    assert site.spawn(KV, "watch", "--once", stdout=writer).wait() == 6
    os.close(writer)


def test_a_key_that_a_killed_watch_has_printed_is_reported_as_deleted(cluster):
    site = cluster(1)
    site.kv("put", "brief", "x")
    watch = ["watch", "--state", "state"]
    # It is killed at its first event, before its next save.
    site.start(*watch)["process"].kill()
    site.kv("delete", "brief")
    assert events(site.kv(*watch, "--once", "--json")) == [("brief", [])]
    assert site.kv(*watch, "--once") == b""
    assert [file.name for file in site.dir.glob("*state*")] == ["state"]


def test_a_version_that_a_killed_watch_has_printed_is_reported_as_removed(cluster):
    site = cluster(1)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    watch = ["watch", "-b", "docs", "--state", "state"]
    site.kv("put", "conf", "good", "-b", "docs")
    site.kv(*watch, "--once")
    site.kv("put", "conf", "bad", "-b", "docs")
    site.start(*watch)["process"].kill()
    docs = site.connect().bucket("docs")
    docs.delete_version(b"conf", docs.versions(b"conf")[0].revision)
    assert events(site.kv(*watch, "--once", "--json")) == [("conf", ["good"])]


def test_a_few_changes_do_not_rewrite_a_large_state_and_are_not_repeated(cluster):
    site = cluster(1)
    bucket = site.connect().bucket("default")
    for first in range(0, 1_000, 250):
        bucket.put_batch([put_item(b"%d" % number, b"old") for number in range(first, first + 250)])
    watch = ["watch", "--state", "state"]
    site.kv(*watch, "--once")
    before = json.loads((site.dir / "state").read_text())
    site.kv("delete", "7")
    running = site.start(*watch)["process"]
    site.kv("put", "new", "value")
    # Each key's second line has its digest.
    until(lambda: (site.dir / ".state.printed").read_text().count(" ") == 2)
    running.kill()
    running.wait()
    assert json.loads((site.dir / "state").read_text())["digests"] == before["digests"]
    site.kv("delete", "8")
    assert events(site.kv(*watch, "--once", "--json")) == [("8", [])]


def test_a_second_watch_on_one_state_is_refused(cluster):
    site = cluster(1)
    site.kv("put", "key", "value")
    first = site.spawn(KV, "watch", "", "--state", "state", stdout=subprocess.DEVNULL)
    until((site.dir / "state").exists)
    site.kv("watch", "", "--state", "state", "--once", exits=5)
    first.kill()
    first.wait()
    site.kv("watch", "", "--state", "state", "--once")
    assert not list(site.dir.glob(".state.*"))


def test_a_closed_output_takes_no_events_and_no_export(cluster):
    site = cluster(1)
    site.kv("put", "dark", "on")
    for command in "watch --once --state state", "export", "export /dev/stdout", "export /dev/fd/1":
        site.run("sh", "-c", f'"$0" {command} >&-', KV, exits=6)
    for command in "watch --once --state state", "export", "get dark":
        site.run("sh", "-c", f'"$0" {command} 1</dev/null', KV, exits=6)
    assert b"dark" in site.kv("watch", "--once", "--state", "state")


def test_an_unreadable_input_is_not_taken_for_an_empty_one(cluster):
    site = cluster(1)
    site.kv("put", "dark", "on")
    for command in "put dark --file -", "import":
        for redirection in "<&-", "0>/dev/null":
            refused = site.run("sh", "-c", f'"$0" {command} {redirection}', KV, exits=2)
            assert b"cannot read standard input" in refused.stderr
    assert site.kv("get", "dark").strip() == b"on"


def test_watches_and_mirrors_say_when_they_reach_too_few_owners(cluster):
    site, target = cluster(3), cluster(1)
    site.kv("put", "flag", "on")
    watch = site.start("watch")["process"]
    mirror = site.start("mirror", *target.as_target(), "--admin", "127.0.0.1:0")
    python_watch = site.enter_context(site.connect().bucket("default").watch(b""))
    next(python_watch)
    until(lambda: target.values() and metrics(mirror["admin"])["kvorum_mirror_lag_seconds"] < 2)

    site.kill(["n1", "n2"])
    until(lambda: (site.dir / "log").read_text().count('"no answer from n1, n2') == 1)
    until(lambda: "in the source: no answer from n1, n2" in (site.dir / "log").read_text())
    assert metrics(mirror["admin"])["kvorum_mirror_lag_seconds"] >= 10
    until(lambda: "no answer from n1, n2" in str(python_watch.error))

    site.start_node("n1")
    until(lambda: python_watch.error is None)
    site.kv("put", "flag", "off")
    assert events(watch.stdout.readline()) == [("flag", ["off"])]


def test_a_watch_reports_expiries_while_a_node_is_down(cluster):
    site = cluster(3)
    site.kv("bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled")
    site.kill(["n3"])
    site.kv("put", "report", "old", "-b", "docs")
    site.kv("put", "report", "new", "-b", "docs", "--ttl", "8s")
    site.kv("put", "cart", "stays")
    site.kv("put", "cart", "goes", "--sibling", "--ttl", "8s")
    site.kv("put", "heartbeat", "up", "--ttl", "8s")
    first = events(site.kv("watch", "", "--json", "--state", "state", "--once"))
    client = site.connect()
    watches = [client.bucket(name, text=True).watch() for name in ("default", "docs")]
    seen = {}
    with (site.dir / "events").open("w") as out:
        site.spawn(KV, "watch", "", "--json", "--state", "state", stdout=out)

    def has_seen_expiries():
        for watch in watches:
            while event := watch.next(0.1):
                seen[event.key] = list(event.values)
        return live(seen) == {"cart": ["stays"]}

    until(has_seen_expiries)
    expected = {"cart": ["stays"]}
    until(lambda: live(first + events((site.dir / "events").read_bytes())) == expected)


def test_a_watch_that_starts_without_a_quorum_of_some_keys_delivers_the_others(cluster):
    site = cluster(5)
    keys = [f"k{n}" for n in range(60)]
    site.load("default", keys)
    site.kv("watch", "--state", "state", "--once")
    bucket = site.connect().bucket("default", text=True)
    with bucket.watch() as first:
        assert len(list(first.catch_up())) == len(keys)
        saved = first.state()
    site.load("default", keys[:30], "changed")
    for key in keys[30:]:
        site.kv("delete", key)
    expected = {key: ["changed"] for key in keys[:30]} | {key: [] for key in keys[30:]}
    owners = {key: {it["name"] for it in site.doc("ring", "where", key)["owners"]} for key in keys}
    down = sorted(owners["k0"])[:2]
    readable = {key: values for key, values in expected.items() if not owners[key].issuperset(down)}
    site.kill(down)

    with (site.dir / "events").open("w") as out:
        site.spawn(KV, "watch", "--json", "--state", "state", stdout=out)
    python_watch = site.enter_context(bucket.watch(state=saved))
    seen = {}

    def have_seen(values):
        while event := python_watch.next(0.1):
            seen[event.key] = list(event.values)
        return seen == values == dict(events((site.dir / "events").read_bytes()))

    until(lambda: have_seen(readable))
    site.start_node(down[0])
    until(lambda: have_seen(expected))


@pytest.mark.parametrize("resumes_late", [False, True])
def test_a_state_without_expiry_times_misses_no_expiry_and_repeats_no_event(cluster, resumes_late):
    site = cluster(1)
    site.kv("put", "flag", "on")
    site.kv("put", "cart", "stays")
    site.kv("put", "cart", "goes", "--sibling", "--ttl", "8s")
    bucket = site.connect().bucket("default", text=True)
    with bucket.watch() as first:
        times_ms = {it.key: min(value.expires_at_ms or NEVER_MS for value in it.versions) for it in first.catch_up()}
        digests = {key: int.from_bytes(it) for key, it in msgpack.unpackb(first.state()).items()}
    # Release 2c35ca4 saved the digests as they were read.
    digests = {key: digest ^ times_ms[key.decode()] for key, digest in digests.items()}
    encoded = {base64.b64encode(key).decode(): digest for key, digest in digests.items()}
    (site.dir / "state").write_text(json.dumps({"bucket": "default", "prefix": "", "digests": encoded}))
    old = msgpack.packb({key: digest.to_bytes(16) for key, digest in digests.items()})
    until(lambda: not resumes_late or len(bucket.get("cart").values) == 1)

    python_watch = site.enter_context(bucket.watch(state=old))
    # This starts it.
    event = python_watch.next(0)
    process = site.spawn(KV, "watch", "--json", "--state", "state", stdout=subprocess.PIPE)
    assert events(process.stdout.readline()) == [("cart", ["stays"])]
    event = event or next(python_watch)
    assert (event.key, event.values) == ("cart", ("stays",))
    until(lambda: msgpack.unpackb(python_watch.state())[b"flag"] == (digests[b"flag"] ^ NEVER_MS).to_bytes(16))
