// Uploads and downloads that go wrong, against a scripted node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type IncomingMessage, request } from "node:http";
import type { AddressInfo } from "node:net";
import { PassThrough, Readable } from "node:stream";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { hash16 } from "../src/blake3.ts";
import { connect, createOperationId, type UploadSource } from "../src/index.ts";
import { partHash } from "../src/large/pieces.ts";
import { failed, FakeNode, getDone, putDone, type Received, TAGS } from "./fake-node.ts";

const [DISCARD, ABORT] = [83, 56];
const MIB = 2 ** 20;
const CODING = [1, 1, MIB];

/** Four and a half pieces, each with its own content. */
const VALUE = Buffer.concat([1, 2, 3, 4, 5].map((byte) => Buffer.alloc(MIB, byte))).subarray(0, 4.5 * MIB);

/** Serves uploads. `intervene` returns true for a request that it has handled. */
function uploads(pieces: Buffer[], intervene: (request: Received) => boolean): (request: Received) => void {
  return (request) => {
    const { tag, fields, answer } = request;
    if (intervene(request)) return;
    if (tag === TAGS.place) pieces.length = 0;
    if (tag === TAGS.place) return answer([tag, [1, 0, 0, CODING, []]]);
    if (tag === TAGS.piece) return answer([tag, hash16((pieces[fields[4] as number] = fields[5] as Buffer))]);
    if (tag === TAGS.seal) return answer([tag, [1, 0, CODING, fields[4], partHash(pieces.map(hash16))]]);
    answer(tag === DISCARD ? [2] : putDone());
  };
}

/** Answers the first request with this tag. */
function answerFirst(tag: number, response: unknown[]): (request: Received) => boolean {
  let isDone = false;
  return (request) => {
    if (isDone || request.tag !== tag) return false;
    request.answer(response);
    return (isDone = true);
  };
}

test("pieces do not share a connection with small requests", async () => {
  await using node = await FakeNode.start(uploads([], () => false));
  await using client = await connect(node.endpoint);
  await client.bucket().put("k", "v");
  assert.equal(node.connections, 1);
  await client.bucket().upload("k", new Blob([VALUE]));
  assert.equal(node.connections, 2);
});

test("a part of a stream is sent again after any of its steps has failed", async () => {
  const faults = [
    answerFirst(TAGS.piece, [TAGS.piece, Buffer.alloc(16)]),
    answerFirst(TAGS.seal, [TAGS.seal, [1, 0, CODING, VALUE.length, Buffer.alloc(16)]]),
    answerFirst(TAGS.finish, failed(28, [0])),
  ];
  for (const fault of faults) {
    const pieces: Buffer[] = [];
    await using node = await FakeNode.start(uploads(pieces, fault));
    await using client = await connect(node.endpoint);
    await client.bucket().upload("k", Readable.from([VALUE.subarray(0, 100), VALUE.subarray(100)]));
    assert.equal(node.tags.filter((tag) => tag === TAGS.place).length, 2);
    assert.ok(Buffer.concat(pieces).equals(VALUE));
  }
});

test("an upload whose source fails, or that is aborted or closed, frees its parts", async () => {
  for (const name of ["SourceError", "AbortError", "ClosedError"]) {
    const [stop, source] = [new AbortController(), new Readable({ read() {} })];
    const interrupt = ({ tag }: Received) => {
      if (tag !== TAGS.piece) return false;
      if (name === "SourceError") source.destroy(new Error("the disk is gone"));
      else if (name === "AbortError") stop.abort();
      else void client.close();
      return false;
    };
    await using node = await FakeNode.start(uploads([], interrupt));
    await using client = await connect(node.endpoint);
    source.push(VALUE);
    await assert.rejects(client.bucket().upload("k", source, { signal: stop.signal }), { name, notApplied: true });
    assert.deepEqual([node.tags.slice(-2), source.destroyed], [[DISCARD, ABORT], true]);
  }
});

test("an upload that is aborted or closed before it knows its id is aborted in the cluster", async () => {
  for (const name of ["AbortError", "ClosedError"]) {
    const stop = new AbortController();
    const interrupt = ({ tag }: Received) => {
      if (tag === TAGS.begin && name === "AbortError") stop.abort();
      else if (tag === TAGS.begin) void client.close();
      return false;
    };
    await using node = await FakeNode.start(uploads([], interrupt));
    await using client = await connect(node.endpoint);
    await assert.rejects(client.bucket().put("k", VALUE, { signal: stop.signal }), { name, notApplied: true });
    assert.deepEqual(node.tags, [TAGS.begin, DISCARD, ABORT]);
  }
});

