"""What is known about a value beside its bytes: when it was written, of what type it is, and the tags that its writer gave it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Tag:
    """A name with a value."""

    name: str
    value: str


@dataclass(frozen=True)
class Description:
    """What a writer says of a value."""

    content_type: str | None
    tags: tuple[Tag, ...]
    """Ascending by name."""


@dataclass(frozen=True)
class About:
    """What is known about a value."""

    written_ms: int | None
    description: Description | None


UNTOLD = About(None, None)
"""Nothing is said about a value."""


def described(content_type: str | None, tags: Mapping[str, str] | None) -> About:
    """What a put says about its value.

    :raises TypeError: for what is not text. Nothing was sent.
    """
    if content_type is None and not tags:
        return UNTOLD
    tags = tags or {}
    if not all(isinstance(text, str) for text in (content_type or "", *tags, *tags.values())):
        raise TypeError("a content type, and the names and values of tags, are text")
    return About(None, Description(content_type, tuple(Tag(*tag) for tag in sorted(tags.items()))))
