"""The adapter through which ``client/conformance/suite.py`` tests the blocking client. Each request has a thread."""

import json
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import kvorum

type Json = dict[str, Any]

_PERIOD = bytes(range(251)) * 4096
_OUTPUT = threading.Lock()


def options(request: Json, *names: str) -> Json:
    """Those of a request's fields that the client takes as they are, and its deadline."""
    found = {name: request[name] for name in names if name in request}
    if "deadline_ms" in request:
        found["deadline"] = request["deadline_ms"] / 1000
    return found


def replaces(request: Json) -> Json:
    """The arguments that say what a write replaces."""
    if "context" in request:
        return {"context": bytes.fromhex(request["context"])}
    if "if_revision" in request:
        return {"if_revision": int(request["if_revision"])}
    return {"sibling": True} if request.get("sibling") else {}


def change_of(change: list[Any]) -> Any:
    """The operation on a CRDT."""
    match change:
        case [1 | 2 as tag, amount]:
            return (kvorum.Increment if tag == 1 else kvorum.Decrement)(int(amount))
        case [3 | 4 as tag, elements]:
            return (kvorum.Add if tag == 3 else kvorum.Remove)(tuple(map(bytes.fromhex, elements)))
        case [5, value]:
            return kvorum.Assign(bytes.fromhex(value))
        case [6, fields]:
            return kvorum.Fields(tuple(kvorum.FieldChange(bytes.fromhex(name), change_of(it)) for name, it in fields))
    return kvorum.Clear()


def merged(value: object) -> list[Any] | None:
    """The JSON form of a CRDT's value."""
    match value:
        case kvorum.CounterValue(negative, magnitude):
            return [2, str(-magnitude if negative else magnitude)]
        case kvorum.SetValue(elements):
            return [3, [element.hex() for element in elements]]
        case kvorum.MapValue(fields):
            return [4, [[field.name.hex(), merged(field.value)] for field in fields]]
        case kvorum.RegisterValue(values):
            return [6, [each.hex() for each in values]]
    return None


def result(done: object) -> Json:
    """The JSON form of a write's or a read's result."""
    match done:
        case kvorum.PutDone():
            counts = {"replaced": len(done.replaced), "acked_owners": done.acked_owners}
            named = {"context": done.context.hex(), "revision": str(done.revision)}
            return named | counts | {"retry_checked": done.retry_checked}
        case kvorum.GetDone():
            about = ("size", "written_ms", "content_type", "tags")
            versions = [{"value": it.value.hex()} | {name: getattr(it, name) for name in about} for it in done.versions]
            named = {"context": done.context.hex(), "revision": str(done.revision)}
            return named | {"complete": done.complete, "versions": versions}
        case kvorum.MergedDone():
            return {"merged": merged(done.value), "context": done.context.hex(), "complete": done.complete}
        case kvorum.UpdateDone():
            return {"merged": merged(done.value), "retry_checked": done.retry_checked}
    raise TypeError(done)


def failure(error: kvorum.KvorumError | ValueError) -> Json:
    """The JSON form of an error."""
    if not isinstance(error, kvorum.KvorumError):
        return {"message": str(error), "not_applied": True, "code": 8}
    found: Json = {"message": str(error), "not_applied": error.not_applied}
    if error.operation_id:
        found["operation"] = error.operation_id.hex()
    cause = error.refusal if isinstance(error, kvorum.ConnectError) else error
    if isinstance(cause, kvorum.RequestError):
        found["code"] = cause.code
    if isinstance(cause, kvorum.ConditionFailed):
        found["revision"] = str(cause.revision)
    for name in ("argument", "reason", "what"):
        if isinstance(detail := getattr(cause, name, None), int):
            found["detail"] = int(detail)
    return found


def outcomes(batch: list[Any]) -> Json:
    """The JSON form of a batch's results."""
    each = [{"error": failure(it)} if isinstance(it, kvorum.KvorumError) else {"result": result(it)} for it in batch]
    return {"outcomes": each}


