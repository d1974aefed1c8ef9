"""A write with a context replaces exactly the versions read, including when the read found nothing."""

import asyncio
from typing import Any

import pytest
from scripted import Node

import kvorum
from kvorum import aio, messages

NOTHING_WRITTEN = messages.GetDone((), b"", True, 2, 0, 2)
DELETED = messages.GetDone((), b"after the delete", True, 2, 0, 2)
PUT = messages.PutDone(b"put", messages.Dot(1, 1), (), 2, 0, 2)


def sent_with(context_of: Any) -> list[Any]:
    """The ``replaces`` field that each write method sends for the context from ``context_of``."""

    async def answer(request: Any) -> Any:
        if isinstance(request, messages.InSession):
            return messages.SessionDone(b"session", await answer(request.request))
        match request:
            case messages.Get(key=b"merged"):
                return messages.MergedDone(None, b"", True, 2, 0, 2)
            case messages.Get(key=b"deleted"):
                return DELETED
            case messages.Get():
                return NOTHING_WRITTEN
            case messages.BatchGet():
                return messages.BatchGetDone((NOTHING_WRITTEN,))
            case messages.BatchPut():
                return messages.BatchPutDone((PUT,))
        return PUT

    async def main() -> list[Any]:
        async with Node(answer).running() as node, await aio.connect(node.endpoint) as client:
            bucket, session = client.bucket(), kvorum.Session()
            context = await context_of(bucket)
            await bucket.put(b"k", b"v", context=context)
            await bucket.put(b"k", b"v", context=context, session=session)
            await bucket.delete(b"k", context=context)
            await bucket.put_batch([kvorum.put_item(b"k", b"v", context=context)])
            writes = [getattr(request, "request", request) for request in node.asked]
            writes = [write for write in writes if not isinstance(write, messages.Get | messages.BatchGet)]
            assert len(writes) == 4
            return [
                write.items[0].replaces if isinstance(write, messages.BatchPut) else write.replaces for write in writes
            ]

    return asyncio.run(main())


async def of_get(bucket: aio.Bucket) -> bytes:
    return (await bucket.get(b"new")).context


async def of_get_in_session(bucket: aio.Bucket) -> bytes:
    return (await bucket.get(b"new", session=kvorum.Session())).context


async def of_read(bucket: aio.Bucket) -> bytes:
    return (await bucket.read(b"merged")).context


async def of_batch(bucket: aio.Bucket) -> bytes:
    (found,) = await bucket.get_batch([b"new"])
    assert isinstance(found, messages.GetDone)
    return found.context


@pytest.mark.parametrize("context_of", [of_get, of_get_in_session, of_read, of_batch])
def test_the_context_of_a_key_that_was_never_written_replaces_nothing(context_of: Any) -> None:
    assert sent_with(context_of) == [messages.Nothing()] * 4


def test_the_context_of_a_deleted_key_replaces_the_delete() -> None:
    async def of_deleted(bucket: aio.Bucket) -> bytes:
        return (await bucket.get(b"deleted")).context

    assert sent_with(of_deleted) == [messages.Read(b"after the delete")] * 4


def test_no_context_replaces_the_latest() -> None:
    async def none(_bucket: aio.Bucket) -> None:
        return None

    assert sent_with(none) == [messages.Latest()] * 4


def test_what_is_no_context_is_refused() -> None:
    for wrong in (NOTHING_WRITTEN, "context", 1):
        with pytest.raises(TypeError, match="context"):
            kvorum.put_item(b"k", b"v", context=wrong)
