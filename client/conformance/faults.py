"""Faults between a client and healthy nodes: cut connections, silence, overload, and answers that are damaged or from a later version."""

import asyncio
import itertools
from collections.abc import Callable

import frames
import msgpack
from adapters import Client, Failure, eventually, failure, outcome
from proxies import Exchange, Script
from trials import SHORT_DEADLINE_MS, Test, Trial, count, failure_in_time, increment, new_key

_TRIES = 10
"""On a busy machine, a short deadline may pass before the state that a test needs. It then starts over."""


def cut_first(*names: str) -> Script:
    """A script that cuts the connection after the node has executed the first request of each of these kinds."""
    left = set(names)

    async def script(exchange: Exchange) -> None:
        kinds = {name for name in left if exchange.is_a(name)}
        if not kinds:
            await exchange.relay()
            return
        left.difference_update(kinds)
        await exchange.forward()
        exchange.link.cut()

    return script


async def a_write_whose_connection_is_cut_takes_effect_once(trial: Trial) -> None:
    """The retry has the same operation id, and says that it is one."""
    client, key = await trial.connect(), new_key()
    trial.network.script = cut_first("Update")
    await increment(client, key)
    assert await count(trial.operator, key) == 1, "the increment has not taken effect exactly once"
    first, *retries = trial.network.seen
    assert retries
    for retry in retries:
        assert retry.options["operation"] == first.options["operation"], "a retry has another operation id"
        assert retry.options["retry"], "a retry is not marked as one"


async def other_writes_whose_connections_are_cut_take_effect_once(trial: Trial) -> None:
    """A second effect would be a sibling, a failed condition, or an error for the missing value."""
    client, key = await trial.connect(), new_key()
    trial.network.script = cut_first("Put", "BatchPut", "PutPiece", "SealPart", "FinishUpload", "GetRange")
    await client.call("put", bucket="default", key=key, value=b"put", sibling=True)
    item = {"key": key.hex(), "value": b"item".hex(), "sibling": True}
    assert "result" in (await client.call("put_batch", bucket="default", items=[item]))["outcomes"][0]
    assert sorted((await trial.operator.bucket().get(key, r=3)).values) == [b"item", b"put"]
    size = (1 << 20) + 1
    await client.call("upload", bucket="registers", key=key, size=size, if_revision="0")
    assert (await client.call("download", bucket="registers", key=key))["size"] == size
    trial.network.script, key = cut_first("Put", "Delete"), new_key()
    written = await client.call("put", bucket="registers", key=key, value=b"v", if_revision="0")
    await client.call("delete", bucket="registers", key=key, if_revision=written["revision"])


async def _fail_after_cut(trial: Trial, client: Client, then: Script) -> tuple[bytes, Failure]:
    """Lets a node apply an increment, cuts that connection, and leaves all other attempts to the script ``then``."""
    network = trial.network
    applied: list[bytes] = []

    async def script(exchange: Exchange) -> None:
        if exchange is network.seen[0] and (await exchange.forward())[0] == frames.tag("Response", "Update"):
            applied.append(exchange.fields["key"])
        if exchange is network.seen[0]:
            exchange.link.cut()
        await then(exchange)

    for _ in range(_TRIES):
        network.heal()
        await increment(client, new_key())
        network.seen, network.script, key = [], script, new_key()
        error = await failure_in_time(increment(client, key, deadline_ms=SHORT_DEADLINE_MS))
        if key in applied:
            network.heal()
            return key, error
    raise AssertionError("no attempt has reached a node in time")


async def a_write_stays_in_doubt_after_a_cut_connection(trial: Trial) -> None:
    """Nothing that happens to later attempts proves that the first was not applied. The caller's own retry settles it."""
    client = await trial.connect()

    async def cut(exchange: Exchange) -> None:
        exchange.link.cut()

    async def go_down(_: Exchange) -> None:
        trial.network.set_down(True)

    later: dict[str, Script] = {
        "cut": cut,
        "not sent": go_down,
        "overloaded": lambda exchange: exchange.refuse("Overloaded", 50),
        "unavailable": lambda exchange: exchange.refuse("Unavailable", 2, 1, []),
        "refused": lambda exchange: exchange.refuse("Unauthenticated", [4]),
    }
    for name, then in later.items():
        key, error = await _fail_after_cut(trial, client, then)
        assert not error.not_applied, f"an applied write is called not applied when its retries are {name}"
        await increment(client, key, operation=error.operation, retry=True)
        assert await count(trial.operator, key) == 1, "the caller's retry has taken effect again"


