// Runs every conformance case through a minimal Node.js client that needs only @msgpack/msgpack. This is a test, not a client library.
// client/conformance/run starts it: conformance.mjs CASES READY.
import { decode, encode } from "@msgpack/msgpack";
import { deepStrictEqual as same, ok } from "node:assert";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { connect } from "node:net";

const { cases } = JSON.parse(readFileSync(process.argv[2], "utf8"));
const ready = JSON.parse(process.argv[3]);
const WIDE = { useBigInt64: true }; // dots exceed 2^53: all 64-bit numbers are bigints
const FEATURES = 2 | 4 | 64; // value metadata; listings with a delimiter or from a quorum; consensus buckets
const PATIENCE_MS = 15000; // for a step that gives no time of its own, and for what comes about eventually

// A pipelined connection: responses arrive in any order.
class Connection {
  constructor(endpoint, token, features) {
    [this.waiting, this.lastId, this.unread] = [new Map(), -1, Buffer.alloc(0)];
    const [host, port] = endpoint.split(":");
    this.socket = connect({ host, port, noDelay: true });
    this.socket.on("data", (bytes) => this.read(bytes));
    this.socket.on("error", () => {}); // "close" follows
    this.socket.on("close", () => this.waiting.forEach(({ fail }) => fail(new Error("connection lost"))));
    (this.greeting = this.ask([1, 1, 1, features, Buffer.from(token)])).catch(() => {}); // whoever asks finds out
  }
  read(bytes) {
    this.unread = Buffer.concat([this.unread, bytes]);
    while (this.unread.length >= 4 && this.unread.length >= 4 + this.unread.readUInt32BE()) {
      const end = 4 + this.unread.readUInt32BE();
      const [tag, id, ...fields] = decode(this.unread.subarray(4, end), WIDE);
      this.unread = this.unread.subarray(end);
      this.waiting.get(Number(id))?.answer([tag, ...fields]);
      this.waiting.delete(Number(id));
    }
  }
  ask([tag, ...fields]) {
    return new Promise((answer, fail) => {
      if (this.socket.destroyed) return fail(new Error("connection lost"));
      this.waiting.set(++this.lastId, { answer, fail });
      const [length, body] = [Buffer.alloc(4), encode([tag, this.lastId, ...fields], WIDE)];
      length.writeUInt32BE(body.length);
      this.socket.write(Buffer.concat([length, body]));
    });
  }
}

// Uses one node at a time. If it fails, switches to the next and resends requests in doubt as retries.
class Client {
  constructor(token, endpoints = ready.endpoints, features = FEATURES) {
    [this.token, this.endpoints, this.features] = [token, [...endpoints], features];
  }
  async ask(request, retry = false) {
    for (let left = this.endpoints.length * 4; ; left--) {
      this.connection ??= new Connection(this.endpoints[0], this.token, this.features);
      try {
        const [welcome, error] = await this.connection.greeting;
        return welcome !== 2 ? [1, error] : await this.connection.ask(request(retry));
      } catch (error) {
        if (error.message !== "connection lost" || left === 0) throw error;
        this.connection = undefined;
        this.endpoints.push(this.endpoints.shift());
        retry = true; // it may have been applied: the same operation, said to be a repetition
      }
    }
  }
}

// Nine random bytes, then the time in microseconds.
function drawOperation() {
  return Buffer.concat([randomBytes(9), Buffer.from((Date.now() * 1000).toString(16).padStart(14, "0"), "hex")]);
}
function valueOf(text) {
  const [kind, ...rest] = text.split(":");
  if (kind === "operation") return drawOperation();
  if (kind === "repeat") return Buffer.alloc(Number(rest[0]), Buffer.from(rest[1], "hex"));
  return kind === "text" ? rest.join(":") : Buffer.from(rest.join(":"), kind === "hex" ? "hex" : "utf8");
}
const hex = (value) => Buffer.from(value).toString("hex");
const [client, contexts, operations, sessions] = [new Client(""), new Map(), new Map(), new Map()];
const revisions = new Map([["absent", 0]]);

