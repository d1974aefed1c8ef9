"""The blocking client. It wraps the asyncio client, which runs on an event loop in a background thread.

>>> import kvorum
>>> def example() -> None:
...     with kvorum.connect("127.0.0.1:7401") as client:
...         carts = client.bucket("default")
...         carts.put(b"cart/17", b"milk")
...         print(carts.get(b"cart/17").values)

Threads may share it; their requests are in flight together. Forked processes may share it, too; each opens its own connections.
"""

import asyncio
import contextlib
import functools
import io
import selectors
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from types import TracebackType
from typing import Any, Concatenate, Generic, Literal, Self, Unpack, overload

from kvorum import aio, messages
from kvorum.consensus import Updater
from kvorum.data import Data
from kvorum.download import File
from kvorum.endpoint import Endpoint, Identity
from kvorum.errors import ConnectError, KvorumError
from kvorum.lease import TTL_S
from kvorum.processes import Inherited, leave_to_parent
from kvorum.routing import Topology
from kvorum.watch import WatchEvent

_DRAIN_S = 1.0
"""How long calls in other threads may take to end when the client is closed."""


class _Background(Inherited):
    """An event loop in a thread, started with the first call. Threads do not survive a fork, so a child starts its own."""

    def __init__(self) -> None:
        self.is_closed = False
        self._begin()
        leave_to_parent(self)

    def _begin(self) -> None:
        self._lock = threading.RLock()
        self._resumed = threading.Event()
        self._selector: selectors.BaseSelector | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def __reduce__(self) -> tuple[type[_Background], tuple[()]]:
        return _Background, ()

    def pause(self) -> None:
        """Halts the thread before a fork, so that it holds no lock of a library, which would stay locked in the child."""
        self._lock.acquire()
        self._resumed.clear()
        if self._loop is not None and self._thread is not None and self._thread.is_alive() and not self.is_closed:
            is_waiting = threading.Event()
            self._loop.call_soon_threadsafe(self._wait, is_waiting)
            is_waiting.wait()

    def _wait(self, is_waiting: threading.Event) -> None:
        is_waiting.set()
        self._resumed.wait()

    def resume(self) -> None:
        """Lets the thread continue."""
        self._resumed.set()
        self._lock.release()

    def descriptors(self) -> Iterable[int]:
        """The descriptor of the selector, and those that it watches."""
        if self._selector is None:
            return []
        watched = [key.fd for key in self._selector.get_map().values()]
        return [*watched, self._selector.fileno()]  # type: ignore[attr-defined]

    def forget(self) -> object:
        """Leaves the descriptors to the parent."""
        left = (self._selector, self._loop, self._thread)
        self._begin()
        return left

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine and returns its result."""
        with self._lock:
            if self.is_closed:
                work.close()
                raise ConnectError("this client is closed")
            future = asyncio.run_coroutine_threadsafe(work, self._loop or self._start())
        if threading.current_thread() is self._thread:
            # The garbage collector may run a finalizer here, which would wait for its own thread forever.
            raise RuntimeError("a finalizer cannot wait for the client: the call continues in the background")
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def _start(self) -> asyncio.AbstractEventLoop:
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        # Debug mode is for programs with their own code on the loop.
        self._loop.set_debug(False)
        self._thread = threading.Thread(target=_run_until_stopped, args=(self._loop,), name="kvorum", daemon=True)
        self._thread.start()
        return self._loop

    def stop(self) -> None:
        """Stops the loop and the thread."""
        with self._lock:
            is_first, self.is_closed = not self.is_closed, True
        if is_first and self._loop is not None and self._thread is not None:
            asyncio.run_coroutine_threadsafe(_drain(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()
            self._selector = None


def _run_until_stopped(loop: asyncio.AbstractEventLoop) -> None:
    """A program's iterator or file may raise these exceptions in a call. They interrupt the loop, which has yet to tell the caller."""
    while True:
        with contextlib.suppress(KeyboardInterrupt, SystemExit):
            loop.run_forever()
            return


