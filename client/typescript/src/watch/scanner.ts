// Compares the digests of all keys with the saved ones, at the start of a watch and after each gap in the notices.

import { performance } from "node:perf_hooks";
import { setImmediate } from "node:timers/promises";
import { toOptions } from "../arguments.ts";
import { KvorumError } from "../errors.ts";
import { failureOf } from "../failures.ts";
import { EMPTY } from "../results.ts";
import { CONNECT_MS } from "../transport/dial.ts";
import { sleep, within } from "../waiting.ts";
import type { DigestPage } from "../wire/messages.ts";
import { bytesOf, type KeyText, textOf } from "./digests.ts";
import { CHANGED_KEYS, type Feed, POLL_MS } from "./feed.ts";

const PAGE_KEYS = 10_000;

/** The pause after a partial scan is at least this long, and ten times as long as that scan. */
const PARTIAL_PAUSE_MS = 5000;

const SCAN = Symbol("scan");

export class Scanner {
  readonly #feed: Feed;
  #nextPartialAt = 0;

  constructor(feed: Feed) {
    this.#feed = feed;
  }

  async run(): Promise<never> {
    const feed = this.#feed;
    // A scan that begins before a node's first answer has to be repeated.
    const polled = feed.until(() => feed.hasPositions);
    await within(CONNECT_MS, polled);
    for (;;) {
      await feed.until(() => feed.hasGap);
      feed.hasGap = false;
      // A read from before the gap may return a value that has since been deleted.
      feed.queue(feed.reading.keys());
      await this.#scan();
      feed.hasScanned = true;
      feed.notify();
    }
  }

  async #scan(): Promise<void> {
    const feed = this.#feed;
    const missing = new Set(feed.digests.keys());
    let after: Buffer | null = null;
    do {
      const page = await this.#awaitPage(after);
      after = page.next;
      const changed = [...this.#changedIn(page, missing), ...(after === null ? missing : [])];
      if (!feed.hasScanned) for (const key of changed) feed.backlog.add(key);
      feed.queue(changed);
    } while (after !== null);
  }

  /** Also removes the page's keys from `missing`. */
  #changedIn({ items }: DigestPage, missing: Set<KeyText>): KeyText[] {
    const { digests, expiries } = this.#feed;
    return items.flatMap(({ key, digest }) => {
      const text = textOf(key);
      missing.delete(text);
      return digest !== null && expiries.mixed(text, digest) === (digests.get(text) ?? 0n) ? [] : text;
    });
  }

  async #awaitPage(after: Buffer | null): Promise<DigestPage> {
    const feed = this.#feed;
    for (;;) {
      const page = await this.#page(after, false);
      if (!(page instanceof KvorumError)) {
        feed.delays.delete(SCAN);
        return page;
      }
      feed.delay(SCAN, page);
      const begunAt = performance.now();
      if (failureOf(page)?.kind === "Uncovered" && begunAt >= this.#nextPartialAt) {
        await this.#scanPartially();
        this.#nextPartialAt = performance.now() + Math.max(PARTIAL_PAUSE_MS, 10 * (performance.now() - begunAt));
      }
      await sleep(POLL_MS, feed.signal);
    }
  }

  async #page(after: Buffer | null, partial: boolean): Promise<DigestPage | KvorumError> {
    const feed = this.#feed;
    const { bucket, prefix } = feed;
    await feed.until(() => feed.unreadKeys <= CHANGED_KEYS / 2);
    const body = { bucket, prefix, after, limit: PAGE_KEYS, partial, options: toOptions(), delimiter: EMPTY, quorum: true };
    return await feed.call({ kind: "ListDigests", body }, "Digests");
  }

  /** Queues the changed keys of the partitions that have a quorum, while the scan waits for the others. */
  async #scanPartially(): Promise<void> {
    const feed = this.#feed;
    const missing = new Set(feed.digests.keys());
    const uncovered = new Set<number>();
    let after: Buffer | null = null;
    do {
      const page = await this.#page(after, true);
      if (page instanceof KvorumError) return;
      after = page.next;
      for (const partition of page.uncovered) uncovered.add(partition);
      feed.queue(this.#changedIn(page, missing));
    } while (after !== null);
    const { layout } = feed.cluster.topology;
    for (const [index, key] of [...missing].entries()) {
      if (layout && !uncovered.has(layout.partitionOf(feed.bucket, bytesOf(key)))) feed.queue([key]);
      // Hashing many keys must not block the event loop.
      if (index % PAGE_KEYS === 0) await setImmediate();
    }
  }
}
