// The adapter of client/conformance/README.md: runs each JSON line of its input through the public API.

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import * as kvorum from "../src/index.ts";
import { runLoad } from "./load.ts";

type WireChange = [1 | 2, string] | [3 | 4, string[]] | [5, string] | [6, [string, WireChange][]] | [7];

interface Replacing {
  key: string;
  value: string;
  context?: string;
  sibling?: boolean;
  if_revision?: string;
}

/** The fields of all requests. Each `op` reads only its own. */
interface Request extends Replacing {
  id: number;
  op: string;
  client: string;
  bucket: string;
  endpoints: string[];
  ca?: string;
  certificate?: string;
  revoked?: string;
  token?: string;
  rule: number;
  n: number;
  versioning?: boolean;
  r?: number;
  w?: number;
  strict?: boolean;
  deadline_ms?: number;
  operation?: string;
  retry?: boolean;
  session?: string;
  ttl_ms?: number;
  content_type?: string;
  tags?: Record<string, string>;
  items: Replacing[];
  keys: string[] | number;
  prefix: string;
  limit: number;
  delimiter?: string;
  quorum?: boolean;
  change: WireChange;
  revision: string;
  size: number;
  start?: number;
  end?: number;
  events: number;
  state?: string;
  wait?: boolean;
  kind: "put" | "get";
  requests: number;
  in_flight: number;
  value_bytes: number;
}

/** In the order of their tags. */
const RULES = ["siblings", "counter", "set", "map", "lossy-lww", "register", "consensus"] as const;

const clients = new Map<string, kvorum.Client>();
const sessions = new Map<string, kvorum.Session>();
const leases = new Map<string, kvorum.Lease>();

const bytes = (text: string) => Buffer.from(text, "hex");
const hex = (buffer: Buffer) => buffer.toString("hex");
const ifGiven = <T, R>(given: T | undefined | null, convert: (given: T) => R) =>
  given === undefined || given === null ? undefined : convert(given);

function found<T>(known: Map<string, T>, name: string): T {
  const value = known.get(name);
  if (value === undefined) throw new Error(`${name} is unknown`);
  return value;
}

const clientOf = (request: Request) => found(clients, request.client);
const bucketOf = (request: Request) => clientOf(request).bucket(request.bucket);
const leaseName = ({ client, bucket, key }: Request) => `${client} ${bucket} ${key}`;

function readOptions({ client, r, w, strict, deadline_ms, session }: Request): kvorum.QuorumOptions {
  const named = ifGiven(session, (name) => sessions.getOrInsertComputed(`${client} ${name}`, () => new kvorum.Session()));
  return { r, w, strict, timeoutMs: deadline_ms, session: named };
}

function writeOptions(request: Request): kvorum.WriteOptions {
  // The client refuses a retry without an id, so the retry of a write that never arrived gets one here.
  const operationId = ifGiven(request.operation, bytes) ?? (request.retry ? kvorum.createOperationId() : undefined);
  return { ...readOptions(request), operationId, retry: request.retry };
}

function replaces({ context, sibling, if_revision }: Replacing): kvorum.ReplaceOptions {
  return { context: ifGiven(context, bytes), ifRevision: ifGiven(if_revision, BigInt), ...(sibling && { sibling }) };
}

function putOptions(request: Request): kvorum.PutOptions {
  return { ...writeOptions(request), ...replaces(request), ttlMs: request.ttl_ms, contentType: request.content_type, tags: request.tags };
}

function toChange(change: WireChange): kvorum.Change | kvorum.FieldChange {
  switch (change[0]) {
    case 1:
      return { increment: BigInt(change[1]) };
    case 2:
      return { decrement: BigInt(change[1]) };
    case 3:
      return { add: change[1].map(bytes) };
    case 4:
      return { remove: change[1].map(bytes) };
    case 5:
      return { assign: bytes(change[1]) };
    case 6:
      return { fields: change[1].map(([name, each]) => [bytes(name), toChange(each) as kvorum.FieldChange] as const) };
    case 7:
      return { clear: true };
  }
}