async def _drain() -> None:
    """Lets pending calls end, and cancels those that take too long."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    if others:
        _, late = await asyncio.wait(others, timeout=_DRAIN_S)
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)


def connect(
    *endpoints: str | Endpoint,
    identity: Identity | None = None,
    token: str = "",
    cluster: str | None = None,
    deadline: float = messages.DEADLINE_DEFAULT_MS / 1000,
) -> Client:
    """Connects to a cluster; the arguments are those of :func:`kvorum.aio.connect`."""
    background = _Background()
    try:
        opened = aio.connect(*endpoints, identity=identity, token=token, cluster=cluster, deadline=deadline)
        return Client(background, background.run(opened))
    except BaseException:
        background.stop()
        raise


class _Blocking[A]:
    """A client or bucket of :mod:`kvorum.aio`, and the loop on which it runs."""

    def __init__(self, background: _Background, awaited: A) -> None:
        self._background = background
        self._client = awaited


def _blocking[A, **P, T](
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[A], P], T]:
    """The blocking form of a method of the asyncio client, with the same signature and documentation."""

    def call(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> T:
        return self._background.run(method(self._client, *arguments, **named))

    return functools.update_wrapper(call, method)


def _iterated[A, **P, T](
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[_Blocking[A], P], Iterator[T]]:
    """The blocking form of a method that yields."""

    def iterate(self: _Blocking[A], /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        # The event loop closes the generator once it is no longer referenced.
        awaited = method(self._client, *arguments, **named)
        while (element := self._background.run(_next(awaited))) is not None:
            yield element

    return functools.update_wrapper(iterate, method)


async def _next[T](awaited: AsyncIterator[T]) -> T | None:
    return await anext(awaited, None)


class Client(_Blocking[aio.Client]):
    """A handle to a cluster. See :func:`connect`; the methods are those of :class:`kvorum.aio.Client`."""

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections of this process. The client cannot be used in it any more."""
        with contextlib.suppress(ConnectError):
            self._background.run(self._client.close())
        self._background.stop()

    @overload
    def bucket(self, name: str = "default", *, text: Literal[False] = False) -> Bucket: ...
    @overload
    def bucket(self, name: str = "default", *, text: Literal[True]) -> Bucket[str]: ...
    def bucket(self, name: str = "default", *, text: bool = False) -> Bucket[Any]:
        """A bucket of this cluster; with ``text`` its keys and values are ``str``."""
        return Bucket(self._background, self._client.bucket(name, text=text))  # type: ignore[call-overload]

    @property
    def topology(self) -> Topology:
        """The last known topology."""
        return self._client.topology

    refresh_topology = _blocking(aio.Client.refresh_topology)
    status_of = _blocking(aio.Client.status_of)
    diagnosis_of = _blocking(aio.Client.diagnosis_of)
    create_bucket = _blocking(aio.Client.create_bucket)
    set_bucket = _blocking(aio.Client.set_bucket)
    update_bucket = _blocking(aio.Client.update_bucket)
    delete_bucket = _blocking(aio.Client.delete_bucket)
    show_bucket = _blocking(aio.Client.show_bucket)
    list_buckets = _blocking(aio.Client.list_buckets)
    usage = _blocking(aio.Client.usage)
    set_quota = _blocking(aio.Client.set_quota)
    create_token = _blocking(aio.Client.create_token)
    list_tokens = _blocking(aio.Client.list_tokens)
    revoke_token = _blocking(aio.Client.revoke_token)


