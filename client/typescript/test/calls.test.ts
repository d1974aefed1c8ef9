// What a call reports when it is interrupted or refused, against a scripted node.

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { Readable } from "node:stream";
import { test } from "node:test";
import { inspect } from "node:util";
import { dial } from "../src/transport/dial.ts";
import { parseEndpoint } from "../src/config/endpoint.ts";
import { connect, createOperationId, Session } from "../src/index.ts";
import { encodeBody } from "../src/wire/frames.ts";
import { ArgumentTags, FailureTags } from "../src/wire/messages.ts";
import { failed, FakeNode, getDone, putDone, type Received, TAGS } from "./fake-node.ts";

const optionsOf = (put: Received | undefined) => put?.fields[4] as [Buffer, ...unknown[]];

test("a write that is aborted before it is sent is not applied", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(getDone()));
  await using client = await connect(node.endpoint);
  const expected = { name: "AbortError", notApplied: true, cause: "enough" };
  await assert.rejects(client.bucket().put("k", "v", { signal: AbortSignal.abort("enough") }), expected);
  await client.bucket().get("k");
  assert.equal(node.received.length, 1);
});

test("a write that is aborted or closed in flight is in doubt, and has its id", async () => {
  for (const name of ["AbortError", "ClosedError"]) {
    const stop = new AbortController();
    await using node = await FakeNode.start(() => (name === "AbortError" ? stop.abort() : void client.close()));
    await using client = await connect(node.endpoint);
    const operationId = createOperationId();
    const options = { signal: stop.signal, operationId };
    await assert.rejects(client.bucket().put("k", "v", options), { name, notApplied: false, operationId });
    assert.deepEqual(optionsOf(node.received[0])[0], operationId);
  }
});

test("the caller's retry stays in doubt even if it is never sent", async () => {
  await using node = await FakeNode.start(() => {});
  const client = await connect(node.endpoint);
  await client.close();
  await assert.rejects(client.bucket().put("k", "v"), { name: "ClosedError", notApplied: true });
  await assert.rejects(client.bucket().put("k", "v", { operationId: createOperationId(), retry: true }), { notApplied: false });
});

test("an unanswered write is in doubt, and an unanswered read is not", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  await assert.rejects(client.bucket().put("k", "v", { timeoutMs: 20 }), { name: "OutcomeUnknownError", notApplied: false });
  await assert.rejects(client.bucket().get("k", { timeoutMs: 20 }), { notApplied: true, operationId: undefined });
});

test("requests beyond a node's limit wait in the client, where they are not in doubt", async () => {
  const full = Promise.withResolvers<void>();
  await using node = await FakeNode.start(() => node.received.length === 1024 && full.resolve());
  const client = await connect({ endpoints: node.endpoint, timeoutMs: 60_000 });
  const puts = Promise.allSettled(Array.from({ length: 1100 }, () => client.bucket().put("k", "v")));
  await full.promise;
  await client.close();
  const unsent = (await puts).filter((put) => put.status === "rejected" && (put.reason as { notApplied: boolean }).notApplied);
  assert.equal(unsent.length, 1100 - 1024);
});

test("many calls share a signal, and leave no listener on it", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(putDone()));
  await using client = await connect(node.endpoint);
  const { signal } = new AbortController();
  await Promise.all(Array.from({ length: 3000 }, () => client.bucket().put("k", "v", { signal })));
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

test("a stale operation gets a later time, but not once it is in doubt", async () => {
  const stale = failed(34, 2n ** 55n);
  const answers = [stale, putDone(), failed(3, Buffer.alloc(16)), stale];
  await using node = await FakeNode.start(({ answer }) => answer(answers.shift() ?? putDone()));
  await using client = await connect(node.endpoint);
  await client.bucket("locks").put("k", "v");
  const [first, second] = [optionsOf(node.received[0])[0], optionsOf(node.received[1])[0]];
  assert.deepEqual([second.subarray(0, 9), second[9]], [first.subarray(0, 9), 0x80]);
  await assert.rejects(client.bucket("locks").put("k", "v"), { code: "OutcomeUnknown", notApplied: false });
});

test("a failed condition settles a write in doubt", async () => {
  const answers = [failed(3, Buffer.alloc(16)), failed(33, 2n ** 63n + 1n)];
  await using node = await FakeNode.start(({ answer }) => answer(answers.shift() ?? putDone()));
  await using client = await connect(node.endpoint);
  await assert.rejects(client.bucket("locks").put("k", "v", { ifRevision: 0n }), { revision: 2n ** 63n + 1n, notApplied: true });
});

