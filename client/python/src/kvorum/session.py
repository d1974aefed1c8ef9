"""Sessions: read-your-writes and monotonic reads through any node.

>>> import kvorum
>>> def example(client: kvorum.Client) -> None:
...     carts, session = client.bucket("default"), kvorum.Session()
...     carts.put(b"cart/17", b"milk", session=session)
...     assert carts.get(b"cart/17", session=session).values
...     elsewhere = kvorum.Session(session.token)  # in another process, which was given the token
"""

from dataclasses import dataclass


@dataclass
class Session:
    """A session, passed to each of its requests. They are sent one after the other: use a batch, or several sessions, to send more at
    once. A read that would return something older than the session has seen raises :class:`~kvorum.errors.SessionUnmet`."""

    token: bytes = b""
    """Opaque. ``Session(token)`` continues the session, in another process for instance."""