// The revision in the fields of a PutDone or GetDone.
const revisionOf = ([first, dot]) => (Array.isArray(first) ? (first[0]?.[0][1] ?? 0) : dot[1]);
function replacing({ replaces = "latest", alter, if_revision }) {
  if (if_revision) return [4, revisions.get(if_revision)];
  if (replaces === "latest" || replaces === "none") return [replaces === "latest" ? 1 : 2];
  const context = Buffer.from(contexts.get(replaces));
  if (context.length === 0) return [2]; // nothing was there: the write replaces nothing
  if (alter) context[context.length - 1] ^= 1;
  return [3, context];
}
const description = ({ content_type, tags = {} }) =>
  content_type || Object.keys(tags).length ? [content_type ?? null, Object.keys(tags).sort().map((name) => [name, tags[name]])] : null;
const plain = (value) =>
  Array.isArray(value) ? value.map(plain) : value instanceof Uint8Array ? hex(value) : value;
const native = (value) =>
  Array.isArray(value) ? value.map(native) : typeof value === "string" ? valueOf(value) : value;

// Uploads a value over 1 MiB as one part, and builds the request that finishes the upload.
async function upload(bucket, key, value) {
  const ask = async (tag, ...fields) => {
    const id = drawOperation();
    const options = (retry) => [id, null, null, false, true, 10000, retry];
    const [answer, ...found] = await client.ask((retry) => [tag, bucket, key, ...fields, options(retry)]);
    ok(answer !== 1, `error ${found[0]}`);
    return found;
  };
  const [, [name]] = await ask(50);
  const [place] = await ask(51, name, 0);
  const size = place[3][2]; // of each piece but the last
  for (let at = 0; at < value.length; at += size) await ask(52, name, place, at / size, value.subarray(at, at + size));
  return [55, bucket, key, name, await ask(53, name, place, value.length)];
}
async function request(step, after) {
  const bucket = Buffer.from(step.bucket ?? "default");
  const id = (step.operation && operations.get(step.operation)) ?? drawOperation();
  operations.set(step.operation, id);
  const options = (retry) =>
    [id, step.r ?? null, step.w ?? null, step.strict ?? false, true, step.deadline_ms ?? 10000, retry];
  const item = (item) => [valueOf(item.key), valueOf(item.value), replacing(item), drawOperation()];
  const items = Array(step.times ?? 1).fill(step.items ?? []).flat().map(item);
  const [key, value] = step.op === "put" ? [valueOf(step.key), valueOf(step.value)] : [];
  const put = value?.length > 1 << 20 ? await upload(bucket, key, value) : [10, bucket, key, value];
  const requests = {
    put: (retry) => [...put, replacing(step), options(retry), null, step.ttl_ms ?? null, [null, description(step)]],
    stat: (retry) => [11, bucket, valueOf(step.key), options(retry), true],
    get: (retry) => [11, bucket, valueOf(step.key), options(retry)],
    delete: (retry) => [12, bucket, valueOf(step.key), replacing(step), options(retry)],
    list: (retry) => [13, bucket, valueOf(step.prefix), after ?? null, step.limit, false, options(retry),
      valueOf(step.delimiter ?? "bytes:"), step.quorum ?? false],
    put_batch: (retry) => [14, bucket, items, options(retry)],
    get_batch: (retry) => [15, bucket, step.keys.map(valueOf), options(retry)],
    update: (retry) => [16, bucket, valueOf(step.key), native(step.change), options(retry)],
    read: (retry) => [11, bucket, valueOf(step.key), options(retry)],
    create_bucket: () => [30, [bucket, [(step.n ?? 3) === 3 ? 0 : step.n, [step.rule ?? 1], step.r ?? null, step.w ?? null, null]]],
    send: () => native(step.frame),
  };
  const bare = requests[step.op];
  const asked = (retry) => [18, sessions.get(step.session) ?? Buffer.alloc(0), bare(retry)]; // in a session
  const features = { send: 0, stat: FEATURES | 1 }[step.op] ?? FEATURES; // a stat may find a large value
  const asking = step.token || features !== FEATURES ? new Client(step.token ?? "", client.endpoints, features) : client;
  let answer = await asking.ask(step.session ? asked : bare, step.retry ?? false);
  if (asking !== client) asking.connection.socket.destroy();
  if (answer[0] === 18) {
    sessions.set(step.session, answer[1]); // for its next request
    answer = answer[2];
  }
  if (step.op !== "list" || answer[0] !== 13 || answer[2] === null) return answer;
  const rest = await request(step, answer[2]); // the next page
  return [13, [...answer[1], ...rest[1]], null, [], [...answer[4], ...rest[4]]];
}