class Bucket(_Blocking[aio.Bucket[Data]], Generic[Data]):
    """A named set of keys. The methods are those of :class:`kvorum.aio.Bucket`."""

    @property
    def name(self) -> str:
        """The bucket's name."""
        return self._client.name

    put = _blocking(aio.Bucket.put)
    put_from = _blocking(aio.Bucket.put_from)
    get = _blocking(aio.Bucket.get)
    stat = _blocking(aio.Bucket.stat)
    delete = _blocking(aio.Bucket.delete)
    versions = _blocking(aio.Bucket.versions)
    get_version = _blocking(aio.Bucket.get_version)
    delete_version = _blocking(aio.Bucket.delete_version)
    set_retention = _blocking(aio.Bucket.set_retention)
    set_legal_hold = _blocking(aio.Bucket.set_legal_hold)
    read = _blocking(aio.Bucket.read)
    page = _blocking(aio.Bucket.page)
    pages = _iterated(aio.Bucket.pages)
    put_batch = _blocking(aio.Bucket.put_batch)
    get_batch = _blocking(aio.Bucket.get_batch)
    pieces = _iterated(aio.Bucket.pieces)
    get_into = _blocking(aio.Bucket.get_into)
    uploads = _iterated(aio.Bucket.uploads)
    abort_upload = _blocking(aio.Bucket.abort_upload)

    @overload
    def update(
        self, key: Data, change: messages.Operation[Data], **options: Unpack[aio.UpdateOptions]
    ) -> messages.UpdateDone[Data]: ...
    @overload
    def update(
        self, key: Data, change: Callable[[Data | None], Data], *, deadline: float | None = None
    ) -> messages.PutDone: ...
    def update(self, key: Data, change: Any, **options: Any) -> Any:
        """Applies a CRDT operation or a function: see :meth:`kvorum.aio.Bucket.update`. A function runs in the calling thread."""
        run = self._background.run
        if not callable(change):
            return run(self._client.update(key, change, **options))
        updater = Updater(self._client, key, **options)
        while (done := run(updater.write(change(run(updater.read()))))) is None:
            pass
        return done

    def open(
        self,
        key: Data,
        version: messages.Version[Data],
        *,
        start: int = 0,
        stop: int | None = None,
        deadline: float | None = None,
    ) -> io.BufferedReader:
        """Opens a version as a seekable binary file whose position 0 is the byte ``start``. See :meth:`pieces`."""

        def pieces_from(at: int) -> Iterator[bytes]:
            return self.pieces(key, version, start=start + at, stop=stop, deadline=deadline)

        size = max(min(version.size, version.size if stop is None else stop) - start, 0)
        return io.BufferedReader(File(pieces_from(0), pieces_from, size))

    def keys(
        self,
        prefix: Data | Literal[b""] = b"",
        *,
        limit: int = aio.PAGE_ITEMS,
        partial: bool = False,
        quorum: bool = False,
        deadline: float | None = None,
    ) -> Iterator[messages.ListItem[Data]]:
        """All keys that begin with ``prefix``, in order, fetched in pages of ``limit`` keys."""
        after: Data | None = None
        while True:
            page = self.page(prefix, after=after, limit=limit, partial=partial, quorum=quorum, deadline=deadline)
            yield from page.items
            after = page.next
            if after is None:
                return

    def watch(self, prefix: Data | Literal[b""] = b"", state: bytes | None = None) -> Watch[Data]:
        """Watches the keys that begin with ``prefix``: see :meth:`kvorum.aio.Bucket.watch`."""
        return Watch(self._background, self._client.watch(prefix, state))

    def acquire(self, key: Data, *, ttl: float = TTL_S, wait: float | None = None) -> Lease:
        """Takes a lease, which the client's thread renews: see :meth:`kvorum.aio.Bucket.acquire`."""
        taken: list[aio.Lease] = []

        async def acquire() -> None:
            taken.append(await self._client.acquire(key, ttl=ttl, wait=wait))

        async def abandon() -> None:
            for lease in taken:
                await lease.release()

        try:
            self._background.run(acquire())
            return Lease(self._background, taken[0])
        except BaseException:
            # An interrupt cannot cancel an acquisition that has just ended, and nothing else would stop its renewals.
            with contextlib.suppress(KvorumError):
                self._background.run(abandon())
            raise


class Lease(_Blocking[aio.Lease]):
    """The blocking form of :class:`kvorum.aio.Lease`. Any thread may use it."""

    def __enter__(self) -> Self:
        self._background.run(self._client.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not self._background.is_closed:
            self._background.run(self._client.__aexit__(kind, error, trace))
        elif error is None and not self.is_held and self._client._renewing is not None:
            raise self._client._lost_error()

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each new holder of the key."""
        return self._client.token

    @property
    def is_held(self) -> bool:
        """Whether the lease is neither lost nor released."""
        return self._client.is_held

    def lost(self, timeout: float | None = None) -> str | None:
        """Waits until the lease is lost or released, and returns the reason. Returns ``None`` after ``timeout`` seconds."""
        if self.is_held:
            with contextlib.suppress(TimeoutError):
                self._background.run(asyncio.wait_for(self._client.lost(), timeout))
        return self._client._loss

    release = _blocking(aio.Lease.release)


class Watch(_Blocking[aio.Watch[Data]], Generic[Data]):
    """The blocking form of :class:`kvorum.aio.Watch`. One thread at a time may take events, and any thread may close it."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> WatchEvent[Data]:
        if (event := self.next()) is None:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> WatchEvent[Data] | None:
        """Waits for the next event. Returns ``None`` after ``timeout`` seconds, or if the watch is closed."""
        return self._client._take() if self._background.run(self._client._feed.wait(timeout)) else None

    def catch_up(self) -> Iterator[WatchEvent[Data]]:
        """Yields events until all changes from before the start of the watch have been delivered. The watch stays open."""
        while self._background.run(self._client._feed.wait(backlog_only=True)):
            yield self._client._take()

    def state(self) -> bytes:
        """The keys and digests of the events returned so far, to resume from. Save it only after handling those events."""
        return self._client.state()

    @property
    def error(self) -> KvorumError | None:
        """The error that delays the watch at present, if any."""
        return self._client.error

    def close(self) -> None:
        """Stops polling, and ends the iteration."""
        with contextlib.suppress(ConnectError):
            self._background.run(self._client.close())
