"""Features that need more than the steps of ``cases.json``: routing, pipelining, streams, versions, watches and leases."""

import asyncio
import collections
import socket

import frames
from adapters import Client, eventually, failure
from proxies import Exchange
from trials import Test, Trial, increment, new_key

LEASE_MS = 8_000
"""Long enough for a renewal on a busy machine."""


async def requests_go_to_the_first_owner(trial: Trial) -> None:
    """The client knows only one endpoint."""
    client, cluster = await trial.connect(), trial.network.cluster

    async def check() -> None:
        for key in [new_key() for _ in range(12)]:
            trial.network.heal()
            await client.call("put", bucket="default", key=key, value=b"v")
            place = trial.operator.topology.place("default", key)
            assert place is not None
            assert cluster.node_id(trial.network.seen[0].link.proxy.name) == place.owners[0]

    await eventually(check)


async def requests_are_pipelined(trial: Trial) -> None:
    """No request is answered until all have arrived."""
    client, keys, have_arrived = await trial.connect(), {new_key() for _ in range(48)}, asyncio.Event()

    async def script(exchange: Exchange) -> None:
        if {seen.fields["key"] for seen in trial.network.seen} == keys:
            have_arrived.set()
        await have_arrived.wait()
        await exchange.relay()

    trial.network.script = script
    await asyncio.gather(*(increment(client, key) for key in keys))
    ((_, most),) = collections.Counter(exchange.link for exchange in trial.network.seen).most_common(1)
    assert most >= 4, "each request has had a connection of its own"


async def a_counter_has_64_bits(trial: Trial) -> None:
    """Its amounts are beyond the exact range of a float."""
    client, key, most = await trial.connect(), new_key(), (1 << 63) - 1
    await client.call("update", bucket="counters", key=key, change=[1, str(most)])
    assert (await client.call("read", bucket="counters", key=key))["merged"] == [2, str(most)]
    await client.call("update", bucket="counters", key=new_key(), change=[2, str(most)])
    assert trial.network.seen[-1].fields["change"] == [2, most]


def _sum(start: int, end: int) -> int:
    """The sum of these bytes of an uploaded value."""

    def below(offset: int) -> int:
        periods, rest = divmod(offset, 251)
        return periods * sum(range(251)) + sum(range(rest))

    return below(end) - below(start)