class Connected:
    """One client, with its sessions and leases."""

    def __init__(self, request: Json) -> None:
        files = [request.get(name) for name in ("certificate", "key", "revoked")]
        identity = kvorum.Identity(request["ca"], *files) if "ca" in request else None
        self.client = kvorum.connect(*request["endpoints"], identity=identity, **options(request, "token"))
        self.sessions: dict[str, kvorum.Session] = {}
        self.leases: dict[bytes, kvorum.Lease] = {}

    def run(self, request: Json) -> Json:
        """Executes a request."""
        if request["op"] == "close":
            self.client.close()
            return {}
        bucket, key = self.client.bucket(request["bucket"]), bytes.fromhex(request.get("key", ""))
        if hasattr(self, name := f"_{request['op']}"):
            found: Json = getattr(self, name)(request, bucket, key)
            return found
        return result(self._request_for_key(request, bucket, key))

    def _options(self, request: Json) -> Json:
        found = options(request, "r", "w", "strict", "retry", "content_type", "tags")
        if "operation" in request:
            found["operation"] = bytes.fromhex(request["operation"])
        if "ttl_ms" in request:
            found["ttl"] = request["ttl_ms"] / 1000
        if "session" in request:
            found["session"] = self.sessions.setdefault(request["session"], kvorum.Session())
        return found | replaces(request)

    def _request_for_key(self, request: Json, bucket: kvorum.Bucket, key: bytes) -> object:
        value, given = bytes.fromhex(request.get("value", "")), self._options(request)
        match request["op"]:
            case "put":
                return bucket.put(key, value, **given)
            case "upload":
                return bucket.put_from(key, pattern(request["size"]), **given)
            case "append":
                return bucket.update(key, lambda old: (old or b"") + value)
            case "update":
                return bucket.update(key, change_of(request["change"]), **given)
            case "get" | "stat" | "read" | "delete" as op:
                return getattr(bucket, op)(key, **given)
        raise NotImplementedError(request["op"])

    def _create_bucket(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        settings = kvorum.BucketSettings(rule=kvorum.MergeRule(request["rule"]), w=request.get("w"))
        settings = settings.with_versioning() if request.get("versioning") else settings
        return {"rule": int(self.client.create_bucket(bucket.name, settings.with_n(request["n"])).settings.rule)}

    def _put_batch(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        items = [
            kvorum.put_item(bytes.fromhex(item["key"]), bytes.fromhex(item["value"]), **replaces(item))
            for item in request["items"]
        ]
        return outcomes(bucket.put_batch(items, **self._options(request)))

    def _get_batch(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        return outcomes(bucket.get_batch(map(bytes.fromhex, request["keys"]), **self._options(request)))

    def _list(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        prefix, delimiter = bytes.fromhex(request["prefix"]), bytes.fromhex(request.get("delimiter", ""))
        pages = list(bucket.pages(prefix, delimiter=delimiter, **options(request, "limit", "quorum")))
        items = [item for page in pages for item in page.items]
        prefixes = [common.hex() for page in pages for common in page.prefixes]
        return {"keys": [it.key.hex() for it in items], "siblings": [it.siblings for it in items], "prefixes": prefixes}

    def _versions(self, _: Json, bucket: kvorum.Bucket, key: bytes) -> Json:
        return {"versions": [{"revision": str(it.revision), "is_marker": it.is_marker} for it in bucket.versions(key)]}

    def _get_version(self, request: Json, bucket: kvorum.Bucket, key: bytes) -> Json:
        return {"value": bucket.get_version(key, int(request["revision"])).value.hex()}

    def _delete_version(self, request: Json, bucket: kvorum.Bucket, key: bytes) -> Json:
        bucket.delete_version(key, int(request["revision"]))
        return {}

    def _download(self, request: Json, bucket: kvorum.Bucket, key: bytes) -> Json:
        (version,) = bucket.get(key, any_size=True).versions
        size = total = 0
        for piece in bucket.pieces(key, version, start=request.get("start", 0), stop=request.get("end")):
            size, total = size + len(piece), total + sum(piece)
        return {"size": size, "sum": total}

    def _watch(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        state = bytes.fromhex(request["state"]) if "state" in request else None
        with bucket.watch(bytes.fromhex(request["prefix"]), state=state) as watch:
            events = [next(watch) for _ in range(request["events"])]
            listed = [{"key": it.key.hex(), "values": [value.hex() for value in it.values]} for it in events]
            return {"events": listed, "state": watch.state().hex()}

    def _acquire(self, request: Json, bucket: kvorum.Bucket, key: bytes) -> Json:
        self.leases[key] = bucket.acquire(key, ttl=request["ttl_ms"] / 1000, wait=None if request["wait"] else 0)
        return {"token": str(self.leases[key].token)}

    def _await_loss(self, _request: Json, _bucket: kvorum.Bucket, key: bytes) -> Json:
        self.leases[key].lost()
        return {}

    def _release(self, _request: Json, _bucket: kvorum.Bucket, key: bytes) -> Json:
        self.leases[key].release()
        return {}

    def _load(self, request: Json, bucket: kvorum.Bucket, _: bytes) -> Json:
        value = bytes(request["value_bytes"])

        def send(number: int) -> object:
            key = b"load/%d" % (number % request["keys"])
            return bucket.put(key, value) if request["kind"] == "put" else bucket.get(key)

        with ThreadPoolExecutor(request["in_flight"]) as workers:
            for _done in workers.map(send, range(request["requests"])):
                pass
        return {}


def pattern(size: int) -> Iterator[bytes]:
    """The bytes of an upload."""
    for start in range(0, size, len(_PERIOD)):
        yield _PERIOD[: size - start]


def answer(clients: dict[str, Connected], request: Json) -> None:
    """Executes a request, and writes its response."""
    response: Json = {"id": request["id"]}
    try:
        if request["op"] == "connect":
            clients[request["client"]] = Connected(request)
            response["result"] = {}
        else:
            response["result"] = clients[request["client"]].run(request)
    except (kvorum.KvorumError, ValueError) as error:
        response["error"] = failure(error)
    except Exception:  # noqa: BLE001 - a bug, which the driver reports as a malformed response
        traceback.print_exc()
    with _OUTPUT:
        print(json.dumps(response), flush=True)


def main() -> None:
    """Serves requests until the end of the input."""
    clients: dict[str, Connected] = {}
    for line in sys.stdin:
        threading.Thread(target=answer, args=(clients, json.loads(line)), daemon=True).start()
    for connected in clients.values():
        connected.client.close()


if __name__ == "__main__":
    main()
