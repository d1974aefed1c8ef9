"""Value metadata: write time, content type, user-defined tags and lock."""

from collections.abc import Mapping
from dataclasses import dataclass

from kvorum.lock import Lock


@dataclass(frozen=True)
class Tag:
    """A name with a value."""

    name: str
    value: str


@dataclass(frozen=True)
class Description:
    """Metadata supplied by the writer."""

    content_type: str | None
    tags: tuple[Tag, ...]
    """Ascending by name."""


@dataclass(frozen=True)
class About:
    """The metadata of a value."""

    written_ms: int | None
    description: Description | None
    lock: Lock | None = None


UNTOLD = About(None, None)
"""No metadata."""


def described(content_type: str | None, tags: Mapping[str, str] | None, lock: Lock | None = None) -> About:
    """Builds the metadata for a put.

    :raises TypeError: if the content type or a tag is not ``str``. Nothing was sent.
    """
    if lock == Lock():
        lock = None
    if content_type is None and not tags:
        return UNTOLD if lock is None else About(None, None, lock)
    tags = tags or {}
    if not all(isinstance(text, str) for text in (content_type or "", *tags, *tags.values())):
        raise TypeError("the content type, tag names and tag values must be str")
    return About(None, Description(content_type, tuple(Tag(*tag) for tag in sorted(tags.items()))), lock)