function showCrdt(crdt: kvorum.Crdt): unknown[] {
  switch (crdt.type) {
    case "counter":
      return [2, String(crdt.value)];
    case "set":
      return [3, crdt.elements.map(hex)];
    case "map":
      return [4, crdt.fields.map(({ name, value }) => [hex(name), showCrdt(value)])];
    case "register":
      return [6, crdt.values.map(hex)];
    case "unknown":
      return [0];
  }
}

function showWrite({ context, revision, replaced, ackedOwners, retryChecked }: kvorum.WriteResult) {
  return { context: hex(context), revision: String(revision), replaced, acked_owners: ackedOwners, retry_checked: retryChecked };
}

function showGet({ context, revision, complete, versions }: Omit<kvorum.GetResult, "values">) {
  const shown = versions.map(({ value, size, writtenAtMs, contentType, tags }) => {
    return { value: hex(value), size, written_ms: ifGiven(writtenAtMs, Number) ?? null, content_type: contentType, tags };
  });
  return { context: hex(context), revision: String(revision), complete, versions: shown };
}

function showRead({ crdt, context, complete }: kvorum.ReadResult) {
  return { merged: crdt && showCrdt(crdt), context: hex(context), complete };
}

function showError(error: unknown) {
  if (!(error instanceof kvorum.KvorumError)) throw error;
  const refusal = error instanceof kvorum.RequestError ? error : error instanceof kvorum.ConnectionError ? error.refusal : undefined;
  return {
    message: error.message,
    not_applied: error.notApplied,
    code: error instanceof kvorum.ArgumentError ? 8 : refusal?.tag,
    detail: refusal?.reasonTag,
    revision: error instanceof kvorum.ConditionFailedError ? String(error.revision) : undefined,
    operation: ifGiven(error.operationId, hex),
  };
}

function showOutcomes<T>(outcomes: kvorum.Outcome<T>[], show: (value: T) => object) {
  return {
    outcomes: outcomes.map((each) => (each.status === "fulfilled" ? { result: show(each.value) } : { error: showError(each.reason) })),
  };
}

/** Byte i is i modulo 251. */
function* pattern(size: number): Generator<Buffer> {
  const chunk = Buffer.from(Array.from({ length: 251 * 256 }, (_, index) => index % 251));
  for (let at = 0; at < size; at += chunk.length) yield chunk.subarray(0, size - at);
}

function sumOf(chunk: Buffer): number {
  let sum = 0;
  for (let at = 0; at < chunk.length; at++) sum += chunk[at] ?? 0;
  return sum;
}

