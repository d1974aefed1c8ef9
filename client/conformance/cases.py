"""Plays the steps of ``cases.json`` through an adapter. The cases share one fresh cluster, and run in order."""

import asyncio
import contextlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import frames
from adapters import Client, Failure, Json, eventually, outcome
from clusters import Access

import kvorum
import kvorum.aio
from kvorum.endpoint import server_name

CASES: list[Json] = json.loads(Path(__file__).with_name("cases.json").read_text())["cases"]

_UNCHANGED = (
    "r", "w", "n", "strict", "retry", "session", "deadline_ms", "ttl_ms", "content_type", "tags", "limit", "quorum",
)  # fmt: skip
"""The fields of a step that an adapter takes as they are."""

_LATE_MS = 6_000
"""Added to the time limit of a step, for a busy machine. The sum stays below the default deadline."""


def bytes_of(text: str) -> bytes:
    """The bytes that a case's string stands for."""
    kind, _, rest = text.partition(":")
    if kind == "repeat":
        times, digits = rest.split(":")
        return bytes.fromhex(digits) * int(times)
    if kind == "hex":
        return bytes.fromhex(rest)
    assert kind == "bytes", text
    return rest.encode()


def _hex(text: str) -> str:
    return bytes_of(text).hex()


def _raw(value: Any) -> Any:
    """Converts part of a case's raw frame for msgpack."""
    if isinstance(value, list):
        return [_raw(element) for element in value]
    if not isinstance(value, str):
        return value
    if value == "operation:":
        return kvorum.draw_operation()
    return value.removeprefix("text:") if value.startswith("text:") else bytes_of(value)


def _crdt(value: Any) -> Any:
    """Converts a CRDT's operation or value from its wire form to the adapter's."""
    match value:
        case [2, bool(negative), int(magnitude)]:
            return [2, str(-magnitude if negative else magnitude)]
        case [1 | 2 as tag, int(amount)]:
            return [tag, str(amount)]
        case list():
            return [_crdt(element) for element in value]
        case str():
            return _hex(value)
    return value


