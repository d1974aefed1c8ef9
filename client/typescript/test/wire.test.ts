import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { generate, TARGET } from "../scripts/generate.ts";
import { definitionOf } from "../scripts/schema.ts";
import { hash16, loadBlake3 } from "../src/blake3.ts";
import { keyHash, Layout } from "../src/cluster/layout.ts";
import { partHash } from "../src/large/pieces.ts";
import { decodeBody, encodeBody, FRAME_BYTES, FrameReader } from "../src/wire/frames.ts";
import * as wire from "../src/wire/messages.ts";
import { createOperationId, retimed } from "../src/wire/operation-id.ts";
import { MalformedError } from "../src/wire/read.ts";
import { DIRECTORY, vectors } from "./vectors.ts";

const SEED = Number(process.env.SEED ?? 1);

const sent = vectors.filter(({ type }) => type === "ClientGreeting" || type === "Request");
const received = vectors.filter((vector) => !sent.includes(vector));

/** Returns seeded whole numbers below a bound. */
function generator(): (bound: number) => number {
  let state = SEED;
  return (bound) => {
    state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
    return Math.floor((state / 2 ** 32) * bound);
  };
}

/** Drops the fields that were added after an older vector was written. */
function shapedLike(encoded: unknown, older: unknown): unknown {
  return Array.isArray(encoded) && Array.isArray(older) ? older.map((each, index) => shapedLike(encoded[index], each)) : encoded;
}

test("the generated codecs are up to date", () => {
  assert.ok(readFileSync(TARGET, "utf8") === generate(), "Run npm run generate.");
});

test("every request and response has a vector", () => {
  for (const type of ["Request", "Response"]) {
    const tested = vectors.filter((vector) => vector.type === type).map(({ message }) => (message as { kind: string }).kind);
    assert.deepEqual(new Set(tested), new Set(definitionOf(type)?.variants?.map(({ name }) => name)));
  }
});

test("requests are encoded to the bytes of their vectors", () => {
  for (const { name, type, requestId, message, body, surplusBody } of sent) {
    const choice =
      type === "Request" ? wire.encodeRequest(message as wire.Request) : wire.encodeClientGreeting(message as wire.ClientGreeting);
    const shaped = shapedLike(choice, decodeBody(body).choice) as unknown[];
    assert.deepEqual(Buffer.from(encodeBody(requestId, shaped)), body, name);
    assert.deepEqual(shapedLike(decodeBody(surplusBody).choice, shaped), shaped, name);
  }
});

test("responses are decoded from their vectors, also with the fields of a later version", () => {
  for (const { name, type, requestId, message, body, surplusBody } of received) {
    // The surplus of an older revision stands where the next revision has put a real field.
    const next = name.replace(/\d+(?=\.json)/, (revision) => String(Number(revision) + 1));
    const isNewest = !received.some((other) => other.name === next);
    for (const frame of (isNewest ? [body, surplusBody] : [body]).map(decodeBody)) {
      assert.equal(frame.requestId, requestId, name);
      assert.deepEqual((type === "Response" ? wire.decodeResponse : wire.decodeNodeGreeting)(frame.choice), message, name);
    }
  }
});

test("a surplus field may be a map with any keys", () => {
  const done = Buffer.from("9302018291c0c0c40100c3", "hex");
  assert.deepEqual(wire.decodeResponse(decodeBody(done).choice), { kind: "Done" });
});

test(`damaged responses are decoded or refused as malformed (SEED=${SEED})`, () => {
  const below = generator();
  // These announce a long array, map, text or byte string.
  const headers = [0xdc, 0xdd, 0xdf, 0xdb, 0xc6, 0xc9];
  let refused = 0;
  for (let round = 0; round < 10_000; round++) {
    const body = Buffer.from(received[below(received.length)]?.body ?? []);
    for (let changes = 1 + below(3); changes > 0; changes--) body[below(body.length)] = headers[below(12)] ?? below(256);
    try {
      wire.decodeResponse(decodeBody(below(8) === 0 ? body.subarray(0, below(body.length)) : body).choice);
    } catch (error) {
      assert.ok(error instanceof MalformedError, `${body.toString("hex")}: ${String(error)}`);
      refused++;
    }
  }
  assert.ok(refused > 1000 && refused < 9900, `${refused} were refused`);
});