function trouble(step) {
  const signal = { pause_others: "SIGSTOP", resume: "SIGCONT", kill_coordinator: "SIGKILL" }[step.op];
  const serving = ready.nodes.filter((node) => node.client === client.endpoints[0]);
  const others = ready.nodes.filter((node) => !serving.includes(node));
  (signal === "SIGKILL" ? serving : others).forEach((node) => process.kill(node.pid, signal));
}
function compare([tag, ...fields], expect, failure = 1) {
  if (expect.error) {
    same(tag, failure, "an error");
    ok(expect.error.includes(fields[0][0]), `error ${fields[0]}`);
    if (expect.revision) same(fields[0][1], revisions.get(expect.revision));
    return expect.detail === undefined || same(fields[0][1][0], expect.detail);
  }
  ok(tag !== failure, `error ${fields[0]}`);
  const isPut = !Array.isArray(fields[0]); // a put's first field is its context, a read's its values
  if (expect.outcomes) expect.outcomes.forEach((one, at) => compare(fields[0][at], one, 2));
  if (expect.values) same(fields[0].map((value) => hex(value[1])).sort(), expect.values.map(valueOf).map(hex).sort());
  if (expect.revision) same(revisionOf(fields), revisions.get(expect.revision));
  if (expect.revision_above) ok(revisionOf(fields) > revisions.get(expect.revision_above));
  if (expect.rule) same(fields[0].map(([, settings]) => settings[1]), [[expect.rule]]);
  if (expect.count !== undefined) same(fields[0].length, expect.count);
  if (expect.context !== undefined) same(fields[isPut ? 0 : 1] !== null, expect.context);
  if (expect.complete !== undefined) same(fields[2], expect.complete);
  if (expect.replaced !== undefined) same(fields[2].length, expect.replaced);
  if (expect.acked_owners !== undefined) ok(fields[3] >= expect.acked_owners);
  if (expect.retry_checked !== undefined) same(fields[tag === 16 ? 4 : 6], expect.retry_checked);
  if (expect.merged !== undefined) same(plain(fields[tag === 16 ? 5 : 0]), plain(native(expect.merged)));
  if (expect.keys) same(fields[0].map((item) => hex(item[0])), expect.keys.map(valueOf).map(hex));
  if (expect.prefixes) same(fields[3].map(hex), expect.prefixes.map(valueOf).map(hex));
  if (expect.about) {
    const [[, value, , , [writtenMs, said], size]] = fields[0];
    same([value.length, writtenMs > 0, said, size], [0, true, description(expect.about), expect.about.size]);
  }
  if (expect.siblings) same(fields[0].map((item) => item[1]), expect.siblings);
}
function differs(answer, step) {
  try { compare(answer, step.expect); } catch { return true; }
  return false;
}

let passed = 0;
for (const { name, steps } of cases) {
  try {
    for (const step of steps) {
      if (!step.expect) trouble(step);
      for (let times = !step.expect ? 0 : step.items ? 1 : (step.times ?? 1); times > 0; times--) {
        const begun = Date.now();
        let answer = await request(step);
        while (step.eventually && Date.now() - begun < PATIENCE_MS && differs(answer, step)) answer = await request(step);
        ok(Date.now() - begun <= (step.expect.within_ms ?? PATIENCE_MS), "in time");
        compare(answer, step.expect);
        if (step.save) contexts.set(step.save, (step.op === "put" ? answer[1] : answer[2]) ?? []); // nil: the empty context
        if (step.save && step.op !== "read") revisions.set(step.save, revisionOf(answer.slice(1)));
      }
    }
    passed++;
  } catch (error) {
    console.error(`javascript: ${name}: ${error.message}`);
  }
}
console.log(`javascript: ${passed} of ${cases.length} conformance cases passed`);
process.exit(passed === cases.length ? 0 : 1);
