"""Keys and values are bytes. Text is accepted only with ``text=True``, and otherwise rejected with advice."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from scripted import Node

import kvorum
from kvorum import aio, messages

PUT = messages.PutDone(b"context", messages.Dot(1, 1), (), 2, 0, 2)
STORED = {b"caf\xc3\xa9": b"cr\xc3\xa8me", b"binary": b"\xff"}
JOINED = messages.MapValue(
    (
        messages.JoinedField(b"na\xc3\xafve", messages.RegisterValue((b"\xc3\xa9",))),
        messages.JoinedField(b"n", messages.CounterValue(False, 1)),
        messages.JoinedField(b"s", messages.SetValue((b"a", b"\xc3\xa9"))),
    )
)


def found(key: bytes) -> messages.GetDone:
    return messages.GetDone((messages.Version(messages.Dot(1, 1), STORED[key]),), b"\xff context", True, 2, 0, 2)


async def answer(request: Any) -> Any:
    match request:
        case messages.Get(key=b"joined"):
            return messages.MergedDone(JOINED, b"\xff context", True, 2, 0, 2)
        case messages.Get(key=key):
            return found(key)
        case messages.BatchGet(keys=keys):
            return messages.BatchGetDone(tuple(found(key) for key in keys))
        case messages.BatchPut(items=items):
            return messages.BatchPutDone((PUT,) * len(items))
        case messages.List():
            items = tuple(messages.ListItem(key, 1, len(value)) for key, value in STORED.items() if key != b"binary")
            return messages.ListDone(items, None if request.after else b"caf\xc3\xa9", ())
        case messages.Update():
            return messages.UpdateDone(messages.Dot(1, 1), 2, 0, 2)
    return PUT


def play(work: Callable[[aio.Client], Awaitable[None]]) -> list[Any]:
    async def main() -> list[Any]:
        async with Node(answer).running() as node, await aio.connect(node.endpoint) as client:
            await work(client)
            return node.asked

    return asyncio.run(main())


def test_a_bucket_of_text_stores_utf_8_and_returns_text() -> None:
    async def work(client: aio.Client) -> None:
        bucket = client.bucket("default", text=True)
        await bucket.put("café", "crème")
        read = await bucket.get("café")
        assert read.values == ("crème",)
        assert read.context == b"\xff context"
        await bucket.delete("café", context=read.context)
        assert [done.values for done in await bucket.get_batch(["café"])] == [("crème",)]
        await bucket.put_batch([kvorum.put_item("café", "crème")])
        assert [item.key async for item in bucket.keys("caf")] == ["café", "café"]
        change = kvorum.Fields(
            (kvorum.FieldChange("naïve", kvorum.Add(("é",))), kvorum.FieldChange("n", kvorum.Increment(1)))
        )
        await bucket.update("joined", change)
        value = (await bucket.read("joined")).value
        assert isinstance(value, kvorum.MapValue)
        assert [field.name for field in value.fields] == ["naïve", "n", "s"]
        assert value.fields[0].value == messages.RegisterValue(("é",))
        assert value.fields[2].value == messages.SetValue(("a", "é"))

    put, _, delete, _, batch, first, second, update, _ = play(work)
    assert (put.key, put.value, delete.key, delete.replaces.context) == (
        b"caf\xc3\xa9", b"cr\xc3\xa8me", b"caf\xc3\xa9", b"\xff context",
    )  # fmt: skip
    assert (batch.items[0].key, batch.items[0].value) == (b"caf\xc3\xa9", b"cr\xc3\xa8me")
    assert (first.prefix, first.after, second.after) == (b"caf", None, b"caf\xc3\xa9")
    changes = (
        messages.FieldChange(b"na\xc3\xafve", messages.Add((b"\xc3\xa9",))),
        messages.FieldChange(b"n", messages.Increment(1)),
    )
    assert update.change == messages.Fields(changes)


def test_what_is_no_text_is_not_returned_as_text() -> None:
    async def work(client: aio.Client) -> None:
        with pytest.raises(UnicodeDecodeError, match="without text=True"):
            await client.bucket(text=True).get("binary")
        assert (await client.bucket().get(b"binary")).values == (b"\xff",)

    play(work)


def test_text_and_anything_else_for_bytes_is_refused_with_what_to_do() -> None:
    async def work(client: aio.Client) -> None:
        bucket: Any = client.bucket()
        for call in (
            lambda: bucket.put("k", b"v"),
            lambda: bucket.put(b"k", "v"),
            lambda: bucket.get("k"),
            lambda: bucket.delete("k"),
            lambda: bucket.page("k"),
            lambda: bucket.page(b"k", after="k"),
            lambda: bucket.get_batch(["k"]),
            lambda: bucket.put_batch([kvorum.put_item(b"k", "v")]),
            lambda: bucket.update(b"k", kvorum.Add(("v",))),
            lambda: bucket.update(b"k", kvorum.Fields((kvorum.FieldChange(b"k", kvorum.Assign("v")),))),
        ):
            with pytest.raises(TypeError, match="text=True"):
                await call()
        for wrong in (1, None, ["v"], 1.5):
            with pytest.raises(TypeError, match="are bytes"):
                await bucket.put(b"k", wrong)
        with pytest.raises(TypeError, match="put_item"):
            await bucket.put_batch([(b"k", b"v")])
        await bucket.put(bytearray(b"k"), memoryview(b"v"))

    (put,) = play(work)
    assert (put.key, put.value) == (b"k", b"v")
