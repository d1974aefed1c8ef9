// Batches of puts and gets. A batch is not a transaction: each item has its own outcome.

import { performance } from "node:perf_hooks";
import * as check from "./arguments.ts";
import type { Cluster } from "./cluster/cluster.ts";
import { Operation } from "./cluster/operation.ts";
import { settlesRetry } from "./cluster/retries.ts";
import { ArgumentError, KvorumError, ProtocolError } from "./errors.ts";
import { errorOf, failureOf, inDoubt, tooLarge } from "./failures.ts";
import type { Bytes, PutItem, QuorumOptions, WriteOptions } from "./options.ts";
import { type Outcome, toWriteResult, type WriteResult } from "./results.ts";
import { orError } from "./waiting.ts";
import { FRAME_BYTES } from "./wire/frames.ts";
import type * as wire from "./wire/messages.ts";
import { itemId, retimed } from "./wire/operation-id.ts";

const BATCH_ITEMS = 1024;

/** How often items are sent again because the time in their ids was too old. */
const RETIMINGS = 15;

const ITEM_OPTIONS = check.optionNames("key value operationId", check.REPLACE, check.VALUE);

interface Entry {
  item: wire.PutItem;
  about: wire.About;
  outcome?: Outcome<WriteResult>;
}

interface Batch {
  entries: Entry[];
  given: WriteOptions & { operationId: Buffer };
}

function limited<T>(given: Iterable<T>): T[] {
  const items = check.toList(given, "A batch");
  if (items.length > BATCH_ITEMS) throw tooLarge("Batch", items.length, BATCH_ITEMS);
  return items;
}

function toEntry(given: PutItem, id: Buffer): Entry {
  check.checkOptions(given, ITEM_OPTIONS);
  const item = {
    key: check.toKey(given.key),
    value: check.toBuffer(given.value, "A value"),
    replaces: check.toReplaces(given),
    operation: given.operationId === undefined ? id : check.toOperationId(given.operationId),
    expiresAtMs: check.optionalU64(given.expiresAtMs, "expiresAtMs"),
    ttlMs: check.optionalU64(given.ttlMs, "ttlMs"),
  };
  return { item, about: check.toAbout(given) };
}

function rejected(error: KvorumError, operationId: Buffer, isInDoubt: boolean): Outcome<WriteResult> {
  return { status: "rejected", reason: isInDoubt ? inDoubt(error, operationId) : Object.assign(error, { operationId }) };
}

async function send(cluster: Cluster, bucket: string, entries: Entry[], given: WriteOptions): Promise<void> {
  const about = entries.some((entry) => entry.about !== check.NO_METADATA) ? entries.map((entry) => entry.about) : [];
  const body = { bucket, items: entries.map(({ item }) => item), options: check.toOptions(given), about };
  const operation = new Operation(cluster, { kind: "BatchPut", body }, "BatchPut", given);
  const { outcomes } = await operation.run();
  if (outcomes.length !== entries.length) throw inDoubt(wrongCount(), body.options.operation);
  for (const [index, entry] of entries.entries()) {
    const outcome = outcomes[index];
    if (outcome?.kind === "Done") entry.outcome = { status: "fulfilled", value: toWriteResult(outcome.body) };
    if (outcome?.kind !== "Failed") continue;
    // A node sends these errors unwrapped only if no attempt can have applied the item.
    const isSettled = settlesRetry(outcome.error) || outcome.error.kind === "StaleOperation";
    entry.outcome = rejected(errorOf(outcome.error, cluster.topology.nameOf), entry.item.operation, operation.hadDoubt && !isSettled);
  }
}

function wrongCount(): ProtocolError {
  return new ProtocolError("The node answered a batch with the wrong number of outcomes.");
}

/** Gives the items that were too old a later time, and returns them. */
function retime(entries: Entry[], roundTripMs: number): Entry[] {
  return entries.filter(({ item, outcome }) => {
    const failure = outcome?.status === "rejected" ? failureOf(outcome.reason) : undefined;
    if (failure?.kind === "StaleOperation") item.operation = retimed(item.operation, failure.timeUs, roundTripMs);
    return failure?.kind === "StaleOperation";
  });
}

/** Checks a batch of puts, and gives each item its id. */
export function toBatch(items: Iterable<PutItem>, given: WriteOptions): Batch {
  const listed = limited(items);
  const operationId = check.toOptions({ ...given, retry: undefined }).operation;
  const entries = listed.map((item, index) => toEntry(item, itemId(operationId, index)));
  // Encoding would find this too, but only after it has allocated twice the size.
  const size = entries.reduce((sum, { item }) => sum + item.key.length + item.value.length, 0);
  if (size > FRAME_BYTES) throw tooLarge("Batch", size, FRAME_BYTES);
  const lacksId = given.operationId === undefined && listed.some((item) => item.operationId === undefined);
  if (check.checkFlag(given.retry, "retry") && lacksId) {
    throw new ArgumentError("retry needs the operationId of the earlier batch, or that of each item.");
  }
  return { entries, given: { ...given, operationId } };
}

export async function putBatch(cluster: Cluster, bucket: string, { entries, given }: Batch) {
  const { operationId } = given;
  let begunAt = performance.now();
  const endsAt = begunAt + (given.timeoutMs ?? cluster.timeoutMs);
  await send(cluster, bucket, entries, given);
  for (let round = 0; round < RETIMINGS; round++) {
    const tookMs = performance.now() - begunAt;
    begunAt += tookMs;
    // An attempt that runs out of time would turn a definite refusal into an unknown outcome.
    const stale = endsAt - begunAt > 2 * tookMs ? retime(entries, tookMs) : [];
    if (stale.length === 0) break;
    const error = await orError(send(cluster, bucket, stale, { ...given, timeoutMs: endsAt - begunAt }));
    if (!(error instanceof KvorumError)) continue;
    for (const entry of stale) {
      const own = error.notApplied ? errorOf({ kind: "DeadlineExceeded" }) : errorOf({ kind: "OutcomeUnknown", operation: operationId });
      entry.outcome = rejected(Object.assign(own, { cause: error }), entry.item.operation, false);
    }
    break;
  }
  return entries.flatMap(({ outcome }) => outcome ?? []);
}

/** Reads the keys, and converts each answer. An error of `convert` becomes the outcome of that key. */
export async function getBatch<T>(
  cluster: Cluster,
  bucket: string,
  given: Iterable<Bytes>,
  options: QuorumOptions,
  convert: (found: Exclude<wire.GetOutcome, { kind: "Failed" }>, key: Buffer) => T | Promise<T>,
): Promise<Outcome<T>[]> {
  const keys = limited(given).map(check.toKey);
  const body = { bucket, keys, options: check.toOptions(options), aboutOnly: false };
  const { outcomes } = await cluster.call({ kind: "BatchGet", body }, "BatchGet", options);
  const settled: Outcome<T>[] = [];
  for (const [index, key] of keys.entries()) {
    const found = outcomes[index];
    if (found === undefined) throw wrongCount();
    try {
      if (found.kind === "Failed") throw errorOf(found.error, cluster.topology.nameOf);
      settled.push({ status: "fulfilled", value: await convert(found, key) });
    } catch (error) {
      if (!(error instanceof KvorumError)) throw error;
      settled.push({ status: "rejected", reason: error });
    }
  }
  return settled;
}
