// Connections that are slow, distant or silently dropped, against a scripted node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Socket } from "node:net";
import { buffer } from "node:stream/consumers";
import { test } from "node:test";
import { Throttle } from "../src/cluster/throttle.ts";
import { parseEndpoint } from "../src/config/endpoint.ts";
import { connect, TimeoutError } from "../src/index.ts";
import { dial } from "../src/transport/dial.ts";
import { orError } from "../src/waiting.ts";
import { failed, FakeNode, getDone, putDone, type Received, TAGS, WATCH_TAGS } from "./fake-node.ts";

const MIB = 2 ** 20;
const NEVER = new AbortController().signal;

const dialNode = (node: FakeNode) => dial(parseEndpoint(node.endpoint), { identity: undefined, token: "" }, NEVER);

/** Serves a value of four pieces. */
function serveLarge({ tag, fields, answer }: Received): void {
  if (tag === TAGS.range) return answer([tag, Buffer.alloc(fields[5] as number)]);
  answer(getDone([[7, 1], Buffer.alloc(0), null, [[[1, 0, [1, 1, MIB], 4 * MIB, Buffer.alloc(16)]]]]));
}

test("a connection has TCP keep-alive, and the answer to any request confirms its bytes", async (t) => {
  const keepAlive = t.mock.method(Socket.prototype, "setKeepAlive");
  await using node = await FakeNode.start(() => {});
  const connection = await dialNode(node);
  await connection.ask({ kind: "Topology" }, 60_000).finally(() => connection.close());
  assert.ok(keepAlive.mock.calls.some((call) => call.this === connection.socket && call.arguments[0] === true));
  assert.equal(connection.confirmedBytes, connection.sender.takenBytes);
});

test("polls that time out close a dead connection", async () => {
  await using node = await FakeNode.start(() => {});
  const connection = await dialNode(node);
  node.dropSilently();
  while (connection.isOpen) await assert.rejects(connection.ask({ kind: "Topology" }, 100));
});

test("aborted calls close a dead connection", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(putDone()));
  await using client = await connect(node.endpoint);
  node.dropSilently();
  // The refresh after 30 seconds would close it too.
  const beforeRefresh = AbortSignal.timeout(25_000);
  while ((await orError(client.bucket().put("k", "v", { signal: AbortSignal.timeout(100) }))) instanceof Error)
    beforeRefresh.throwIfAborted();
});

test("an idle connection is probed before it carries a range", async (t) => {
  await using node = await FakeNode.start(serveLarge);
  await using client = await connect(node.endpoint);
  const download = () => buffer(client.bucket().download("k", { end: 10 }));
  await download();
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 2000);
  await Promise.all([once(node, "buckets", { signal: AbortSignal.timeout(25_000) }), download()]);
});

test("a watch's read outlasts the time limit while its bytes arrive, and is not repeated", async () => {
  const state = [Buffer.alloc(16, 1), [[[[7, 1], Buffer.alloc(MIB)], false, false]], null, null];
  await using node = await FakeNode.start(({ tag, answer }) => {
    if (tag === WATCH_TAGS.poll) return answer([tag, [], [1, 1], false, false]);
    if (tag === WATCH_TAGS.digests) return answer([tag, [[Buffer.from("k"), null, MIB]], null]);
    if (tag !== WATCH_TAGS.batchState) return answer(failed(6));
    node.slowDown({ bytes: MIB / 32, everyMs: 50 });
    answer([tag, [[1, ...state]]]);
  });
  await using client = await connect({ endpoints: node.endpoint, timeoutMs: 1000 });
  await using watch = client.bucket().watch();
  const events = await Array.fromAsync(watch.catchUp());
  assert.deepEqual([events.length, node.tags.filter((tag) => tag === WATCH_TAGS.batchState).length], [1, 1]);
});

test("the downloads of a client share a limit of ranges in flight", async () => {
  const held: Received[] = [];
  let isHolding = true;
  await using node = await FakeNode.start((request) =>
    isHolding && request.tag === TAGS.range ? held.push(request) : serveLarge(request),
  );
  await using client = await connect(node.endpoint);
  const bucket = client.bucket();
  const [version] = (await bucket.get("k", { allowLarge: true })).versions;
  const downloads = Array.from({ length: 5 }, () => buffer(bucket.download("k", { version, end: 2 * MIB + 1 })));
  while (held.length < 8) await once(node, "request");
  await bucket.get("k", { allowLarge: true });
  assert.equal(held.length, 8);
  isHolding = false;
  held.forEach(serveLarge);
  await Promise.all(downloads);
});

test("a timeout halves the requests in flight, and an aborted request gives up its place", async () => {
  const throttle = new Throttle(8);
  await assert.rejects(throttle.run(NEVER, () => Promise.reject(new TimeoutError())));
  const [stop, answer] = [new AbortController(), Promise.withResolvers<void>()];
  let started = 0;
  const request = () => {
    started++;
    return answer.promise;
  };
  const running = Array.from({ length: 8 }, () => throttle.run(NEVER, request));
  const aborted = throttle.run(stop.signal, request);
  stop.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  assert.equal(started, 4);
  answer.resolve();
  await Promise.all(running);
  assert.equal(started, 8);
});
