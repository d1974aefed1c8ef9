// The README's examples and the watch, against real nodes.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { randomBytes } from "node:crypto";
import { mkdtempDisposableSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { rootCertificates } from "node:tls";
import { promisify } from "node:util";
import { connect } from "../src/index.ts";
import { startCluster } from "./dev-cluster.ts";
import { startSecureNode } from "./secure-node.ts";

const PACKAGE = join(import.meta.dirname, "..");

const run = promisify(execFile);

/** Completes an example with the client and bucket of the first one. */
function complete(example: string): string {
  if (example.includes("await connect(")) return example;
  return `import { connect } from "kvorum";
    await using client = await connect("127.0.0.1:7401");
    const bucket = client.bucket("default");
    ${example}`;
}

const cluster = await startCluster();
after(() => cluster[Symbol.asyncDispose]());

test("the README's examples have no type errors, print what their comments say, and let the process end", async () => {
  using scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
  await using secure = await startSecureNode(scratch.path);
  const at = (name: string) => join(scratch.path, name);
  const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");
  const examples = [...readme.matchAll(/^```ts\n(.*?)^```/gms)].map(([, code = ""]) => code);
  const files = examples.map((example, index) => {
    const program = complete(example)
      .replaceAll("127.0.0.1:7401", cluster.endpoints.join())
      .replaceAll(/db\d:7401/g, secure.endpoint)
      .replaceAll('"kvorum"', JSON.stringify(join(PACKAGE, "src", "index.ts")));
    writeFileSync(at(`example-${index}.mts`), program);
    return `./example-${index}.mts`;
  });
  const video = randomBytes(1_500_000);
  writeFileSync(at("video.mp4"), video);
  writeFileSync(at("all.mjs"), files.map((file) => `await import("${file}");`).join("\n"));
  for (const name of ["client", "kvorum"]) symlinkSync(secure.client, at(name));
  symlinkSync(join(PACKAGE, "node_modules"), at("node_modules"));
  const compilerOptions = { noUnusedLocals: false, rewriteRelativeImportExtensions: false, allowImportingTsExtensions: true };
  writeFileSync(at("tsconfig.json"), JSON.stringify({ extends: join(PACKAGE, "tsconfig.json"), compilerOptions, include: files }));

  await run(join(PACKAGE, "node_modules", ".bin", "tsc"), [], { cwd: scratch.path });
  const env = { XDG_CONFIG_HOME: scratch.path, APP_TOKEN: secure.token };
  const { stdout, stderr } = await run(process.execPath, ["all.mjs"], { cwd: scratch.path, env });
  const expected = [...examples.join("").matchAll(/console\.log\(.*\); \/\/ (.*)/g)].map(([, line]) => line);
  assert.ok(expected.length > 10);
  assert.deepEqual([stdout.trimEnd().split("\n"), stderr], [expected, ""]);
  assert.ok(readFileSync(at("copy.mp4")).equals(video));
});

test("a watch delivers more keys than it buffers, each once, and resumes without them", async () => {
  await using client = await connect({ endpoints: cluster.endpoints, timeoutMs: 60_000 });
  const keys = Array.from({ length: 700 }, (_, index) => `many/${index}`);
  const outcomes = await client.bucket().putMany(keys.map((key) => ({ key, value: "v" })));
  assert.ok(outcomes.every(({ status }) => status === "fulfilled"));
  await using watch = client.bucket().watch({ prefix: "many/" });
  const delivered = await Array.fromAsync(watch.catchUp(), ({ key }) => key.toString());
  assert.deepEqual(delivered.toSorted(), keys.toSorted());
  await using resumed = client.bucket().watch({ prefix: "many/", state: watch.state() });
  assert.deepEqual(await Array.fromAsync(resumed.catchUp()), []);
  assert.throws(() => client.bucket().watch({ state: watch.state().subarray(0, -18) }), /complete bytes/);
});

test("a watch reports an expiry, which causes no notice", async () => {
  await using client = await connect(cluster.endpoints);
  const bucket = client.bucket();
  await bucket.put("brief", "lasting");
  const events = bucket.watch({ prefix: "brief" })[Symbol.asyncIterator]();
  assert.equal((await events.next()).value?.isDeleted, false);
  await bucket.put("brief", "fleeting", { ttlMs: 1000 });
  // A slow machine may skip the short-lived value.
  for await (const { isDeleted, values } of events) {
    if (isDeleted) return;
    assert.equal(values.join(), "fleeting");
  }
  assert.fail("the watch has ended");
});

test("a watch ends quietly when it is closed, and otherwise with the reason", async () => {
  const client = await connect(cluster.endpoints);
  const stop = new AbortController();
  const [closed, aborted, orphaned] = [undefined, stop.signal, undefined].map((signal) => client.bucket().watch({ prefix: "no", signal }));
  assert.ok(closed && aborted && orphaned);
  const ends = Promise.all([
    Array.fromAsync(closed),
    assert.rejects(Array.fromAsync(aborted), { name: "AbortError" }),
    assert.rejects(Array.fromAsync(orphaned), { name: "ClosedError" }),
  ]);
  await assert.rejects(Array.fromAsync(client.bucket("missing").watch()), { name: "NoSuchBucketError" });
  await closed.close();
  stop.abort();
  await client.close();
  await ends;
});

test("a client with certificates reaches kv dev, which has no TLS", async () => {
  await using client = await connect({ endpoints: cluster.endpoints, tls: { ca: rootCertificates[0] ?? "" } });
  assert.deepEqual((await client.bucket().get("missing")).values, []);
});

test("a watch says how to read a large value, and refuses a second loop after a break", async () => {
  await using client = await connect({ endpoints: cluster.endpoints, timeoutMs: 60_000 });
  await client.bucket().put("huge", Buffer.alloc(2 ** 20 + 1));
  const watch = client.bucket().watch({ prefix: "huge" });
  for await (const event of watch) {
    assert.throws(() => event.values, { name: "LargeValueError", message: /MiB. Pass the key "huge" and one of the event's versions/ });
    break;
  }
  await assert.rejects(Array.fromAsync(watch), /Start another watch/);
});