async def deadlines_hold_while_all_nodes_are_silent(trial: Trial) -> None:
    """The client also recovers afterwards."""
    client, key = await trial.connect(), new_key()

    async def swallow(_: Exchange) -> None:
        pass

    trial.network.script = swallow
    write, _ = await asyncio.gather(
        failure_in_time(increment(client, key, deadline_ms=SHORT_DEADLINE_MS)),
        failure_in_time(client.call("get", bucket="default", key=key, deadline_ms=SHORT_DEADLINE_MS)),
    )
    was_sent = any(exchange.is_a("Update") for exchange in trial.network.seen)
    assert not (was_sent and write.not_applied), "an unanswered write is called not applied"
    for exchange in trial.network.seen:
        assert exchange.options["deadline_ms"] <= SHORT_DEADLINE_MS, "a node is given more time than the caller has"
    trial.network.heal()
    await increment(client, new_key())


async def a_silent_owner_is_passed_over(trial: Trial) -> None:
    """It has applied the write, but its answer never arrives."""
    client, key = await trial.connect(), new_key()

    async def script(exchange: Exchange) -> None:
        is_silent = exchange.link.proxy is trial.network.seen[0].link.proxy
        await (exchange.forward() if is_silent else exchange.relay())

    trial.network.script = script
    await increment(client, key)
    assert await count(trial.operator, key) == 1


async def a_stuck_request_is_hedged_beside_large_answers(trial: Trial) -> None:
    """A large answer is always arriving, but answers to later requests show that the link is not what delays this one."""
    client, key = await trial.connect(deadline_ms=60_000), new_key()
    await client.call("put", bucket="default", key=key, value=bytes(300_000), w=3)
    stuck: list[Exchange] = []

    async def script(exchange: Exchange) -> None:
        if exchange.options["r"] != 3:
            await exchange.link.write_slowly(frames.encode(await exchange.forward()))
        elif stuck:
            await exchange.relay()
        else:
            stuck.append(exchange)

    trial.network.script = script
    read = asyncio.ensure_future(client.call("get", bucket="default", key=key, r=3))

    async def read_beside_it() -> None:
        for _ in range(60):
            if read.done():
                return
            await client.call("get", bucket="default", key=key)
        read.cancel()

    await asyncio.gather(read_beside_it(), read_beside_it(), read_beside_it())
    is_answered = read.done() and not read.cancelled()
    assert is_answered, "no other owner was asked while 180 later requests were answered"
    await read


async def an_overloaded_node_gets_the_pause_that_it_asks_for(trial: Trial) -> None:
    """The client may try another node at once."""
    client, key, pause_ms = await trial.connect(), new_key(), 200
    seen = trial.network.seen
    trial.network.script = lambda it: it.refuse("Overloaded", pause_ms) if it in seen[:4] else it.relay()
    await increment(client, key)
    assert await count(trial.operator, key) == 1
    for proxy in trial.network.proxies.values():
        for earlier, later in itertools.pairwise(it for it in seen if it.link.proxy is proxy):
            paused_ms = (later.arrived - earlier.arrived) * 1000
            assert earlier not in seen[:4] or paused_ms > 0.9 * pause_ms, f"a pause of only {paused_ms:.0f} ms"


async def a_refused_write_is_called_not_applied(trial: Trial) -> None:
    """A client that never says so would pass the other tests."""
    client = await trial.connect()

    async def check(code: int | None) -> None:
        error = await failure_in_time(increment(client, new_key(), deadline_ms=SHORT_DEADLINE_MS))
        assert error.not_applied, error
        assert code in (None, error.code), error

    trial.network.script = lambda exchange: exchange.refuse("Overloaded", 300)
    await eventually(lambda: check(frames.tag("Error", "Overloaded")))
    trial.network.set_down(True)
    await eventually(lambda: check(None))


def _head(exchange: Exchange, fields: int) -> bytes:
    """The start of the body of a response to a request, with this many fields to follow."""
    return bytes([0x92 + fields, exchange.request[0]]) + bytes(msgpack.packb(exchange.request[1]))


_DAMAGED_ANSWERS: dict[str, Callable[[Exchange], bytes]] = {
    "a frame of 4 GiB": lambda _: b"\xff\xff\xff\xff",
    "a frame just over the limit": lambda _: ((16 << 20) + 1).to_bytes(4) + bytes(100),
    "an empty frame": lambda _: frames.framed(b""),
    "no msgpack": lambda _: frames.framed(b"\xc1" * 20),
    "no array": lambda _: frames.framed(msgpack.packb("text")),
    "no fields": lambda it: frames.framed(_head(it, 0)),
    "fewer fields than announced": lambda it: frames.framed(_head(it, 6)),
    "fields of other types": lambda it: frames.encode([*it.request[:2], *["text"] * 7]),
    "an array of four billion": lambda it: frames.framed(_head(it, 6) + b"\xdd\xff\xff\xff\xff"),
    "four billion bytes": lambda it: frames.framed(_head(it, 6) + b"\xc6\xff\xff\xff\xff"),
    "deep nesting": lambda it: frames.framed(_head(it, 1) + b"\x91" * 100_000 + b"\x00"),
    "an error without a code": lambda it: frames.encode([1, it.request[1], []]),
    "the response to another kind of request": lambda it: frames.encode([2, it.request[1]]),
    "an unknown kind of response": lambda it: frames.encode([999, it.request[1], "later"]),
    "an unknown request id": lambda it: frames.encode([2, 1 << 63]),
}