async def values_of_any_size_are_streamed(trial: Trial) -> None:
    """Whole and in ranges, of which some cross the boundaries of pieces."""
    client = await trial.connect()
    for size in (0, 1 << 20, (4 << 20) + 7):
        key = new_key()
        await client.call("upload", bucket="default", key=key, size=size, content_type="text/plain")
        assert await client.call("download", bucket="default", key=key) == {"size": size, "sum": _sum(0, size)}
        for start, end in ((0, 0), (size // 3, size // 2), (max(size - 300, 0), size)):
            part = await client.call("download", bucket="default", key=key, start=start, end=end)
            assert part == {"size": end - start, "sum": _sum(start, end)}, (size, start, end)


async def large_values_pass_through_a_tunnel(trial: Trial) -> None:
    """Only the client's endpoint can be reached, and no advertised address."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        trial.network.advertised = f"127.0.0.1:{closed.getsockname()[1]}"
        client, key, size = await trial.connect(), new_key(), (2 << 20) + 7
        await client.call("upload", bucket="default", key=key, size=size)
        assert await client.call("download", bucket="default", key=key) == {"size": size, "sum": _sum(0, size)}


async def a_changed_byte_fails_a_download(trial: Trial) -> None:
    """Every copy of the bytes is wrong, so only the hashes can tell."""
    client, key = await trial.connect(), new_key()
    await client.call("upload", bucket="default", key=key, size=(1 << 20) + 1)

    async def script(exchange: Exchange) -> None:
        response = await exchange.forward()
        if exchange.is_a("GetRange") and isinstance(response[-1], bytes):
            response[-1] = bytes([response[-1][0] ^ 1]) + response[-1][1:]
        exchange.link.send("Response", response)

    trial.network.script = script
    await failure(client.call("download", bucket="default", key=key))


async def concurrent_updates_are_all_applied(trial: Trial) -> None:
    """The compare-and-set helper starts over when another write intervenes."""
    clients, key = [await trial.connect() for _ in range(2)], new_key()

    async def append(client: Client, letter: bytes) -> None:
        for _ in range(4):
            await client.call("append", bucket="registers", key=key, value=letter)

    await asyncio.gather(*map(append, clients, [b"a", b"b"], strict=True))
    (value,) = (await trial.operator.bucket("registers").get(key)).values
    assert bytes(sorted(value)) == b"aaaabbbb"


async def versions_are_listed_read_and_removed(trial: Trial) -> None:
    """Removing a delete marker makes the value before it current."""
    client = await trial.connect()
    where = {"bucket": "histories", "key": new_key()}
    first, second = [(await client.call("put", **where, value=value))["revision"] for value in (b"1", b"2")]
    marker = (await client.call("delete", **where))["revision"]
    listed = [(it["revision"], it["is_marker"]) for it in (await client.call("versions", **where))["versions"]]
    assert listed == [(marker, True), (second, False), (first, False)]
    assert (await client.call("get_version", **where, revision=first))["value"] == b"1".hex()
    await client.call("delete_version", **where, revision=marker)
    assert (await client.call("get", **where))["revision"] == second
    missing = await failure(client.call("get_version", **where, revision=marker))
    assert missing.code == frames.tag("Error", "NoSuchVersion"), missing


async def a_watch_resumes_from_its_saved_state(trial: Trial) -> None:
    """It then delivers a change and a delete that it has missed, and a later change, but no unchanged key."""
    client, prefix, bucket = await trial.connect(), new_key(), trial.operator.bucket()

    async def watch(events: int, **saved: object) -> tuple[dict[bytes, list[bytes]], object]:
        result = await client.call("watch", bucket="default", prefix=prefix, events=events, **saved)
        values = {bytes.fromhex(it["key"]): [*map(bytes.fromhex, it["values"])] for it in result["events"]}
        return {key.removeprefix(prefix): found for key, found in values.items()}, result["state"]

    async def await_scan() -> None:
        assert any(exchange.is_a("BatchGetState", "GetState") for exchange in trial.network.seen)

    for name in (b"a", b"b", b"c"):
        await bucket.put(prefix + name, b"old", w=3)
    events, state = await watch(3)
    assert events == {b"a": [b"old"], b"b": [b"old"], b"c": [b"old"]}
    await bucket.put(prefix + b"b", b"new", w=3)
    await bucket.delete(prefix + b"c", w=3)
    trial.network.heal()
    resumed = asyncio.create_task(watch(3, state=state))
    await eventually(await_scan)
    await bucket.put(prefix + b"d", b"later", w=3)
    assert (await resumed)[0] == {b"b": [b"new"], b"c": [], b"d": [b"later"]}


async def a_lease_has_one_holder_at_a_time(trial: Trial) -> None:
    """It excludes ``kv lock`` too, and a release frees it at once."""
    first, second, cluster, key = await trial.connect(), await trial.connect(), trial.network.cluster, new_key()
    lease = {"bucket": "registers", "key": key, "ttl_ms": 60_000}
    earlier = await first.call("acquire", **lease, wait=False)
    await failure(second.call("acquire", **lease, wait=False))
    lock = ["lock", key.decode(), "--bucket=registers", "--no-wait", f"--config={cluster.config}", "--", "true"]
    await cluster.run(*lock, expected=4)
    await first.call("release", bucket="registers", key=key)
    later = await second.call("acquire", **lease, wait=False)
    assert int(later["token"]) > int(earlier["token"])
    await second.call("release", bucket="registers", key=key)
    await failure(first.call("acquire", bucket="histories", key=key, ttl_ms=60_000, wait=False))


async def a_lease_is_renewed_and_lost_before_it_expires(trial: Trial) -> None:
    """The holder is cut off after a renewal. It must know of its loss before the next holder begins."""
    holder, waiter = await trial.connect(), await trial.connect(endpoints=trial.network.cluster.access.endpoints)
    key = new_key()
    lease = {"bucket": "registers", "key": key, "ttl_ms": LEASE_MS, "wait": True}
    earlier = await holder.call("acquire", **lease)
    loss = asyncio.create_task(holder.call("await_loss", bucket="registers", key=key))

    async def await_renewal() -> None:
        assert (await trial.operator.bucket("registers").get(key)).revision > int(earlier["token"])

    await eventually(await_renewal)
    assert not loss.done(), "a lease that is being renewed is reported as lost"
    trial.network.set_down(True)
    later = await waiter.call("acquire", **lease)
    assert loss.done(), "a lease has two holders"
    assert int(later["token"]) > int(earlier["token"])
    # A release must not delete the next holder's key, and that holder must notice when another client does.
    trial.network.heal()
    await asyncio.gather(loss, holder.call("release", bucket="registers", key=key), return_exceptions=True)
    await trial.operator.bucket("registers").delete(key)
    await waiter.call("await_loss", bucket="registers", key=key)


TESTS: list[Test] = [
    requests_go_to_the_first_owner,
    requests_are_pipelined,
    a_counter_has_64_bits,
    values_of_any_size_are_streamed,
    large_values_pass_through_a_tunnel,
    a_changed_byte_fails_a_download,
    concurrent_updates_are_all_applied,
    versions_are_listed_read_and_removed,
    a_watch_resumes_from_its_saved_state,
    a_lease_has_one_holder_at_a_time,
    a_lease_is_renewed_and_lost_before_it_expires,
]