test("a batch repeats only its stale items, and its id determines theirs", async () => {
  const done = [1, ...putDone().slice(1)];
  const answers = [[done, [2, [34, 2n ** 55n]]], [done], [done, done]];
  await using node = await FakeNode.start(({ answer }) => answer([14, answers.shift()]));
  await using client = await connect(node.endpoint);
  const [items, operationId] = [["a", "b"].map((key) => ({ key, value: "v" })), createOperationId()];
  const outcomes = await client.bucket("locks").putMany(items, { operationId });
  assert.ok(outcomes.length === 2 && outcomes.every(({ status }) => status === "fulfilled"));
  await client.bucket("locks").putMany(items, { operationId, retry: true });
  const [first = [], ...later] = node.received.map(({ fields }) => (fields[1] as Buffer[][]).map((item) => item[3]?.toString("hex", 0, 9)));
  assert.notEqual(first[0], first[1]);
  assert.deepEqual(later, [[first[1]], first]);
});

test("the calls of a session run one at a time, each with the token of the last", async () => {
  await using node = await FakeNode.start(({ answer }) => answer([18, Buffer.from([node.received.length]), getDone()]));
  await using client = await connect(node.endpoint);
  const [session, stop] = [new Session(), new AbortController()];
  const calls = [undefined, stop.signal, undefined, undefined].map((signal) => client.bucket().get("k", { session, signal }));
  stop.abort();
  await Promise.allSettled(calls);
  const tokens = node.received.map(({ fields }) => (fields[0] as Buffer).toString("hex"));
  assert.deepEqual([...tokens, session.token.toString("hex")], ["", "01", "02", "03"]);
});

test("bad arguments are refused with advice, and nothing is sent", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const bucket = client.bucket();
  const wrong = (value: unknown) => value as never;
  const calls: [Promise<unknown>, RegExp][] = [
    [bucket.put("k", wrong({ a: 1 })), /string or a Uint8Array, not object/],
    [bucket.put("\ud800", "v"), /surrogate/],
    [bucket.put("k", "v", wrong({ ttl: 5 })), /no option "ttl".*ttlMs/],
    [bucket.put("k", "v", { ttlMs: -1 }), /ttlMs must be a whole number/],
    [bucket.put("k", "v", { context: wrong(null) }), /context must be the bytes/],
    [bucket.put("k", "v", { ifRevision: 1n, sibling: true }), /only one of/],
    [bucket.put("k", "v", { tags: wrong(new Map()) }), /plain object/],
    [bucket.get("k", { timeoutMs: Infinity }), /1 to 60000/],
    [bucket.get("k", { signal: wrong(new AbortController()) }), /must be an AbortSignal/],
    [bucket.put("k", "v", wrong(Buffer.from("context"))), /options by name.*context/],
    // @ts-expect-error The types refuse it too.
    [bucket.getMany("key"), /not a single string/],
    [bucket.change("k", { increment: -2 }), /Use decrement/],
    [bucket.change("k", { increment: 2 ** 53 }), /a bigint from 2\^53 on/],
    // @ts-expect-error The types refuse it too.
    [bucket.change("k", { add: ["a"], remove: ["b"] }), /only one of increment/],
    // @ts-expect-error The types refuse it too.
    [bucket.upload("k", "video.mp4"), /createReadStream/],
    [bucket.acquireLease("k"), /rule consensus/],
    [bucket.acquireLease("k", { ttlMs: 999 }), /from 1000/],
    [client.createBucket("Carts"), /a-z 0-9/],
    [client.createBucket("carts", { rule: wrong("toString") }), /rule must be one of/],
  ];
  await Promise.all(calls.map(([call, message]) => assert.rejects(call, { name: "ArgumentError", notApplied: true, message })));
  await assert.rejects(bucket.putMany(Array.from({ length: 17 }, () => ({ key: "k", value: Buffer.alloc(2 ** 20) }))), {
    name: "TooLargeError",
    notApplied: true,
  });
  assert.throws(() => bucket.download("k", { start: 100, end: 10 }), /is after end/);
  const withEmptyKey = Buffer.concat([Buffer.from([0x81, 0xc4, 0, 0xc4, 16]), Buffer.alloc(16, 1)]);
  for (const state of [withEmptyKey, wrong("text"), wrong({}), wrong(null)]) assert.throws(() => bucket.watch({ state }), /complete bytes/);
  assert.deepEqual(node.received, []);
});