test("parts are never discarded once a finish was sent", async () => {
  await using refusing = await FakeNode.start(uploads([], answerFirst(TAGS.finish, failed(33, 5))));
  await using client = await connect(refusing.endpoint);
  await assert.rejects(client.bucket().put("k", VALUE), { name: "ConditionFailedError" });
  assert.deepEqual(refusing.tags.slice(-2), [TAGS.finish, ABORT]);

  const stop = new AbortController();
  const abortAtFinish = ({ tag }: Received) => {
    if (tag === TAGS.finish) stop.abort();
    return tag === TAGS.finish;
  };
  await using silent = await FakeNode.start(uploads([], abortAtFinish));
  await using other = await connect(silent.endpoint);
  await assert.rejects(other.bucket().put("k", VALUE, { signal: stop.signal }), { name: "AbortError", notApplied: false });
  assert.equal(silent.tags.at(-1), TAGS.finish);
});

test("a put that needs an upload finishes with one bit of its id flipped", async () => {
  await using node = await FakeNode.start(uploads([], answerFirst(TAGS.put, failed(39))));
  await using client = await connect(node.endpoint);
  await client.bucket("locks").put("k", "v", { operationId: Buffer.alloc(16, 2) });
  const options = node.received.at(-1)?.fields[5] as Buffer[];
  assert.equal(options[0]?.toString("hex"), "02020202020202030202020202020202");
});

test("a corrupt download fails before its last piece", async () => {
  const pieces = ["hell", "o"].map((piece) => Buffer.from(piece));
  let served = "hello";
  await using node = await FakeNode.start(({ tag, fields, answer }) => {
    const part = [1, 0, [1, 1, 4], 5, partHash(pieces.map(hash16))];
    if (tag === TAGS.get) return answer(getDone([[7, 1], Buffer.alloc(0), null, [[part]]]));
    const [offset, length] = fields.slice(4) as [number, number];
    answer([TAGS.range, Buffer.from(served.slice(offset, offset + length))]);
  });
  await using client = await connect(node.endpoint);
  assert.equal(await text(client.bucket().download("k")), "hello");
  served = "jello";
  await assert.rejects(text(client.bucket().download("k")), { code: "Damaged" });
});

test("a download names a missing key, siblings and an abort", async () => {
  const sibling = [[7, 1], Buffer.from("v")];
  const answers = [getDone(), getDone(sibling, sibling)];
  const stop = new AbortController();
  await using node = await FakeNode.start(({ answer }) => (answers.length > 0 ? answer(answers.shift() ?? []) : stop.abort()));
  await using client = await connect(node.endpoint);
  for (const name of ["NoSuchKeyError", "SiblingsError", "AbortError"]) {
    await assert.rejects(text(client.bucket().download("k", { signal: stop.signal })), { name });
  }
});

test("a source that can be read only once is refused the second time, and not stored as an empty value", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(failed(33, 5)));
  await using client = await connect(node.endpoint);
  const upload = (source: UploadSource) => client.bucket("locks").upload("k", source, { ifRevision: 1n });
  const refusal = { name: "ArgumentError", message: /Open it again/ };
  function* generate() {
    yield "v";
  }
  const shared = generate();
  for (const source of [Readable.from(["v"]), new Blob(["v"]).stream(), generate(), ["v"].values(), { [Symbol.iterator]: () => shared }]) {
    await assert.rejects(upload(source), { name: "ConditionFailedError" });
    await assert.rejects(upload(source), refusal);
  }
  for (const stream of [Readable.from(["v"]), new Blob(["v"]).stream()]) {
    await Array.fromAsync(stream);
    await assert.rejects(upload(stream), refusal);
  }
  for (const source of [["v"], new Blob(["v"])].flatMap((each) => [each, each])) {
    await assert.rejects(upload(source), { name: "ConditionFailedError" });
  }
  assert.equal(node.received.map(({ fields }) => String(fields[2])).join(), "v,v,v,v,v,v,v,v,v");
  await assert.rejects(upload(new Blob([]).stream()), { name: "ConditionFailedError" });
});

test("merge and update write no value that they could not read again, and say what to use instead", async () => {
  const large = [[7, 1], Buffer.alloc(0), null, [[[1, 0, CODING, VALUE.length, Buffer.alloc(16)]]]];
  await using node = await FakeNode.start(({ tag, fields, answer }) => {
    answer(tag === TAGS.put ? putDone() : String(fields[1]) === "large" ? getDone(large) : getDone());
  });
  await using client = await connect(node.endpoint);
  const bucket = client.bucket("locks");
  const expected = { notApplied: true, message: /Use get\(\) with allowLarge, download\(\), and put\(\)/ };
  for (const call of ["merge", "update"] as const) {
    await assert.rejects(
      bucket[call]("k", () => VALUE.subarray(0, MIB + 1)),
      { name: "ArgumentError", ...expected },
    );
    await assert.rejects(
      bucket[call]("large", () => "v"),
      { name: "LargeValueError", ...expected },
    );
    await bucket[call]("k", () => VALUE.subarray(0, MIB));
  }
  assert.equal(node.tags.filter((tag) => tag !== TAGS.get).length, 2);
});

