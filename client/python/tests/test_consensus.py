"""Conditions, the retry rules of ``consensus`` buckets, and updates with a function."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from scripted import Drop, Node

import kvorum
from kvorum import aio, consensus, errors, messages
from kvorum.about import described
from kvorum.progress import SILENCE_S

PUT = messages.PutDone(b"context", messages.Dot(1, 8), (), 2, 0, 2)
ABOUT = described("text/plain", {"a": "b"})
FOUND = messages.GetDone((messages.Version(messages.Dot(1, 7), b"old", about=ABOUT),), b"context", True, 2, 0, 2)
MISSING = messages.GetDone((), b"", True, 2, 0, 2)
FAILED = errors.ConditionFailed(7)
NO_VALUE = errors.InvalidArgument(errors.Argument.NOTHING_TO_DELETE)
STALE = errors.StaleOperation(1 << 55)


def play(
    script: list[Any], work: Callable[[aio.Client], Awaitable[Any]], features: int = messages.FEATURES
) -> tuple[Any, list[Any]]:
    """Runs ``work`` against two nodes that share a script. Returns its result or error, and the requests."""
    asked: list[Any] = []

    async def answer(request: Any) -> Any:
        step = script[len(asked)]
        asked.append(request)
        if step is Drop:
            raise Drop
        return await step() if callable(step) else step

    async def main() -> Any:
        one, other = Node(answer), Node(answer, node=bytes(15) + b"\x02")
        one.members = other.members = [one, other]
        one.features = other.features = features
        async with one.running(), other.running(), await aio.connect(one.endpoint) as client:
            try:
                return await work(client)
            except errors.KvorumError as error:
                return error

    return asyncio.run(asyncio.wait_for(main(), 20)), asked


def claim(client: aio.Client) -> Awaitable[Any]:
    return client.bucket("locks").put(b"k", b"v", if_absent=True)


def append(client: aio.Client) -> Awaitable[Any]:
    return client.bucket("locks").update(b"k", lambda old: (old or b"") + b"!")


def test_an_operation_id_ends_with_the_time() -> None:
    assert int.from_bytes(kvorum.draw_operation()[9:]) / 1e6 == pytest.approx(time.time(), abs=60)


@pytest.mark.parametrize(
    "given",
    [
        {"if_absent": True, "if_revision": 0},
        {"if_absent": True, "sibling": True},
        {"if_revision": 1, "context": b""},
        *({"if_revision": revision} for revision in (-1, 1 << 64, True, "1")),
    ],
)
def test_an_invalid_condition_is_refused(given: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="if_revision"):
        kvorum.put_item(b"k", b"v", **given)


def test_a_condition_is_not_sent_to_an_old_node() -> None:
    assert isinstance(play([], claim, features=0)[0], errors.OldNode)


@pytest.mark.parametrize("refusal", [FAILED, NO_VALUE, errors.EarlierAttemptUnknown(bytes(16), NO_VALUE)])
@pytest.mark.parametrize("retry", [False, True])
def test_only_an_unwrapped_refusal_of_a_retry_settles_all_attempts(refusal: errors.RequestError, retry: bool) -> None:
    error, asked = play([Drop, refusal], lambda client: client.bucket("locks").delete(b"k", retry=retry))
    assert (error.not_applied, error.operation_id) == (refusal.not_applied, asked[0].options.operation)


@pytest.mark.parametrize("refusal", [FAILED, NO_VALUE, STALE])
def test_a_refusal_is_not_final_while_a_hedge_is_in_flight(refusal: errors.RequestError) -> None:
    hedged = asyncio.Event()

    async def first() -> Any:
        await hedged.wait()
        return refusal

    async def hedge() -> Any:
        hedged.set()
        return await asyncio.sleep(0.05, PUT)

    assert play([first, hedge], claim)[0] == PUT


def test_a_stale_operation_gets_a_later_time_unless_it_is_in_doubt() -> None:
    done, asked = play([STALE] * 20 + [PUT], claim)
    first, last = asked[0].options, asked[-1].options
    assert (done, last.operation[:9], last.retry) == (PUT, first.operation[:9], False)
    assert int.from_bytes(last.operation[9:]) >= STALE.time_us
    for refusal in (STALE, errors.EarlierAttemptUnknown(bytes(16), STALE)):
        error, asked = play([Drop, refusal], claim)
        assert (error.not_applied, error.operation_id) == (False, asked[0].options.operation)


def test_a_stale_item_of_a_batch_gets_a_later_time_unless_it_is_in_doubt() -> None:
    items = [kvorum.put_item(key, b"v") for key in (b"applied", b"stale", b"in doubt")]
    in_doubt = errors.EarlierAttemptUnknown(items[2].operation, STALE)
    first = messages.BatchPutDone((PUT, messages.Failed(STALE), messages.Failed(in_doubt)))
    done, asked = play([first, messages.BatchPutDone((PUT,))], lambda client: client.bucket("locks").put_batch(items))
    assert (done[:2], done[2].not_applied) == ([PUT, PUT], False)
    (again,) = asked[1].items
    assert again.operation[:9] == items[1].operation[:9]
    assert int.from_bytes(again.operation[9:]) >= STALE.time_us


def test_a_batch_is_not_hedged() -> None:
    script = [lambda: asyncio.sleep(2 * SILENCE_S, messages.BatchPutDone((PUT,)))] * 2
    done, asked = play(script, lambda client: client.bucket("locks").put_batch([kvorum.put_item(b"k", b"v")]))
    assert (done, len(asked)) == ([PUT], 1)


def test_an_update_starts_over_if_another_write_intervenes() -> None:
    done, (_, first, _, second) = play([MISSING, FAILED, FOUND, PUT], append)
    assert (first.value, first.replaces) == (b"!", messages.Revision(0))
    assert (second.value, second.replaces, second.about, done.revision) == (b"old!", messages.Revision(7), ABOUT, 8)


def test_an_update_ends_after_an_unknown_outcome_or_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert isinstance(play([FOUND, Drop, STALE], append)[0], errors.OutcomeUnknown)
    monkeypatch.setattr(consensus, "PATIENCE_S", 0)
    assert str(play([MISSING, FAILED], append)[0]) == "the condition failed: the key is at revision 7"


def test_the_function_of_a_blocking_update_runs_in_the_calling_thread() -> None:
    def work(topology: kvorum.Topology) -> int:
        with kvorum.connect(*(node.client_address for node in topology.nodes.values())) as client:
            locks = client.bucket("locks", text=True)
            with pytest.raises(TypeError, match="does not take retry"):
                locks.update("k", str, retry=True)
            locks.update("k", lambda old: f"{old} {threading.get_ident()}")
        return threading.get_ident()

    thread, asked = play([MISSING, FAILED, FOUND, PUT], lambda client: asyncio.to_thread(work, client.topology))
    assert asked[-1].value == b"old %d" % thread


def test_a_change_of_settings_starts_over_when_another_comes_first() -> None:
    def shown(number: int, ttl_ms: int | None) -> messages.Buckets:
        revision = messages.BucketRevision(2, 1, number, False)
        settings = messages.BucketSettings(rule=messages.MergeRule.CONSENSUS, ttl_ms=ttl_ms, revision=revision)
        return messages.Buckets((messages.BucketDescription("locks", settings),))

    script = [shown(1, None), errors.BucketChanged(), shown(2, 60_000), shown(3, 60_000)]
    _, asked = play(script, lambda client: client.update_bucket("locks", messages.BucketSettings.with_versioning))
    sent = asked[3].bucket.settings
    assert (sent.revision.number, sent.ttl_ms, sent.state.versioning) == (2, 60_000, messages.Versioning.ENABLED)