const OPERATIONS: Record<string, (request: Request) => Promise<object | void>> = {
  async connect({ client, endpoints, ca, certificate, key, revoked, token, deadline_ms }) {
    const [cert, privateKey, crl] = [certificate, key, revoked].map((path) => ifGiven(path, (given) => readFileSync(given)));
    const tls = ifGiven(ca, (path) => ({ ca: readFileSync(path), cert, key: privateKey, crl }));
    clients.set(client, await kvorum.connect({ endpoints, tls, token, timeoutMs: deadline_ms }));
  },
  close: (request) => clientOf(request).close(),
  async create_bucket(request) {
    const { bucket, rule, n, w, versioning } = request;
    await clientOf(request).createBucket(bucket, { rule: RULES[rule - 1], n, w, versioning });
    return { rule: RULES.indexOf((await clientOf(request).describeBucket(bucket)).rule) + 1 };
  },
  put: async (request) => showWrite(await bucketOf(request).put(bytes(request.key), bytes(request.value), putOptions(request))),
  delete: async (request) =>
    showWrite(await bucketOf(request).delete(bytes(request.key), { ...writeOptions(request), ...replaces(request) })),
  get: async (request) => showGet(await bucketOf(request).get(bytes(request.key), readOptions(request))),
  stat: async (request) => showGet(await bucketOf(request).stat(bytes(request.key), readOptions(request))),
  async put_batch(request) {
    const items = request.items.map((item) => ({ key: bytes(item.key), value: bytes(item.value), ...replaces(item) }));
    return showOutcomes(await bucketOf(request).putMany(items, writeOptions(request)), showWrite);
  },
  async get_batch(request) {
    const keys = (request.keys as string[]).map(bytes);
    const outcomes = await bucketOf(request).getMany(keys, readOptions(request));
    const holdsCrdts = outcomes.some((each) => each.status === "rejected" && each.reason instanceof kvorum.ArgumentError);
    return holdsCrdts
      ? showOutcomes(await bucketOf(request).readMany(keys, readOptions(request)), showRead)
      : showOutcomes(outcomes, showGet);
  },
  async list(request) {
    const { prefix, limit, delimiter, quorum } = request;
    const options = { prefix: bytes(prefix), pageSize: limit, delimiter: ifGiven(delimiter, bytes), quorum };
    const pages = await Array.fromAsync(bucketOf(request).pages(options));
    const [keys, prefixes] = [pages.flatMap((page) => page.keys), pages.flatMap((page) => page.prefixes)];
    return { keys: keys.map(({ key }) => hex(key)), siblings: keys.map(({ siblings }) => siblings), prefixes: prefixes.map(hex) };
  },
  async update(request) {
    const { counter, retryChecked } = await bucketOf(request).change(
      bytes(request.key),
      toChange(request.change) as kvorum.Change,
      writeOptions(request),
    );
    return { retry_checked: retryChecked, merged: counter === null ? null : [2, String(counter)] };
  },
  read: async (request) => showRead(await bucketOf(request).read(bytes(request.key), readOptions(request))),
  async append(request) {
    const append = (old: Buffer | null) => Buffer.concat([old ?? Buffer.alloc(0), bytes(request.value)]);
    return showWrite(await bucketOf(request).update(bytes(request.key), append));
  },
  async versions(request) {
    const versions = await bucketOf(request).versions(bytes(request.key));
    return { versions: versions.map(({ revision, isDeleteMarker }) => ({ revision: String(revision), is_marker: isDeleteMarker })) };
  },
  get_version: async (request) => ({
    value: hex((await bucketOf(request).getVersion(bytes(request.key), BigInt(request.revision))).value),
  }),
  delete_version: (request) => bucketOf(request).deleteVersion(bytes(request.key), BigInt(request.revision)),
  upload: async (request) => showWrite(await bucketOf(request).upload(bytes(request.key), pattern(request.size), putOptions(request))),
  async download(request) {
    const total = { size: 0, sum: 0 };
    for await (const chunk of bucketOf(request).download(bytes(request.key), { start: request.start, end: request.end })) {
      total.size += (chunk as Buffer).length;
      total.sum += sumOf(chunk as Buffer);
    }
    return total;
  },
  async watch(request) {
    await using watch = bucketOf(request).watch({ prefix: bytes(request.prefix), state: ifGiven(request.state, bytes) });
    const events = [];
    for await (const { key, values } of request.events > 0 ? watch : []) {
      if (events.push({ key: hex(key), values: values.map(hex) }) === request.events) break;
    }
    return { events, state: hex(watch.state()) };
  },
  async acquire(request) {
    const lease = await bucketOf(request).acquireLease(bytes(request.key), { ttlMs: request.ttl_ms, wait: request.wait });
    leases.set(leaseName(request), lease);
    return { token: String(lease.token) };
  },
  async await_loss(request) {
    const { signal } = found(leases, leaseName(request));
    if (!signal.aborted) await new Promise((resolve) => signal.addEventListener("abort", resolve));
  },
  async release(request) {
    await found(leases, leaseName(request)).release();
  },
  async load(request) {
    const [bucket, value] = [bucketOf(request), Buffer.alloc(request.value_bytes, "v")];
    const send = request.kind === "put" ? (key: string) => bucket.put(key, value) : (key: string) => bucket.get(key);
    await runLoad({ requests: request.requests, inFlight: request.in_flight, keys: request.keys as number }, send);
  },
};

async function answer(request: Request): Promise<void> {
  const run = OPERATIONS[request.op];
  if (run === undefined) throw new Error(`there is no op ${request.op}`);
  const response = await Promise.try(run, request).then(
    (result) => ({ result: result ?? {} }),
    (error: unknown) => ({ error: showError(error) }),
  );
  console.log(JSON.stringify({ id: request.id, ...response }));
}

for await (const line of createInterface({ input: process.stdin })) void answer(JSON.parse(line) as Request);
await Promise.all(clients.values().map((client) => client.close()));