test("announced lengths and deep nesting allocate nothing", () => {
  const before = process.memoryUsage();
  for (const hex of ["dcffff".repeat(30), "ddffffffff", "dfffffffff", "c6ffffffff", "dbffffffff", `${"91".repeat(100_000)}00`]) {
    assert.throws(() => decodeBody(Buffer.from(`930101${hex}`, "hex")), MalformedError);
  }
  const length = Buffer.alloc(4);
  length.writeUInt32BE(FRAME_BYTES + 1);
  assert.throws(() => new FrameReader(() => {}).push(length), MalformedError);
  const after = process.memoryUsage();
  assert.ok(after.heapUsed + after.arrayBuffers - before.heapUsed - before.arrayBuffers < 8 * 2 ** 20);
});

test(`frames are found however the stream is cut (SEED=${SEED})`, () => {
  const below = generator();
  const bodies = [...received.map(({ body }) => body), Buffer.alloc(0)];
  const stream = Buffer.concat(bodies.flatMap((body) => [Buffer.from(body.length.toString(16).padStart(8, "0"), "hex"), body]));
  for (const longest of [1, 7, 300, stream.length]) {
    const found: Buffer[] = [];
    const reader = new FrameReader((body) => found.push(body));
    for (let at = 0; at < stream.length;) {
      const chunk = Buffer.from(stream.subarray(at, (at += 1 + below(longest))));
      reader.push(chunk);
      chunk.fill(0);
    }
    assert.deepEqual(found, bodies);
  }
});

test("keys are routed as in the vector", async () => {
  interface Routed {
    bucket: string;
    key_hex: string;
    hash: string;
    class: number;
    partition: number;
    owners: string[];
    fallbacks: string[];
  }
  await loadBlake3();
  const vector = JSON.parse(readFileSync(new URL("routing-1.json", DIRECTORY), "utf8")) as { layout_hex: string[]; keys: Routed[] };
  const layout = Layout.parse(Buffer.from(vector.layout_hex.join(""), "hex"));
  assert.ok(layout && vector.keys.length > 0);
  for (const { bucket, key_hex, hash, class: replicationClass, partition, owners, fallbacks } of vector.keys) {
    const key = Buffer.from(key_hex, "hex");
    assert.equal(keyHash(bucket, key).toHex(), hash);
    assert.equal(layout.partitionOf(bucket, key), partition);
    assert.equal(layout.tables.get(replicationClass)?.owners, owners.length);
    assert.deepEqual(layout.tables.get(replicationClass)?.preferenceList(partition), [...owners, ...fallbacks]);
  }
});

test("pieces and parts are hashed as in the specification", async () => {
  await loadBlake3();
  assert.equal(partHash([hash16(Buffer.from("hello"))]).toHex(), "96e885046c42f1ec7ed5b9ae7e0ed0b9");
});

test("operation ids differ, hold the time, and keep their random bytes when they get a later time", (t) => {
  t.mock.timers.enable({ apis: ["Date"], now: 1_800_000_000_000 });
  const timeOf = (id: Buffer) => BigInt.asUintN(56, id.readBigUInt64BE(8));
  const ids = Array.from({ length: 600 }, createOperationId);
  assert.equal(new Set(ids.map((id) => id.toString("hex", 0, 9))).size, 600);
  assert.deepEqual(ids.slice(0, 2).map(timeOf), [1_800_000_000_000_000n, 1_800_000_000_000_001n]);
  const id = createOperationId();
  const later = retimed(id, 1_900_000_000_000_000n, 1);
  assert.deepEqual([later.subarray(0, 9), timeOf(later)], [id.subarray(0, 9), 1_900_000_000_002_000n]);
});

test("a text of any length keeps a leading U+FEFF, and is refused if it is cut short", () => {
  for (const text of ["\ufeff", `\ufeff${"é".repeat(300)}`]) {
    const body = Buffer.from(encodeBody(1, [2, text]));
    assert.deepEqual(decodeBody(body).choice, [2, text]);
    assert.throws(() => decodeBody(body.subarray(0, -1)), MalformedError);
  }
});