test("an aborted upload cancels a web stream that has stalled", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const [stop, cancelled] = [new AbortController(), Promise.withResolvers()];
  const stream = new ReadableStream<Uint8Array>({ pull: () => stop.abort(), cancel: cancelled.resolve });
  await assert.rejects(client.bucket().upload("k", stream, { signal: stop.signal }), { name: "AbortError" });
  await cancelled.promise;
  assert.equal(stream.locked, false);
});

test("a retry whose source fails says so, and stays in doubt", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const retry = { operationId: Buffer.alloc(16, 2), retry: true };
  const expected = { name: "SourceError", notApplied: false, operationId: retry.operationId };
  await assert.rejects(client.bucket().upload("k", new Readable().destroy(), retry), expected);
});

test("a stream that has lost its beginning is refused, whichever package made it", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(putDone()));
  await using client = await connect(node.endpoint);
  const bucket = client.bucket();
  const refusal = { name: "ArgumentError", message: /Open it again/ };
  const inner = Readable.from(["v"]);
  const foreign = { pipe: () => {}, on: () => {}, [Symbol.asyncIterator]: () => inner.iterator() };
  await bucket.upload("k", foreign);
  await assert.rejects(bucket.upload("k", foreign), refusal);

  const older = (members: object) => ({ ...foreign, ...members });
  for (const used of [older({ _readableState: { endEmitted: true } }), older({ listenerCount: () => 1 })]) {
    await assert.rejects(bucket.upload("k", used), refusal);
  }

  const cut = older({
    async *[Symbol.asyncIterator]() {
      yield await Promise.resolve("half");
      Object.assign(this, { destroyed: true });
    },
  });
  await assert.rejects(bucket.upload("k", cut), { name: "SourceError" });
  await assert.rejects(bucket.upload("k", older({ destroyed: true })), refusal);

  const flowing = new PassThrough().on("data", () => {});
  const read = once(flowing, "data");
  flowing.write("lost");
  await read;
  await assert.rejects(bucket.upload("k", flowing.end("rest")), refusal);

  const retry = { operationId: createOperationId(), retry: true };
  await assert.rejects(bucket.upload("k", Readable.from([]), retry), { ...refusal, notApplied: false });
  await bucket.upload("k", new Blob([]), retry);
  assert.deepEqual(
    node.received.map(({ fields }) => String(fields[2])),
    ["v", ""],
  );
});

test("an HTTP server can answer after the upload of a request has failed", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(failed(33, 5)));
  await using client = await connect(node.endpoint);
  await using server = createServer((request, response) => {
    client
      .bucket()
      .upload(request.url?.slice(1) ?? "", request)
      .catch(() => response.writeHead(507, { connection: "close" }).end());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  // An empty key fails before the body is read, and the other in the middle of it.
  for (const key of ["", "k"]) {
    const sending = request({ host: "127.0.0.1", port: (server.address() as AddressInfo).port, path: `/${key}`, method: "PUT" });
    sending.write(VALUE.subarray(0, key === "" ? 1 : MIB + 1));
    const [response] = (await once(sending, "response")) as [IncomingMessage];
    sending.on("error", () => {}).destroy();
    assert.equal(response.statusCode, 507);
  }
});

test("a large answer that arrives slowly gets the call's whole time, and is not asked for again", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(getDone([[7, 1], VALUE.subarray(0, MIB)])));
  await using client = await connect({ endpoints: node.endpoint, timeoutMs: 6000 });
  // The answer takes more than half of that time, which is what one attempt usually gets.
  node.slowDown({ bytes: MIB / 16, everyMs: 220 });
  const found = await client
    .bucket()
    .get("k")
    .catch(() => undefined);
  assert.equal(node.received.length, 1);
  // A busy machine may use up the whole time.
  if (found) assert.deepEqual(found.values, [VALUE.subarray(0, MIB)]);
});

test("large requests that only the kernel takes do not keep a call at a dead node", async () => {
  await using node = await FakeNode.start(() => {});
  await using client = await connect(node.endpoint);
  const bucket = client.bucket();
  const load = setInterval(() => void bucket.put("large", VALUE.subarray(0, 200_000)).catch(() => {}), 200);
  const stop = new AbortController();
  const reading = bucket.get("k", { signal: stop.signal, timeoutMs: 12_000 }).catch(() => {});
  // The first attempt gets half of the time, and the second follows it.
  const count = () => node.tags.filter((tag) => tag === TAGS.get).length;
  const watching = setInterval(() => count() === 2 && stop.abort(), 20);
  await reading;
  [load, watching].forEach(clearInterval);
  assert.equal(count(), 2);
});