class Player:
    """One client, and what the cases remember while they run."""

    def __init__(self, client: Client, access: Access, operator: kvorum.aio.Client) -> None:
        self._client = client
        self._access = access
        self._operator = operator
        self._saved: dict[str, Json] = {"absent": {"revision": "0"}}
        self._operations: dict[str, str] = {}

    async def play(self, case: Json) -> None:
        """Runs the steps of a case, and checks their results."""
        try:
            for number, step in enumerate(case["steps"], 1):
                try:
                    await self._run(step)
                except AssertionError as error:
                    raise AssertionError(f"step {number} ({step['op']}): {str(error)[:500]}") from None
        finally:
            self._signal(signal.SIGCONT, set(self._access.pids))

    async def _run(self, step: Json) -> None:
        everyone = set(self._access.pids)
        match step["op"]:
            case "pause_others":
                self._signal(signal.SIGSTOP, everyone - {self._coordinator(step)})
            case "resume":
                self._signal(signal.SIGCONT, everyone)
            case "kill_coordinator":
                self._signal(signal.SIGKILL, {self._coordinator(step)})
            case _ if step.get("eventually"):
                await eventually(lambda: self._attempt(step))
            case op:
                for _ in range(1 if op == "put_batch" else step.get("times", 1)):
                    await self._attempt(step)

    def _coordinator(self, step: Json) -> bytes:
        place = self._operator.topology.place("default", bytes_of(step["key"]))
        assert place is not None
        return place.owners[0]

    def _signal(self, number: int, nodes: set[bytes]) -> None:
        for node in nodes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._access.pids[node], number)

    async def _attempt(self, step: Json) -> None:
        begun = time.monotonic()
        result = await outcome(self._send(step) if step["op"] == "send" else self._call(step))
        took_ms = (time.monotonic() - begun) * 1000
        self._compare(result, step["expect"])
        assert took_ms <= step["expect"].get("within_ms", took_ms) + _LATE_MS, f"it took {took_ms:.0f} ms"
        if "save" in step and not isinstance(result, Failure):
            self._saved[step["save"]] = result

    async def _call(self, step: Json) -> Json:
        if "token" not in step:
            return await self._client.call(step["op"], **self._request(step))
        client = await self._client.adapter.connect(**self._access.settings(), token=step["token"])
        try:
            return await client.call(step["op"], **self._request(step))
        finally:
            await client.call("close")

    def _request(self, step: Json) -> Json:
        request = {name: step[name] for name in _UNCHANGED if name in step} | self._item(step)
        request["bucket"] = step.get("bucket", "default")
        if step["op"] == "create_bucket":
            request |= {"rule": step.get("rule", 1), "n": step.get("n", 3)}
        if "operation" in step:
            request["operation"] = self._operations.setdefault(step["operation"], kvorum.draw_operation().hex())
        if "change" in step:
            request["change"] = _crdt(step["change"])
        if "keys" in step:
            request["keys"] = [_hex(key) for key in step["keys"]]
        if "items" in step:
            request["items"] = [self._item(item) for item in step["items"]] * step.get("times", 1)
        return request

    def _item(self, step: Json) -> Json:
        """The bytes of a step or of a batch item, and what it replaces."""
        item: Json = {name: _hex(step[name]) for name in ("key", "value", "prefix", "delimiter") if name in step}
        if "if_revision" in step:
            item["if_revision"] = self._saved[step["if_revision"]]["revision"]
        elif step.get("replaces") == "none":
            item["sibling"] = True
        elif step.get("replaces", "latest") != "latest":
            context = bytearray.fromhex(self._saved[step["replaces"]]["context"])
            if step.get("alter"):
                context[-1] ^= 1
            item["context"] = context.hex()
        return item

    async def _send(self, step: Json) -> Json:
        """Sends a raw frame over a connection that has no features. Such steps test the node, or prepare a later step."""
        endpoint, tls = kvorum.Endpoint.parse(self._access.endpoints[0]), dict[str, Any]()
        if self._access.identity and endpoint.node:
            context = kvorum.Identity.from_directory(self._access.identity).context
            tls = {"ssl": context, "server_hostname": server_name(endpoint.node)}
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port, **tls)
        tag, *fields = _raw(step["frame"])
        with contextlib.closing(writer):
            # Send it twice, since the connection must survive a rejected request.
            writer.write(frames.encode([1, 0, 1, 1]) + 2 * frames.encode([tag, 7, *fields]))
            _, _, response = [await frames.read(reader) for _ in range(3)]
        assert response[1] == 7
        named = frames.message("Response", response)
        if "error" in named:
            code, *details = named["error"]
            detail = details[0][0] if details and isinstance(details[0], list) else None
            raise Failure({"code": code, "detail": detail, "not_applied": True})
        for bucket in named.get("buckets", []):
            named["rule"] = frames.struct("Settings", frames.struct("Bucket", bucket)["settings"])["rule"][0]
        return named

    def _compare(self, result: Json | Failure, expect: Json) -> None:
        revision = result.revision if isinstance(result, Failure) else result.get("revision")
        if "revision" in expect:
            assert revision == self._saved[expect["revision"]]["revision"], result
        if "revision_above" in expect:
            assert int(revision or 0) > int(self._saved[expect["revision_above"]]["revision"]), result
        if isinstance(result, Failure):
            assert result.code in expect.get("error", []), result
            assert result.detail == expect.get("detail", result.detail), result
            return
        assert "error" not in expect, f"no error: {result}"
        if "outcomes" in expect:
            for one, wanted in zip(result["outcomes"], expect["outcomes"], strict=True):
                self._compare(Failure(one["error"]) if "error" in one else one["result"], wanted)
        _compare_fields(result, expect)


def _compare_fields(result: Json, expect: Json) -> None:
    for name in {"rule", "replaced", "complete", "retry_checked", "siblings"} & expect.keys():
        assert result[name] == expect[name], result
    for name in {"keys", "prefixes"} & expect.keys():
        assert result[name] == [_hex(key) for key in expect[name]], result
    if "values" in expect:
        assert sorted(version["value"] for version in result["versions"]) == sorted(map(_hex, expect["values"])), result
    if "count" in expect:
        assert len(result["versions"]) == expect["count"], result
    if "merged" in expect:
        assert result["merged"] == _crdt(expect["merged"]), result
    if "context" in expect:
        assert bool(result["context"]) == expect["context"], result
    if "acked_owners" in expect:
        assert result["acked_owners"] >= expect["acked_owners"], result
    if "about" in expect:
        (version,) = result["versions"]
        assert {name: version[name] for name in expect["about"]} == expect["about"], result
        assert version["value"] == "", result
        assert version["written_ms"], result
