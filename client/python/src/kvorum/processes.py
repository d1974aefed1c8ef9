"""Fork safety: keeps a child process from touching its parent's connections.

A fork copies sockets and event loops, but not the threads that serve them. Using the copies would affect the parent, for example by
sending a TLS shutdown or unregistering a socket. So the child redirects each descriptor to the null device, and opens its own
connections on demand.
"""

import contextlib
import os
import threading
import weakref
from collections.abc import Iterable


class Inherited:
    """Something with file descriptors that a child must not use."""

    def pause(self) -> None:
        """Called before a fork."""

    def resume(self) -> None:
        """Called after it in the parent, if there was a pause."""

    def descriptors(self) -> Iterable[int]:
        """The open file descriptors."""
        return []

    def forget(self) -> object:
        """Resets the state in the child. Returns the objects that owned the descriptors."""


_owners: weakref.WeakSet[Inherited] = weakref.WeakSet()
_forking = threading.Lock()
_paused: list[Inherited] = []
_kept: list[object] = []
"""Keeps the inherited objects alive, since freeing them would emit warnings about unclosed resources."""


def leave_to_parent(owner: Inherited) -> None:
    """Registers an object whose descriptors a forked child must not use."""
    _owners.add(owner)


def _pause() -> None:
    _forking.acquire()
    _paused.extend(_owners)
    for owner in _paused:
        owner.pause()


def _resume() -> None:
    while _paused:
        _paused.pop().resume()
    _forking.release()


def _begin_child() -> None:
    null = os.open(os.devnull, os.O_RDWR)
    for owner in _paused:
        for descriptor in owner.descriptors():
            with contextlib.suppress(OSError):
                os.dup2(null, descriptor, inheritable=False)
        _kept.append(owner.forget())
    _paused.clear()
    _forking.release()
    os.close(null)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_begin_child)
