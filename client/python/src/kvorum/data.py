"""Converts keys and values between ``bytes`` and ``str``, for buckets opened with ``text=True``.

Only message fields of the type :data:`Data` hold user data and are converted. Nodes always see bytes.

>>> from kvorum.messages import Add, FieldChange, Fields
>>> sent(Fields((FieldChange("tags", Add(("new",))),)), text=True)
Fields(changes=(FieldChange(name=b'tags', change=Add(elements=(b'new',))),))
"""

import dataclasses
import functools
import typing
from collections.abc import Callable
from typing import Any

# All messages share this variable instead of declaring their own, because the conversion finds the fields by it.
Data = typing.TypeVar("Data", bound=bytes | str, default=bytes)


def sent(given: Any, text: bool) -> Any:
    """Converts a key, a value, or all user data in a message to bytes.

    :raises TypeError: unless the data is bytes-like, or ``str`` with ``text`` set. Nothing was sent.
    """
    return _each(given, _as_text if text else _as_bytes)


def returned[T](answer: T) -> T:
    """Decodes the user data in a response to ``str``.

    :raises UnicodeDecodeError: if it is not valid UTF-8.
    """
    return typing.cast(T, _each(answer, _decoded))


def _as_bytes(given: Any) -> bytes:
    if type(given) is bytes:
        return given
    if isinstance(given, str):
        raise TypeError("keys and values are bytes, not str: encode it, or use client.bucket(..., text=True)")
    if isinstance(given, bytearray | memoryview | bytes):
        return bytes(given)
    raise TypeError(f"keys and values are bytes, not {type(given).__name__}")


def _as_text(given: Any) -> bytes:
    return given.encode() if isinstance(given, str) else _as_bytes(given)


def _decoded(stored: bytes) -> str:
    try:
        return stored.decode()
    except UnicodeDecodeError as error:
        error.reason += "; a bucket without text=True returns it as bytes"
        raise


def _each(value: Any, change: Callable[[Any], Any]) -> Any:
    """Applies ``change`` to all user data in a message, or to ``value`` itself if it is not a message."""
    if not dataclasses.is_dataclass(value):
        return change(value)
    changed = {name: walk(getattr(value, name), change) for name, walk in _walks(value.__class__)}
    return dataclasses.replace(typing.cast(Any, value), **changed) if changed else value


def _each_message(value: Any, change: Callable[[Any], Any]) -> Any:
    if isinstance(value, tuple):
        return tuple(_each_message(element, change) for element in value)
    return _each(value, change) if dataclasses.is_dataclass(value) else value


def _each_data(value: Any, change: Callable[[Any], Any]) -> Any:
    if isinstance(value, tuple):
        return tuple(change(element) for element in value)
    return None if value is None else change(value)


_Walk = Callable[[Any, Callable[[Any], Any]], Any]


@functools.cache
def _walks(kind: type[Any]) -> list[tuple[str, _Walk]]:
    """The fields of a message that may contain user data."""
    hints = typing.get_type_hints(kind)
    data: tuple[Any, ...] = (Data, Data | None, tuple[Data, ...])  # type: ignore[valid-type]
    return [
        (field.name, _each_data if hints[field.name] in data else _each_message)
        for field in dataclasses.fields(kind)
        if hints[field.name] not in (int, bool, str, bytes)
    ]