async def a_damaged_answer_fails_one_request_at_most(trial: Trial) -> None:
    """The write has been applied, so it is retried or reported as in doubt. The read is retried or fails."""
    client = await trial.connect()
    for name, damaged in _DAMAGED_ANSWERS.items():

        async def script(exchange: Exchange, damaged: Callable[[Exchange], bytes] = damaged) -> None:
            trial.network.script = Exchange.relay
            await exchange.forward()
            exchange.link.write(damaged(exchange))

        key, trial.network.script = new_key(), script
        write = await outcome(increment(client, key))
        assert not (isinstance(write, Failure) and write.not_applied), f"{name}: an applied write is called not applied"
        assert await count(trial.operator, key) == 1, name
        await client.call("put", bucket="default", key=key, value=b"v")
        trial.network.script = script
        read = await outcome(client.call("get", bucket="default", key=key))
        assert isinstance(read, Failure) or [it["value"] for it in read["versions"]] == [b"v".hex()], name


async def unknown_fields_of_a_later_version_are_skipped(trial: Trial) -> None:
    """They are in the greeting, the topology and every response, at every level."""
    trial.network.is_later_version = True
    client, key, size = await trial.connect(), new_key(), (1 << 20) + 1
    await client.call("put", bucket="default", key=key, value=b"v", tags={"a": "b"}, session="s")
    (version,) = (await client.call("get", bucket="default", key=key, session="s"))["versions"]
    assert (version["value"], version["tags"]) == (b"v".hex(), {"a": "b"})
    assert (await client.call("list", bucket="default", prefix=key, limit=9, quorum=True))["keys"] == [key.hex()]
    assert "result" in (await client.call("get_batch", bucket="default", keys=[key.hex()]))["outcomes"][0]
    assert (await client.call("watch", bucket="default", prefix=key, events=1))["events"][0]["key"] == key.hex()
    assert (await increment(client, key))["merged"] == [2, "1"]
    await client.call("upload", bucket="registers", key=key, size=size)
    assert (await client.call("download", bucket="registers", key=key))["size"] == size
    refusal = await failure(client.call("put", bucket="registers", key=key, value=b"v", if_revision="0"))
    assert (refusal.code, refusal.not_applied) == (frames.tag("Error", "ConditionFailed"), True), refusal


async def unknown_errors_of_a_later_version_are_reported(trial: Trial) -> None:
    """An unknown code leaves a write in doubt, and is not retried. Unknown reasons of a known error change nothing."""
    client, network = await trial.connect(), trial.network

    async def refusal(error: list[object]) -> Failure:
        async def script(exchange: Exchange) -> None:
            exchange.answer([frames.tag("Response", "Error"), error])

        network.seen, network.script = [], script
        return await failure(increment(client, new_key(), deadline_ms=SHORT_DEADLINE_MS))

    async def check() -> None:
        unknown = await refusal([999, "later", {"a": 1}])
        assert (unknown.code, unknown.not_applied, len(network.seen)) == (999, False, 1), unknown
        argument = await refusal([8, [200, "later"]])
        assert (argument.code, argument.detail, argument.not_applied) == (8, 200, True), argument
        cause = await refusal([1, 2, 1, [[bytes(16), [200, "later"]]]])
        assert (cause.code, cause.not_applied) == (1, True), cause

    await eventually(check)


async def a_revision_of_64_bits_is_not_rounded(trial: Trial) -> None:
    """Real keys reach such revisions after a forced recovery."""
    client, revision = await trial.connect(), (1 << 64) - 3
    trial.network.script = lambda exchange: exchange.refuse("ConditionFailed", exchange.fields["replaces"][1] + 1)
    error = await failure(client.call("put", bucket="registers", key=new_key(), value=b"", if_revision=str(revision)))
    assert error.revision == str(revision + 1), error


TESTS: list[Test] = [
    a_write_whose_connection_is_cut_takes_effect_once,
    other_writes_whose_connections_are_cut_take_effect_once,
    a_write_stays_in_doubt_after_a_cut_connection,
    deadlines_hold_while_all_nodes_are_silent,
    a_silent_owner_is_passed_over,
    a_stuck_request_is_hedged_beside_large_answers,
    an_overloaded_node_gets_the_pause_that_it_asks_for,
    a_refused_write_is_called_not_applied,
    a_damaged_answer_fails_one_request_at_most,
    unknown_fields_of_a_later_version_are_skipped,
    unknown_errors_of_a_later_version_are_reported,
    a_revision_of_64_bits_is_not_rounded,
]