test("a node's refusal names the bucket, its rule and what is lacking", async () => {
  let refusal: unknown[] = [];
  await using node = await FakeNode.start(({ answer }) => answer(refusal));
  await using client = await connect(node.endpoint);
  const cases: [string, unknown[], RegExp][] = [
    ["carts", failed(FailureTags.NoSuchBucket), /bucket carts does not exist/],
    ["locks", failed(FailureTags.InvalidArgument, [ArgumentTags.Rule]), /rule "consensus" of the bucket locks. Use put/],
    ["locks", failed(FailureTags.Forbidden, [1, Buffer.from("locks"), 3]), /lacks read and write rights in the bucket locks/],
    ["locks", failed(FailureTags.Unauthenticated, [1]), /needs a token.*neither KVORUM_TOKEN/],
    ["locks", failed(FailureTags.BadContext, [4]), /belongs to another key/],
  ];
  for (const [bucket, answer, message] of cases) {
    refusal = answer;
    await assert.rejects(client.bucket(bucket).put("k", "v"), { message });
  }
  refusal = failed(FailureTags.NoSuchBucket);
  await assert.rejects(client.describeBucket("carts"), /bucket carts does not exist/);
});

test("plaintext is refused beyond loopback", async () => {
  // With the aborted signal, no socket is opened even if the check is broken.
  const dialed = dial(parseEndpoint("plain://db1.invalid:7401"), { identity: undefined, token: "" }, AbortSignal.abort());
  await assert.rejects(dialed, /plaintext is allowed only on loopback/);
});

test("connecting after the client has closed is an ordinary failure, which a background refresh ignores", async () => {
  await using node = await FakeNode.start(() => {});
  const dialed = dial(parseEndpoint(node.endpoint), { identity: undefined, token: "" }, AbortSignal.abort());
  await assert.rejects(dialed, { name: "ConnectionError", message: /cancelled/ });
});

test("a node of another cluster is refused", async () => {
  await using node = await FakeNode.start(() => {});
  await assert.rejects(connect({ endpoints: node.endpoint, cluster: "prod" }), { name: "ConnectionError", message: /fake, not prod/ });
});

test("a retry that the client refuses stays in doubt, and keeps its id", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const [bucket, operationId] = [client.bucket(), createOperationId()];
  const retry = { operationId, retry: true, timeoutMs: 1000 };
  const late = { ...retry, timeoutMs: -3 };
  const calls = [
    bucket.put("k", "v", late),
    bucket.put("k", 5 as never, retry),
    bucket.delete("", retry),
    bucket.change("k", { increment: 1 }, late),
    bucket.putMany([{ key: "k", value: "v" }], late),
    bucket.putMany(
      Array.from({ length: 1025 }, () => ({ key: "k", value: "v" })),
      retry,
    ),
    bucket.deleteVersion("k", 1n, late),
    bucket.upload("k", ["v"], late),
    bucket.upload("k", "a path" as never, retry),
    bucket.merge("k", () => "v", retry),
    bucket.update("k", () => "v", retry),
  ];
  await Promise.all(calls.map((call) => assert.rejects(call, { name: /^(Argument|TooLarge)Error$/, notApplied: false, operationId })));
  assert.deepEqual(node.received, []);
});

test("a retry needs its id, which the items of a batch may have instead", async () => {
  await using node = await FakeNode.start(({ answer }) => answer([14, [[1, ...putDone().slice(1)]]]));
  await using client = await connect(node.endpoint);
  const [bucket, retry] = [client.bucket(), { operationId: undefined, retry: true }];
  const refusal = { name: "ArgumentError", notApplied: false, message: /retry needs the operationId/ };
  const item = { key: "k", value: "v", operationId: createOperationId() };
  await assert.rejects(bucket.change("k", { increment: 1 }, retry), refusal);
  await assert.rejects(bucket.putMany([item, { key: "l", value: "v" }], retry), refusal);
  assert.equal((await bucket.putMany([item], retry))[0]?.status, "fulfilled");
});

test("a call that takes no operation id does not advise a retry with one", async () => {
  await using node = await FakeNode.start(({ tag, answer }) => answer(tag === TAGS.get ? getDone() : failed(3, Buffer.alloc(16))));
  await using client = await connect({ endpoints: node.endpoint, timeoutMs: 2000 });
  const bucket = client.bucket("locks");
  const calls: [Promise<unknown>, RegExp][] = [
    [bucket.merge("k", () => "v"), /Read the key/],
    [bucket.update("k", () => "v"), /Read the key/],
    [bucket.acquireLease("k", { wait: false }), /acquireLease\(\) again/],
    [client.createBucket("carts"), /describeBucket/],
  ];
  const expected = { notApplied: false, operationId: undefined, stack: /^(?!.*operationId)/s };
  await Promise.all(calls.map(([call, message]) => assert.rejects(call, { ...expected, message })));
});

test("a printed client shows no token", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect({ endpoints: node.endpoint, token: `kvorum_${"1".repeat(16)}_${"2".repeat(64)}` });
  const printed = [client, client.bucket(), client.bucket().watch(), client.bucket().download("k")];
  assert.doesNotMatch(inspect(printed, { depth: Infinity, showHidden: true }), /2{16}/);
});

