"""Frames as plain msgpack arrays, whose fields are found by name through ``protocol/messages.json``."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgpack

type Frame = list[Any]
"""``[tag, request id, field, ...]``."""

TYPES = json.loads((Path(__file__).resolve().parents[2] / "protocol" / "messages.json").read_text())

SURPLUS = ["later", {"nested": [1.5, -1, None]}]
"""Fields that a later version might append."""


def encode(frame: Frame) -> bytes:
    """The bytes of a frame."""
    return framed(msgpack.packb(frame))


def framed(body: bytes) -> bytes:
    """A body after its length."""
    return len(body).to_bytes(4) + body


async def read(reader: asyncio.StreamReader) -> Frame:
    """The next frame of a stream."""
    length = int.from_bytes(await reader.readexactly(4))
    frame: Frame = msgpack.unpackb(await reader.readexactly(length))
    return frame


def tag(choice: str, name: str) -> int:
    """The tag of a variant."""
    (found,) = [int(variant["tag"]) for variant in TYPES[choice]["variants"] if variant["name"] == name]
    return found


def error(name: str, *fields: object) -> list[Any]:
    """The tag and fields of a response with this error."""
    return [tag("Response", "Error"), [tag("Error", name), *fields]]


def _variant_fields(choice: str, number: int) -> list[dict[str, Any]]:
    (variant,) = [variant for variant in TYPES[choice]["variants"] if variant["tag"] == number]
    fields: list[dict[str, Any]] = TYPES.get(variant.get("struct"), variant).get("fields", [])
    return fields


def _named(fields: list[dict[str, Any]], values: list[Any]) -> dict[str, Any]:
    defaults = {field["name"]: field.get("default") for field in fields}
    return defaults | dict(zip(defaults, values, strict=False))


def message(choice: str, frame: Frame) -> dict[str, Any]:
    """The fields of a greeting, request or response by name. Lists among them belong to the frame, and can be changed."""
    return _named(_variant_fields(choice, frame[0]), frame[2:])


def struct(name: str, values: list[Any]) -> dict[str, Any]:
    """The fields of a struct by name."""
    return _named(TYPES[name]["fields"], values)


def position(name: str, field: str) -> int:
    """The index of a field in a struct."""
    return [each["name"] for each in TYPES[name]["fields"]].index(field)


def from_later_version(choice: str, frame: Frame) -> Frame:
    """A frame with unknown fields at every level."""
    number, *fields = _extended([frame[0], *frame[2:]], choice)
    return [number, frame[1], *fields]


def _extended(value: Any, kind: str) -> Any:
    kind = kind.removesuffix("?")
    if value is None:
        return None
    if kind.startswith("["):
        return [_extended(element, kind[1:-1]) for element in value]
    if kind not in TYPES:
        return value
    if "variants" in TYPES[kind]:
        return [value[0], *_extended_fields(value[1:], _variant_fields(kind, value[0]))]
    return _extended_fields(value, TYPES[kind]["fields"])


def _extended_fields(values: list[Any], fields: list[dict[str, Any]]) -> list[Any]:
    named = _named(fields, values)
    return [_extended(named[field["name"]], field["type"]) for field in fields] + SURPLUS
