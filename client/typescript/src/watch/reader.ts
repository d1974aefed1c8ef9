// Reads the queued keys of a watch, and makes an event of each state that differs from the saved one.
//
// Failed reads are retried apart from new ones, so that unavailable keys delay no others.

import { toOptions } from "../arguments.ts";
import { WATCH_READS_IN_FLIGHT } from "../cluster/cluster.ts";
import { toCrdt } from "../crdt.ts";
import { KvorumError } from "../errors.ts";
import { advised, errorOf, failureOf } from "../failures.ts";
import { inlined } from "../large/download.ts";
import { copyOf } from "../memory.ts";
import { EMPTY, toVersion } from "../results.ts";
import { orError, sleep } from "../waiting.ts";
import type { KeyState } from "../wire/messages.ts";
import { bytesOf, type KeyText, note } from "./digests.ts";
import { type Feed, POLL_MS } from "./feed.ts";

/** The keys of one request. Reading also pauses while this many events wait for the application. */
const BATCH_KEYS = 128;

/** The most keys in all batches together. The readers are many, because a small batch of unavailable keys takes its whole deadline. */
const BATCHED_KEYS = 4 * BATCH_KEYS;
const BATCH_READERS = 32;
const BATCH_RETRIERS = 4;

function takeFrom(queue: Set<KeyText>, most: number): KeyText[] {
  const keys = queue.values().take(most).toArray();
  for (const key of keys) queue.delete(key);
  return keys;
}

function largeValue(key: Buffer): unknown {
  return advised(
    errorOf({ kind: "LargeValue" }),
    `Pass the key ${JSON.stringify(key.toString())} and one of the event's versions to download().`,
  );
}

export class Reader {
  readonly #feed: Feed;
  /** The keys that have lacked a quorum. In an outage they are many. */
  readonly #unavailable = new Set<KeyText>();
  /** The keys to read singly from their owners, because their batch may have been too large, or its node silent. */
  readonly #failed = new Set<KeyText>();
  #batchedKeys = 0;

  constructor(feed: Feed) {
    this.#feed = feed;
  }

  async run(): Promise<unknown> {
    const hasRoom = () => this.#batchedKeys + BATCH_KEYS <= BATCHED_KEYS;
    return await Promise.all([
      ...Array.from({ length: BATCH_READERS }, () => this.#work(this.#feed.ready, BATCH_KEYS, (keys) => this.#readNew(keys), hasRoom)),
      ...Array.from({ length: BATCH_RETRIERS }, () => this.#work(this.#unavailable, BATCH_KEYS, (keys) => this.#readLater(keys))),
      ...Array.from({ length: WATCH_READS_IN_FLIGHT }, () => this.#work(this.#failed, 1, ([key = ""]) => this.#readSingle(key))),
    ]);
  }

  async #work(queue: Set<KeyText>, most: number, read: (keys: KeyText[]) => Promise<void>, hasRoom = () => true): Promise<never> {
    const feed = this.#feed;
    const mayRead = () => queue.size > 0 && feed.events.length < BATCH_KEYS && hasRoom();
    for (;;) {
      await feed.until(mayRead);
      if (!mayRead()) continue;
      await read(takeFrom(queue, most));
      feed.notify();
    }
  }

  async #readNew(keys: KeyText[]): Promise<void> {
    for (const key of keys) this.#feed.reading.set(key, false);
    this.#batchedKeys += keys.length;
    await this.#readBatch(keys);
    this.#batchedKeys -= keys.length;
  }

  async #readLater(keys: KeyText[]): Promise<void> {
    await sleep(POLL_MS, this.#feed.signal);
    await this.#readBatch(keys);
  }

  async #readBatch(keys: KeyText[]): Promise<void> {
    const feed = this.#feed;
    const body = { bucket: feed.bucket, keys: keys.map(bytesOf), stored: false, options: toOptions() };
    const done = await feed.call({ kind: "BatchGetState", body }, "BatchState");
    for (const [index, key] of keys.entries()) {
      const outcome = done instanceof KvorumError ? undefined : done.outcomes[index];
      if (outcome?.kind === "Failed" && outcome.error.kind === "Unavailable") {
        feed.delay(key, errorOf(outcome.error, feed.cluster.topology.nameOf));
        this.#unavailable.add(key);
      } else if (outcome?.kind !== "Done" || (await orError(this.#deliver(key, outcome.body)))) {
        this.#failed.add(key);
      }
    }
  }

  async #readSingle(key: KeyText): Promise<void> {
    const feed = this.#feed;
    const body = { bucket: feed.bucket, key: bytesOf(key), stored: false, options: toOptions(), manifestsThrough: null };
    const read = () => feed.cluster.call({ kind: "GetState", body }, "State", feed.patience);
    const state = await orError(feed.cluster.watchReads.run(feed.signal, read));
    const error = state instanceof KvorumError ? state : await orError(this.#deliver(key, state));
    if (error === undefined) return;
    feed.delay(key, error);
    if (failureOf(error)?.kind === "Unavailable") return void this.#unavailable.add(key);
    await sleep(POLL_MS, feed.signal);
    this.#failed.add(key);
  }

  async #deliver(key: KeyText, state: KeyState): Promise<undefined> {
    const feed = this.#feed;
    feed.expiries.note(key, state);
    const digest = feed.expiries.mixed(key, state.digest);
    if (digest !== (feed.digests.get(key) ?? 0n)) {
      const location = { cluster: feed.cluster, bucket: feed.bucket, key: copyOf(bytesOf(key)) };
      const versions = await Promise.all(state.versions.map(({ value }) => inlined(location, toVersion(value), feed.patience)));
      const crdt = state.merged && toCrdt(state.merged);
      const event = {
        key: location.key,
        isDeleted: versions.length === 0 && crdt === null,
        versions,
        get values() {
          if (versions.some(({ manifest }) => manifest)) throw largeValue(location.key);
          return versions.map(({ value }) => value);
        },
        crdt,
        context: state.context ?? EMPTY,
      };
      feed.events.push({ event, digest, isBacklog: !feed.isCaughtUp });
      note(feed.digests, key, digest);
    }
    if (feed.reading.get(key)) feed.ready.add(key);
    feed.reading.delete(key);
    feed.backlog.delete(key);
    feed.delays.delete(key);
    feed.notify();
  }
}
