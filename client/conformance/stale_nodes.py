"""Nodes that answer, but must not be believed: they are cut off, were removed, or have lost their disk."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import frames
from adapters import Client, Failure, Json, eventually, failure, outcome
from proxies import Exchange, Proxy
from trials import SHORT_DEADLINE_MS, Test, Trial, failure_in_time, increment, new_key
from views import View

import kvorum

_UNAVAILABLE: tuple[str, int, int, list[object]] = ("Unavailable", 2, 1, [])
_UNAUTHENTICATED = frames.tag("Error", "Unauthenticated")
_WRONG, _REVOKED = frames.tag("AccessRefusal", "Wrong"), frames.tag("AccessRefusal", "Revoked")

_WAITER_DEADLINE_MS = 4_000
"""The deadline of the requests of a watch or lease. Some fail during an outage, and the others succeed on a busy machine."""

_OUTAGE_DIALS = 10
"""An outage lasts until a node that is down was dialled this often. With two dials a second, that outlasts such a request."""


def _view(version: int, *members: Proxy, **others: Any) -> View:
    return View(version, tuple(member.node for member in members), **others)


@contextlib.contextmanager
def _closed_address() -> Iterator[str]:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{closed.getsockname()[1]}"


async def a_stale_endpoint_does_not_hide_members_that_have_moved(trial: Trial) -> None:
    """It is cut off, and has only the old addresses of the other endpoints."""
    n1, n2, n3 = trial.network.proxies.values()
    trial.network.script = lambda it: it.refuse(*_UNAVAILABLE) if it.link.proxy is n1 else it.relay()
    n2.view = n3.view = _view(2, n1, n2, n3)
    with _closed_address() as old_address:
        n1.view = _view(2, n1, n2, n3, is_cut_off=True, others_at=old_address)
        client = await trial.connect(endpoints=[n1.endpoint, n2.endpoint, n3.endpoint])
        await eventually(lambda: increment(client, new_key()))


async def a_stale_endpoint_is_left_when_a_member_returns(trial: Trial) -> None:
    """It was removed, and does not know the only member. It answers every request, so no error causes a refresh."""
    n1, n2, n3 = trial.network.proxies.values()
    n1.view, n3.view = _view(2, n1, n2, is_cut_off=True), _view(3, n3)
    n2.set_down(True)
    n3.set_down(True)
    client = await trial.connect(endpoints=[n1.endpoint, n3.endpoint])
    n3.set_down(False)

    async def check() -> None:
        trial.network.seen = []
        await client.call("list", bucket="default", prefix=new_key(), limit=1)
        assert all(it.link.proxy is n3 for it in trial.network.seen), "requests still go to the removed node"

    await eventually(check)


async def a_stale_endpoint_that_was_removed_gets_no_requests(trial: Trial) -> None:
    """It is the only node that answers, and is a majority by its own layout."""
    n1, n2, n3 = trial.network.proxies.values()
    n1.view = _view(2, n1)
    n2.view = n3.view = _view(3, n2, n3)
    n1.set_down(True)
    client = await trial.connect(endpoints=[n1.endpoint, n2.endpoint])
    trial.network.set_down(True)
    n1.set_down(False)
    for _ in range(3):
        await failure_in_time(client.call("get", bucket="default", key=new_key(), deadline_ms=SHORT_DEADLINE_MS))
    assert not trial.network.seen, "a request has gone to the removed node"
    trial.network.heal()
    await increment(client, new_key())


class _Waiters:
    """A watch that waits for its first event, and an acquisition that waits for a lease."""

    def __init__(self, trial: Trial, client: Client) -> None:
        self._trial, self._client, self._key = trial, client, new_key()
        self.calls: list[asyncio.Task[Json | Failure]] = []

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, trial: Trial) -> AsyncIterator[_Waiters]:
        """Starts both with an access token, in a cluster that has changed its first layout."""
        proxies = trial.network.proxies.values()
        for proxy in proxies:
            proxy.view = _view(2, *proxies)
        grants = [kvorum.Grant(bucket, kvorum.READ | kvorum.WRITE) for bucket in ("default", "registers")]
        token, _ = await trial.operator.create_token("waiter", grants)
        client = await trial.connect(token=token, certificate=None, key=None, deadline_ms=_WAITER_DEADLINE_MS)
        waiters = cls(trial, client)
        try:
            await waiters._begin()
            yield waiters
        finally:
            for call in waiters.calls:
                call.cancel()

    async def _begin(self) -> None:
        client, key, seen = self._client, self._key, self._trial.network.seen
        await self._trial.operator.bucket("registers").put(key, b"another holder", if_revision=0)
        starts: list[Callable[[], Awaitable[Json]]] = [
            lambda: client.call("watch", bucket="default", prefix=key, events=1),
            lambda: client.call("acquire", bucket="registers", key=key, ttl_ms=60_000, wait=True),
        ]
        self.calls = [asyncio.create_task(outcome(start())) for start in starts]

        async def check() -> None:
            for place, call in enumerate(self.calls):
                # On a busy machine, a first request may time out. That ends its call.
                if call.done():
                    seen[:] = [it for it in seen if not it.is_a("Get")]
                    self.calls[place] = asyncio.create_task(outcome(starts[place]()))
            reads = {it.options["operation"] for it in seen if it.is_a("Get")}
            assert len(reads) > 1, self.calls
            assert any(it.is_a("ListDigests") for it in seen), self.calls

        await eventually(check)

    async def outlast_outage(self, down: Proxy) -> None:
        """Checks that both continue while this node is down, and succeed afterwards."""
        network, dials_before = self._trial.network, down.dials

        async def check() -> None:
            assert down.dials >= dials_before + _OUTAGE_DIALS or any(call.done() for call in self.calls)

        await eventually(check)
        assert not any(call.done() for call in self.calls), self.calls
        for proxy in network.proxies.values():
            proxy.view, proxy.refusal = down.view, None
        network.heal()
        await self._trial.operator.bucket().put(self._key, b"after", w=3)
        await self._trial.operator.bucket("registers").delete(self._key)
        for result in await asyncio.gather(*self.calls):
            assert not isinstance(result, Failure), result
        # This only ends the renewals, and may time out on a busy machine.
        await outcome(self._client.call("release", bucket="registers", key=self._key))

    async def await_refusal(self, reason: int) -> None:
        """Checks that both end because of the token."""
        for result in await asyncio.gather(*self.calls):
            assert isinstance(result, Failure), result
            assert (result.code, result.detail) == (_UNAUTHENTICATED, reason), result


async def a_stale_node_without_the_bucket_ends_no_watch_or_lease_wait(trial: Trial) -> None:
    """The first member has forgotten the others with its disk, and they are down."""
    n1, n2, _ = trial.network.proxies.values()
    async with _Waiters.start(trial) as waiters:
        trial.network.set_down(True)
        n1.view, trial.network.script = _view(1, n1), lambda exchange: exchange.refuse("NoSuchBucket")
        n1.set_down(False)
        await waiters.outlast_outage(n2)


async def a_stale_node_without_the_token_ends_no_watch_or_lease_wait(trial: Trial) -> None:
    """Its refusal of the greeting does not show that it has lost its disk."""
    n1, n2, _ = trial.network.proxies.values()
    async with _Waiters.start(trial) as waiters:
        trial.network.set_down(True)
        n1.refuse_greetings([_UNAUTHENTICATED, [_WRONG]])
        await waiters.outlast_outage(n2)


async def a_majority_without_the_token_is_not_stale(trial: Trial) -> None:
    """It ends a watch and the wait for a lease."""
    n1, n2, _ = trial.network.proxies.values()
    async with _Waiters.start(trial) as waiters:
        trial.network.set_down(True)
        for proxy in (n1, n2):
            proxy.refuse_greetings([_UNAUTHENTICATED, [_WRONG]])
        await waiters.await_refusal(_WRONG)


async def a_stale_node_does_not_hide_a_revoked_token(trial: Trial) -> None:
    """It is cut off, and has missed the revocation. One other member is up."""
    n1, n2, n3 = trial.network.proxies.values()
    async with _Waiters.start(trial) as waiters:
        reader = await trial.connect(deadline_ms=_WAITER_DEADLINE_MS)
        n1.view = _view(2, n1, n2, n3, is_cut_off=True)
        trial.network.script = lambda exchange: exchange.refuse(*_UNAVAILABLE)
        n2.refuse_greetings([_UNAUTHENTICATED, [_REVOKED]])
        n3.set_down(True)
        await waiters.await_refusal(_REVOKED)

    async def check() -> None:
        error = await failure(reader.call("get", bucket="default", key=new_key()))
        assert (error.code, error.detail) == (_UNAUTHENTICATED, _REVOKED), error

    await eventually(check)


async def _refuse_items(exchange: Exchange) -> None:
    _, error = frames.error(*_UNAVAILABLE)
    outcomes = [[frames.tag("PutOutcome", "Failed"), error] for _ in exchange.fields["items"]]
    exchange.answer([frames.tag("Response", "BatchPut"), outcomes])


async def _put_batch(client: Client, keys: list[bytes], **options: Any) -> list[Json | Failure]:
    """The outcome of each item. A client may also fail the whole batch."""
    items = [{"key": key.hex(), "value": b"v".hex(), "sibling": True} for key in keys]
    done = await outcome(client.call("put_batch", bucket="default", items=items, **options))
    if isinstance(done, Failure):
        return [done] * len(keys)
    return [Failure(it["error"]) if "error" in it else it["result"] for it in done["outcomes"]]


async def a_batch_put_passes_over_a_stale_node(trial: Trial) -> None:
    """That node is cut off, and refuses every item."""
    client, keys, seen = await trial.connect(), [new_key(), new_key()], trial.network.seen
    trial.network.script = lambda it: _refuse_items(it) if it.link.proxy is seen[0].link.proxy else it.relay()
    for key, result in zip(keys, await _put_batch(client, keys), strict=True):
        assert not isinstance(result, Failure), result
        assert list((await trial.operator.bucket().get(key, r=3)).values) == [b"v"]


async def a_batch_put_at_stale_nodes_says_whether_it_was_applied(trial: Trial) -> None:
    """Refused items are not applied, unless an earlier attempt is in doubt."""
    client, network = await trial.connect(), trial.network

    async def check_refused() -> None:
        for result in await _put_batch(client, [new_key(), new_key()], deadline_ms=SHORT_DEADLINE_MS):
            assert isinstance(result, Failure), result
            assert (result.code, result.not_applied) == (frames.tag("Error", "Unavailable"), True), result

    async def cut_first(exchange: Exchange) -> None:
        network.script = _refuse_items
        await exchange.forward()
        exchange.link.cut()

    network.script = _refuse_items
    await eventually(check_refused)
    network.script = cut_first
    while network.script is cut_first:
        results = await _put_batch(client, [new_key(), new_key()], deadline_ms=SHORT_DEADLINE_MS)
    for result in results:
        assert isinstance(result, Failure), result
        assert not result.not_applied, f"an applied item is reported as {result}"


TESTS: list[Test] = [
    a_stale_endpoint_does_not_hide_members_that_have_moved,
    a_stale_endpoint_is_left_when_a_member_returns,
    a_stale_endpoint_that_was_removed_gets_no_requests,
    a_stale_node_without_the_bucket_ends_no_watch_or_lease_wait,
    a_stale_node_without_the_token_ends_no_watch_or_lease_wait,
    a_majority_without_the_token_is_not_stale,
    a_stale_node_does_not_hide_a_revoked_token,
    a_batch_put_passes_over_a_stale_node,
    a_batch_put_at_stale_nodes_says_whether_it_was_applied,
]
