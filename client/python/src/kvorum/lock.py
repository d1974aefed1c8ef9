"""Object Lock: retention and legal holds on versions, and a bucket's default retention."""

from dataclasses import dataclass

from kvorum.errors import OpenEnum


class RetentionMode(OpenEnum):
    """Who can end a retention early: in governance mode a caller with the right ``UNLOCK``, and in compliance mode nobody."""

    GOVERNANCE = 1
    COMPLIANCE = 2


@dataclass(frozen=True)
class Retention:
    """Protects a version until a time in milliseconds since 1970."""

    mode: RetentionMode
    until_ms: int


@dataclass(frozen=True)
class Lock:
    """What protects a version."""

    retention: Retention | None = None
    hold: bool = False
    """A legal hold, which lasts until it is lifted."""

    def protects(self, now_ms: int) -> bool:
        """Whether the version cannot be removed at this time."""
        return self.hold or (self.retention is not None and self.retention.until_ms > now_ms)


@dataclass(frozen=True)
class DefaultRetention:
    """The retention of new versions that do not name their own."""

    mode: RetentionMode
    duration_ms: int


@dataclass(frozen=True)
class BucketLock:
    """The Object Lock setting of a bucket. It cannot be turned off."""

    default_retention: DefaultRetention | None = None
