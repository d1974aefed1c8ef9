"""The driver's side of an adapter: starts its process, and exchanges the JSON lines that ``README.md`` describes."""

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

type Json = dict[str, Any]

PATIENCE_S = 60.0
"""How long the driver waits for anything that must happen eventually. Only a failing test waits that long."""

LINE_BYTES = 64 << 20


class Failure(Exception):
    """The error that a client has reported."""

    def __init__(self, error: Json) -> None:
        super().__init__(json.dumps(error))
        self.not_applied: bool = error["not_applied"]
        self.code: int | None = error.get("code")
        self.detail: int | None = error.get("detail")
        self.revision: str | None = error.get("revision")
        self.operation: str | None = error.get("operation")


class Adapter:
    """A running adapter."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process
        self._ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[Json]] = {}
        self._reader = asyncio.create_task(self._read())

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, name: str, command: Sequence[str]) -> AsyncIterator[Adapter]:
        """Runs an adapter. It must exit by itself at the end of its input, so no socket or timer may keep it alive."""
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=LINE_BYTES)
        assert process.stdin is not None
        try:
            yield cls(name, process)
            process.stdin.close()
            async with asyncio.timeout(PATIENCE_S):
                assert await process.wait() == 0, f"the {name} adapter has exited with {process.returncode}"
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

    async def connect(self, **settings: Any) -> Client:
        """Connects a new client."""
        client = Client(self, f"client {next(self._ids)}")
        await client.call("connect", **settings)
        return client

    async def call(self, request: Json) -> Json:
        """Returns the result of a request, or raises its :class:`Failure`."""
        assert not self._reader.done(), f"the {self.name} adapter has ended"
        assert self.process.stdin is not None
        number = next(self._ids)
        self._waiting[number] = answer = asyncio.get_running_loop().create_future()
        self.process.stdin.write(json.dumps({"id": number, **request}).encode() + b"\n")
        response = await answer
        if "error" in response:
            raise Failure(response["error"])
        result: Json = response["result"]
        return result

    async def _read(self) -> None:
        assert self.process.stdout is not None
        try:
            async for line in self.process.stdout:
                response = json.loads(line)
                answer = self._waiting.pop(response["id"])
                if not answer.cancelled():
                    answer.set_result(response)
        finally:
            for answer in self._waiting.values():
                if not answer.cancelled():
                    answer.set_exception(AssertionError(f"the {self.name} adapter has ended"))


class Client:
    """One client inside an adapter."""

    def __init__(self, adapter: Adapter, name: str) -> None:
        self.adapter = adapter
        self._name = name

    async def call(self, op: str, **fields: Any) -> Json:
        """Sends a request. Fields of the type ``bytes`` are converted to hex."""
        plain = {name: value.hex() if isinstance(value, bytes) else value for name, value in fields.items()}
        return await self.adapter.call({"op": op, "client": self._name, **plain})


async def outcome(call: Awaitable[Json]) -> Json | Failure:
    """The result of a call, or its error."""
    try:
        return await call
    except Failure as error:
        return error


async def failure(call: Awaitable[object]) -> Failure:
    """The error of a call that must fail."""
    try:
        result = await call
    except Failure as error:
        return error
    raise AssertionError(f"a call that must fail has returned {result}")


async def eventually[T](attempt: Callable[[], Awaitable[T]], *errors: type[Exception]) -> T:
    """Repeats an attempt until it raises no failed assertion, no client's error and none of ``errors``."""
    end = time.monotonic() + PATIENCE_S
    passing: tuple[type[Exception], ...] = (AssertionError, Failure, *errors)
    while True:
        try:
            return await attempt()
        except passing:
            if time.monotonic() > end:
                raise
        await asyncio.sleep(0.1)