test("a batch that is too large is refused before it takes memory", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const item = { key: "k", value: Buffer.alloc(2 ** 20) };
  await assert.rejects(client.bucket().putMany(Array.from({ length: 64 }, () => item)), { name: "TooLargeError", notApplied: true });
  assert.ok(encodeBody(1, [2]).buffer.byteLength < 64 * 2 ** 20);
});

test("a download and a listing keep their own copy of the caller's bytes", async () => {
  const page = (next: Buffer | null) => [13, [], next, []];
  const answers = [getDone([[7, 1], Buffer.from("v")]), page(Buffer.from("k1")), page(null)];
  await using node = await FakeNode.start(({ answer }) => answer(answers.shift() ?? []));
  await using client = await connect(node.endpoint);
  const [key, prefix] = [Buffer.from("k"), Buffer.from("k")];
  const download = client.bucket().download(key);
  key.fill("x");
  await download.toArray();
  for await (const _ of client.bucket().pages({ prefix })) prefix.fill("x");
  assert.equal(node.received.map(({ fields }) => String(fields[1])).join(), "k,k,k");
});

test("a watch that waits for an event ends through its iterator, and with a stream that is made of it", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  for (const events of [client.bucket().watch()[Symbol.asyncIterator](), client.bucket().watch().catchUp()]) {
    const waiting = events.next();
    await events.return?.();
    assert.equal((await waiting).done, true);
  }
  const watch = client.bucket().watch();
  const stream = Readable.from(watch);
  stream.read();
  await once(stream.destroy(), "close");
  await assert.rejects(Array.fromAsync(watch), /has closed it/);
});

test("a signal ends merge and update while their function is pending", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(getDone()));
  await using client = await connect(node.endpoint);
  for (const call of ["merge", "update"] as const) {
    const stop = new AbortController();
    const stall = () => new Promise<string>(() => stop.abort());
    await assert.rejects(client.bucket("locks")[call]("k", stall, { signal: stop.signal }), { name: "AbortError", notApplied: true });
  }
});

test("an object that is not plain does not pass for empty options", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const bucket = client.bucket();
  const calls = [Promise.resolve({ ifRevision: 0n }), new Map([["ifRevision", 0n]]), new Date(), /^a/, null].flatMap((given) => [
    () => bucket.put("k", "v", given as never),
    () => bucket.put("k", "v", { tags: given as never }),
    () => bucket.list(given as never).next(),
    () => bucket.list({ prefix: given as never }).next(),
    () => bucket.get("k", { allowLarge: given as never }),
    () => bucket.getVersion("k", 1n, given as never),
    () => bucket.change("k", { fields: [given as never] }),
  ]);
  for (const call of calls) await assert.rejects(call, { name: "ArgumentError" });
  assert.deepEqual(node.received, []);
});

test("transferred memory fails one call, and not the process or later calls", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(putDone()));
  await using client = await connect(node.endpoint);
  const [before, during] = [Buffer.alloc(8), Buffer.alloc(8)];
  before.buffer.transfer();
  await assert.rejects(client.bucket().put("k", before), { name: "ArgumentError", notApplied: true });
  const session = new Session();
  const first = client.bucket().put("k", "v", { session });
  const waiting = client.bucket().put("k", during, { session });
  during.buffer.transfer();
  await assert.rejects(waiting, { name: "ArgumentError", notApplied: true });
  await first;
  const { buffer } = createOperationId();
  assert.throws(() => structuredClone(buffer, { transfer: [buffer as ArrayBuffer] }), { name: "DataCloneError" });
  await client.bucket().put("k", "v");
});

test("a test's fake timers do not stop the client", async (t) => {
  await using node = await FakeNode.start(({ answer }) => answer(putDone()));
  await using client = await connect(node.endpoint);
  t.mock.timers.enable();
  assert.equal((await client.bucket().put("k", "v")).revision, 1n);
  t.mock.timers.reset();
});

test("merge takes its options when it is called, and a failed condition can be logged as JSON", async () => {
  await using node = await FakeNode.start(({ tag, answer }) => answer(tag === TAGS.get ? getDone() : failed(33, 5)));
  await using client = await connect(node.endpoint);
  const options = { tags: { of: "first" }, contentType: "" };
  const merging = client.bucket("locks").merge("k", () => "v", options);
  options.tags.of = "second";
  await assert.rejects(merging, (error) => JSON.stringify(error).includes('"revision":"5"'));
  assert.deepEqual(node.received[1]?.fields[7], [null, [null, [["of", "first"]]], null]);
});

test("closing the client ends a merge whose function is still running", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(getDone()));
  const client = await connect(node.endpoint);
  const forever = () => client.close().then(() => new Promise<string>(() => {}));
  await assert.rejects(client.bucket().merge("k", forever), { name: "ClosedError", notApplied: true });
});
