"""Tells a slow link from a node that hangs, by the progress of large frames.

The client sees progress only when the socket takes or returns bytes. On a slow link that happens in bursts, and the end of a request
spends time in the socket's buffer. Both delays grow with that buffer, so the pauses seen so far say how long to wait for more.

Frames keep their order in each direction. So the link does not explain the delay of a request that later ones have overtaken.
"""

import math

SILENCE_S = 0.3
"""A connection counts as silent if it receives nothing for this long while a request waits. Also the minimum delay before hedging."""

SLOW_LINK_PATIENCE_S = 10.0
"""The longest pause that is put down to a slow link, and the longest delay before bulk data is hedged."""

_PAUSES = 4
"""A socket takes more bytes when about a third of its buffer is free, so the whole buffer takes three pauses."""


class Progress:
    """The progress of the large frames on one connection, in both directions. Reads no clock.

    >>> progress = Progress()
    >>> progress.note(0.0, 1.0)
    >>> progress.is_moving(4.9), progress.is_moving(5.0)
    (True, False)
    >>> for _ in range(1000): progress.note(6.0, 6.0)
    >>> progress.is_moving(6.2), progress.is_moving(6.4)
    (True, False)
    """

    def __init__(self) -> None:
        self._moved_at: float | None = None
        self._longest_pause_s = 0.0
        self._sample_began = self._sample_answered = -math.inf
        """The times of a recently answered request."""
        self._overtaken_before = -math.inf

    def note(self, began: float, now: float) -> None:
        """Records a read or write of part of a large frame, which has waited since ``began``."""
        self._longest_pause_s = max(now - began, self._longest_pause_s * (1 - 1 / 64))
        self._moved_at = now

    def note_answer(self, began: float, now: float) -> None:
        """Records the answer to a request.

        The requests before the sample had reached the node when the sample was answered. If this one began ``SILENCE_S`` after that,
        the node has had that long for them, and their answers would have come first.
        """
        if began >= self._sample_answered + SILENCE_S:
            self._overtaken_before = self._sample_began
            self._sample_began, self._sample_answered = began, now

    def is_overtaken(self, began: float) -> bool:
        """Whether an unanswered request is held up in the node, and not on the link.

        >>> progress = Progress()
        >>> progress.note_answer(1.0, 5.0)
        >>> progress.note_answer(4.0, 6.0)
        >>> progress.is_overtaken(0.0)
        False
        >>> progress.note_answer(5.5, 7.0)
        >>> progress.is_overtaken(0.0), progress.is_overtaken(2.0)
        (True, False)
        """
        return began < self._overtaken_before

    def is_moving(self, now: float, tolerated_s: float = SILENCE_S) -> bool:
        """Whether a large frame may still be in transit. A pause shorter than ``tolerated_s`` never counts against that."""
        patience_s = max(min(self._longest_pause_s * _PAUSES, SLOW_LINK_PATIENCE_S), tolerated_s)
        return self._moved_at is not None and now < self._moved_at + patience_s
