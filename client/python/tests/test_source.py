"""A put that is repeated with the source of a failed one never stores only the rest of it."""

import asyncio
import io
from types import SimpleNamespace

import pytest

from kvorum import errors, messages, upload


def put_twice(source):
    """The values that two puts send, of which the first fails."""
    sent = []

    async def call(request, *_):
        sent.append(request.value)
        if len(sent) == 1:
            raise errors.ConditionFailed(7)

    core = SimpleNamespace(call=call, topology=SimpleNamespace(inline_bytes=lambda _: None))
    put = messages.Put("default", b"k", b"", messages.Latest(), messages.Options(messages.draw_operation()))
    with pytest.raises(errors.ConditionFailed):
        asyncio.run(upload.store(core, put, source, None, None))
    asyncio.run(upload.store(core, put, source, None, None))
    return sent


def test_a_file_is_read_from_its_first_position_again():
    file = io.BytesIO(b"header value")
    file.seek(7)
    assert put_twice(file) == [b"value", b"value"]


def test_a_list_is_iterated_again():
    assert put_twice([b"val", b"ue"]) == [b"value", b"value"]


def test_a_stream_is_refused():
    with pytest.raises(ValueError, match="open it again"):
        put_twice(piece for piece in (b"val", b"ue"))
