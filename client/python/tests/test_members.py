"""The client tracks membership changes and needs its configured endpoints only once."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from scripted import BUCKET, Node

from kvorum import Endpoint, aio, cluster, config, errors, messages
from kvorum.routing import Topology

PUT = messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)

Work = Callable[[list[Node], list[Node], aio.Client], Awaitable[None]]


async def stored(_request: Any) -> Any:
    return PUT


def tell(nodes: list[Node], version: int, members: list[Node]) -> None:
    for node in nodes:
        node.version, node.members = version, members


def play(work: Work, old_answer: Callable[[Any], Awaitable[Any]] = stored) -> None:
    """Lets a client that was told of one node work with three old machines, which are the members, and three new ones."""

    async def main() -> None:
        old = [Node(old_answer, node=bytes(15) + bytes([number])) for number in (1, 2, 3)]
        new = [Node(stored, node=bytes(15) + bytes([number])) for number in (4, 5, 6)]
        async with AsyncExitStack() as stack:
            for node in old + new:
                await stack.enter_async_context(node.running())
            tell(old, 1, old)
            await work(old, new, await stack.enter_async_context(await aio.connect(old[0].endpoint)))

    asyncio.run(asyncio.wait_for(main(), 60))


async def until(is_so: Callable[[], bool]) -> None:
    while not is_so():
        await asyncio.sleep(0)


def test_an_idle_client_survives_the_replacement_of_all_its_seed_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "TOPOLOGY_AGE_S", 0.05)

    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        tell(old + new, 2, new)
        await until(lambda: new[0].id in client.topology.nodes)
        for node in old:
            node.stop()
        assert await client.bucket().put(b"k", b"v") == PUT

    play(work)


def test_a_seed_that_is_cut_off_from_the_majority_gets_no_requests() -> None:
    async def work(old: list[Node], _new: list[Node], _client: aio.Client) -> None:
        old[0].down = old[1:]
        old[1].down = old[2].down = old[:1]
        async with await aio.connect(old[0].endpoint) as client:
            assert await client.bucket().put(b"k", b"v") == PUT
        assert old[0].asked == []

    play(work)


@pytest.mark.parametrize("error", [errors.Moved(), errors.Stopping(), errors.Unavailable(2, 1, ())], ids=repr)
def test_nodes_that_were_removed_lead_a_request_to_the_new_ones(error: errors.RequestError) -> None:
    async def refuse(_request: Any) -> Any:
        return error

    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        tell(old + new, 2, new)
        assert await client.bucket().put(b"k", b"v") == PUT

    play(work, refuse)


def test_a_batch_that_one_node_cannot_read_at_all_goes_to_another_one() -> None:
    unavailable, too_large = errors.Unavailable(2, 1, ()), errors.LargeValue()
    answers = [unavailable, too_large]

    async def answer(_request: Any) -> Any:
        return messages.BatchGetDone((messages.Failed(answers.pop(0) if answers else unavailable),))

    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        (outcome,) = await client.bucket().get_batch([b"k"])
        assert isinstance(outcome, errors.LargeValue)
        (outcome,) = await client.bucket().get_batch([b"k"], deadline=1)
        assert isinstance(outcome, errors.Unavailable)

    play(work, answer)


def test_the_connection_to_a_former_member_ends_when_its_requests_have(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "HEDGES_SAVED", 0)
    may_answer = asyncio.Event()

    async def late(_request: Any) -> Any:
        await may_answer.wait()
        return PUT

    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        waiting = asyncio.ensure_future(client.bucket().put(b"k", b"v"))
        await until(lambda: any(node.asked for node in old))
        tell(old + new, 2, new)
        await client.refresh_topology()
        may_answer.set()
        assert await waiting == PUT
        assert not any(node.asked for node in new)
        await until(lambda: all(node.ended == node.connections for node in old))

    play(work, late)


def test_an_owner_that_is_lost_for_good_is_passed_over() -> None:
    vector = json.loads((Path(__file__).resolve().parents[3] / "protocol" / "vectors" / "routing-1.json").read_text())
    known = next(key for key in vector["keys"] if key["class"] == 0 and key["bucket"] == "default")
    _lost, *left = map(bytes.fromhex, known["owners"] + known["fallbacks"])
    nodes = tuple(messages.TopologyNode(node, "n", "default", 100, "", "", "", True) for node in sorted(left))
    layout, name = bytes.fromhex("".join(vector["layout_hex"])), messages.LayoutName(1, 1, bytes(32))
    topology = Topology(messages.TopologyDone("test", left[0], nodes, name, layout, 1), [BUCKET])
    request = messages.Get("default", bytes.fromhex(known["key_hex"]), messages.Options(bytes(16)))
    assert topology.order(request, None, 0) == left
    update = messages.Update("default", request.key, messages.Increment(1), request.options)
    assert [topology.order(update, None, spread) for spread in range(2)] == [left, left]


def test_a_removed_node_that_returns_does_not_make_the_client_forget_the_members() -> None:
    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        tell(old + new, 3, new)
        await client.refresh_topology()
        # The seed node restarts from an old disk while the current members are unresponsive.
        tell(old, 2, old)
        for node in old:
            node.down = [other for other in old if other is not node]
        for node in new:
            node.mute = 1_000
        assert (await client.refresh_topology()).version == (1, 3), "the removed node is not believed"
        tell(new, 4, new)
        for node in new:
            node.mute = 0
        while (await client.refresh_topology()).version != (1, 4):
            await asyncio.sleep(0)

    play(work)


def test_a_restarted_dev_cluster_replaces_one_with_a_later_layout() -> None:
    async def work(old: list[Node], new: list[Node], client: aio.Client) -> None:
        tell(old + new, 2, new)
        await client.refresh_topology()
        tell(old, 1, old)
        for node in new:
            node.stop()
        assert await client.bucket().put(b"k", b"v") == PUT

    play(work)


def test_requests_refresh_a_provisional_topology(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "TOPOLOGY_AGE_S", 3_600)

    async def work(old: list[Node], _new: list[Node], client: aio.Client) -> None:
        for node in old:
            node.down = [other for other in old if other is not node]
        assert not (await client.refresh_topology()).reaches_majority()
        for node in old:
            node.down = []
        while not client.topology.reaches_majority():
            await client.bucket().put(b"k", b"v")

    play(work)


def test_a_new_client_refuses_a_node_that_has_forgotten_the_remembered_members() -> None:
    async def work(nodes: list[Node], _new: list[Node], _client: aio.Client) -> None:
        wiped, *others = nodes
        tell([wiped], 1, [wiped])
        tell(others, 2, nodes)
        saved = tuple(replace(Endpoint.parse(node.endpoint), node=node.id, plain=True) for node in nodes)

        async def members_found(has_later_layout: bool, was_removed: bool = False) -> int:
            core = cluster.Cluster(list(saved), None, "", None, 10)
            members = saved[1:] if was_removed else saved
            try:
                await core.connect(config.Members(Path("config.toml.members"), members, has_later_layout, saved[:1]))
            finally:
                await core.close()
            return len(core.topology.nodes)

        assert await members_found(has_later_layout=True) == len(nodes)
        for node in others:
            node.stop()
        assert await members_found(has_later_layout=False) == 1
        for was_removed in (False, True):
            with pytest.raises(errors.ConnectError, match=r"n1 may have lost its data.*delete config\.toml\.members"):
                await members_found(has_later_layout=True, was_removed=was_removed)

    play(work)


def test_a_revocation_goes_to_every_member() -> None:
    async def revoked(_request: Any) -> Any:
        return messages.Tokens((messages.ListedToken(1, "app", (), 0, None, 1),))

    async def work(old: list[Node], _new: list[Node], client: aio.Client) -> None:
        await client.revoke_token(1)
        assert all(node.asked for node in old)

    play(work, revoked)


def test_a_refusal_by_the_rule_of_a_bucket_is_believed_the_second_time() -> None:
    refusals = [errors.InvalidArgument(errors.Argument.RULE)] * 3

    async def answer(_request: Any) -> Any:
        return refusals.pop() if refusals else PUT

    async def work(_old: list[Node], _new: list[Node], client: aio.Client) -> None:
        with pytest.raises(errors.InvalidArgument):
            await client.bucket().put(b"k", b"v")
        await client.bucket().put(b"k", b"v")

    play(work, answer)


def test_a_refused_batch_fails_item_by_item_if_no_retry_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(_request: Any) -> Any:
        return messages.BatchPutDone((messages.Failed(errors.InvalidArgument(errors.Argument.RULE)),))

    async def work(_old: list[Node], _new: list[Node], client: aio.Client) -> None:
        monkeypatch.setattr(cluster._Operation, "_pause", lambda *_: None)
        monkeypatch.setattr(cluster, "_can_be_hedged", lambda *_: False)
        (outcome,) = await client.bucket().put_batch([messages.PutItem(b"k", b"v", messages.Latest(), bytes(16))])
        assert isinstance(outcome, errors.InvalidArgument)

    play(work, answer)


def test_the_topology_of_an_upgraded_node_is_preferred() -> None:
    async def work(_old: list[Node], nodes: list[Node], _client: aio.Client) -> None:
        tell(nodes, 1, nodes)
        nodes[0].buckets = ()
        nodes[1].features = 2**32 - 1
        # The others get only a moment, which a busy machine may miss.
        while True:
            async with await aio.connect(nodes[0].endpoint) as client:
                if client.topology.buckets:
                    return

    play(work)


def test_a_first_node_that_has_forgotten_the_others_is_not_believed() -> None:
    async def work(_old: list[Node], nodes: list[Node], _client: aio.Client) -> None:
        tell(nodes[:1], 1, nodes[:1])
        tell(nodes[1:], 2, nodes)
        # The others get only a moment, which a busy machine may miss.
        while True:
            async with await aio.connect(*(node.endpoint for node in nodes)) as client:
                if len(client.topology.nodes) == 3:
                    return

    play(work)


def test_a_running_client_keeps_its_members_if_only_a_wiped_node_answers() -> None:
    async def work(nodes: list[Node], _new: list[Node], _client: aio.Client) -> None:
        wiped, *others = nodes
        tell(nodes, 2, nodes)
        async with await aio.connect(others[0].endpoint) as client:
            tell([wiped], 1, [wiped])
            for node in others:
                node.stop()
            assert len((await client.refresh_topology()).nodes) == len(nodes)

    play(work)


def test_no_retry_goes_to_a_node_that_has_forgotten_the_others() -> None:
    async def unavailable(_request: Any) -> Any:
        return errors.Unavailable(2, 1, ())

    async def work(nodes: list[Node], _new: list[Node], _client: aio.Client) -> None:
        wiped, *others = nodes
        tell([wiped], 1, [wiped])
        tell(others, 2, nodes)
        async with await aio.connect(others[0].endpoint) as client:
            with pytest.raises(errors.Unavailable):
                await client.bucket().put(b"k", b"v")
        assert not wiped.asked

    play(work, unavailable)
