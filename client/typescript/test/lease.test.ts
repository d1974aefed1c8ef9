// Leases that end badly, against a scripted node. The shared suite tests them against real ones.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { connect } from "../src/index.ts";
import { failed, FakeNode, getDone, putDone, type Received, TAGS } from "./fake-node.ts";

/** One key of a consensus bucket. */
class Register {
  holder: Buffer | undefined;
  revision = 0;

  /** Applies a request, and returns its response. */
  apply({ tag, fields }: Received): unknown[] {
    if (tag === TAGS.get) return this.holder ? getDone([[7, this.revision], this.holder]) : getDone();
    const [, expected] = fields[tag === TAGS.put ? 3 : 2] as number[];
    if (expected !== (this.holder ? this.revision : 0)) return failed(33, this.revision);
    this.holder = tag === TAGS.put ? (fields[2] as Buffer) : undefined;
    return putDone(++this.revision);
  }

  readonly serve = (request: Received) => request.answer(this.apply(request));
}

test("an acquisition that is aborted with its write unanswered releases the key", async () => {
  const [register, stop] = [new Register(), new AbortController()];
  await using node = await FakeNode.start((request) => {
    const response = register.apply(request);
    if (request.tag === TAGS.put) stop.abort();
    else request.answer(response);
  });
  await using client = await connect(node.endpoint);
  await assert.rejects(client.bucket("locks").acquireLease("k", { signal: stop.signal }), { name: "AbortError" });
  assert.deepEqual([register.revision, register.holder], [2, undefined]);
});

test("a lease is lost when the wall clock shows that the machine was suspended", async (t) => {
  await using node = await FakeNode.start(new Register().serve);
  await using client = await connect(node.endpoint);
  await using lease = await client.bucket("locks").acquireLease("k", { ttlMs: 1_000_000 });
  const now = t.mock.method(Date, "now", () => new Date().getTime() + 600_000);
  assert.ok(lease.isHeld);
  now.mock.mockImplementation(() => new Date().getTime() + 700_001);
  assert.deepEqual([lease.isHeld, (lease.signal.reason as Error).name], [false, "LeaseLostError"]);
});

test("a lease whose key has another holder is lost, and its release leaves that key", async (t) => {
  const register = new Register();
  await using node = await FakeNode.start(register.serve);
  await using client = await connect(node.endpoint);
  const lease = await client.bucket("locks").acquireLease("k", { ttlMs: 1_000_000 });
  Object.assign(register, { holder: Buffer.from("another"), revision: 9 });
  t.mock.method(Date, "now", () => new Date().getTime() + 300_000);
  await once(lease.signal, "abort");
  assert.match((lease.signal.reason as Error).message, /changed by another client/);
  assert.equal(await lease.release(), false);
  await assert.rejects(client.bucket("locks").acquireLease("k", { wait: false }), { name: "LeaseHeldError", holder: "another" });
});

test("closing the client loses its leases, and ends its waits", async () => {
  await using node = await FakeNode.start(new Register().serve);
  const client = await connect(node.endpoint);
  const lease = await client.bucket("locks").acquireLease("k");
  const waiting = assert.rejects(client.bucket("locks").acquireLease("k"), { name: "ClosedError" });
  await client.close();
  await waiting;
  assert.match((lease.signal.reason as Error).message, /the client was closed/);
});

test("a release deletes the key even if its signal is aborted, as the lease's own always is by then", async () => {
  const register = new Register();
  await using node = await FakeNode.start(register.serve);
  await using client = await connect(node.endpoint);
  for (const signal of [AbortSignal.abort(), undefined]) {
    const lease = await client.bucket("locks").acquireLease("k");
    assert.ok(await lease.release({ signal: signal ?? lease.signal }));
    assert.equal(register.holder, undefined);
  }
});

test("a lease keeps its own copy of the key", async () => {
  await using node = await FakeNode.start(new Register().serve);
  await using client = await connect(node.endpoint);
  const key = Buffer.from("k");
  const lease = await client.bucket("locks").acquireLease(key);
  key.fill("x");
  await lease.release();
  assert.deepEqual(new Set(node.received.map(({ fields }) => String(fields[1]))), new Set(["k"]));
});

test("a saved signal stops a write after the lease's time, even if no timer has run", async (t) => {
  await using node = await FakeNode.start(new Register().serve);
  await using client = await connect(node.endpoint);
  const { signal } = await client.bucket("locks").acquireLease("k", { ttlMs: 1_000_000 });
  const combined = AbortSignal.any([signal]);
  t.mock.method(Date, "now", () => new Date().getTime() + 700_001);
  await assert.rejects(client.bucket().put("k", "v", { signal }), { name: "AbortError", notApplied: true });
  assert.equal((combined.reason as Error).name, "LeaseLostError");
});

test("each way to ask a saved signal reads the clock", async (t) => {
  for (const ask of [(signal: AbortSignal) => signal.throwIfAborted(), (signal: AbortSignal) => assert.ifError(signal.reason)]) {
    await using node = await FakeNode.start(new Register().serve);
    await using client = await connect(node.endpoint);
    const { signal } = await client.bucket("locks").acquireLease("k", { ttlMs: 1_000_000 });
    ask(signal);
    const now = t.mock.method(Date, "now", () => new Date().getTime() + 700_001);
    assert.throws(() => ask(signal), /The lease is lost/);
    now.mock.restore();
  }
});
