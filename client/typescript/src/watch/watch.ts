// The application's side of a watch.

import { toPrefix } from "../arguments.ts";
import type { Cluster } from "../cluster/cluster.ts";
import type { Crdt } from "../crdt.ts";
import { AbortError, ArgumentError, ClosedError, type KvorumError } from "../errors.ts";
import type { WatchOptions } from "../options.ts";
import type { Version } from "../results.ts";
import { orError } from "../waiting.ts";
import { decodeDigests, type Digests, encodeDigests, note, textOf } from "./digests.ts";
import { Feed } from "./feed.ts";
import { Poller } from "./poller.ts";
import { Reader } from "./reader.ts";
import { Scanner } from "./scanner.ts";

/** The new state of a key. */
export interface WatchEvent {
  key: Buffer;
  /** Whether the key was deleted or has expired. */
  isDeleted: boolean;
  /** Several are siblings. Pass a large one to `download`. */
  versions: Version[];
  /** The values alone. Throws `LargeValueError` if one is over 1 MiB. */
  readonly values: Buffer[];
  /** The value in a bucket of CRDTs. */
  crdt: Crdt | null;
  /** Pass it to a write to replace exactly these versions. */
  context: Buffer;
}

/** One iteration over a watch. */
interface Loop {
  isBacklogOnly: boolean;
  isLeft: boolean;
}

/** An endless sequence of events. It starts with the first iteration, and leaving a `for await` loop over it closes it. */
export class Watch implements AsyncIterable<WatchEvent>, AsyncDisposable {
  readonly #feed: Feed;
  readonly #delivered: Digests;
  readonly #stop = new AbortController();
  readonly #signal: AbortSignal | undefined;
  #running: Promise<unknown> | undefined;
  #failure: Error | undefined;
  #wasLeft = false;

  /** @internal */
  constructor(cluster: Cluster, bucket: string, { prefix, state, signal }: WatchOptions) {
    const start = toPrefix(prefix, "prefix");
    this.#delivered = state === undefined ? new Map() : decodeDigests(state, start);
    this.#signal = signal;
    const ended = AbortSignal.any([this.#stop.signal, cluster.closed, ...(signal ? [signal] : [])]);
    this.#feed = new Feed(cluster, bucket, start, new Map(this.#delivered), ended);
  }

  /** The error that delays the watch at present, if any. The watch keeps retrying. */
  get error(): KvorumError | undefined {
    return this.#feed.delays.values().next().value;
  }

  [Symbol.asyncIterator](): AsyncIterableIterator<WatchEvent, void> {
    return this.#iterate({ isBacklogOnly: false, isLeft: false });
  }

  /** Yields events until all changes from before the start of the watch are delivered. The watch stays open. */
  catchUp(): AsyncIterableIterator<WatchEvent, void> {
    return this.#iterate({ isBacklogOnly: true, isLeft: false });
  }

  /** The state after the events yielded so far, from which any client can resume. Save it only after handling those events. */
  state(): Buffer {
    return encodeDigests(this.#delivered);
  }

  /** Stops polling, and ends the iteration. */
  async close(): Promise<void> {
    this.#stop.abort();
    await this.#running;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  async #run(): Promise<void> {
    const feed = this.#feed;
    try {
      await Promise.all([new Poller(feed).run(), new Scanner(feed).run(), new Reader(feed).run()]);
    } catch (error) {
      if (!feed.signal.aborted) this.#failure = error as Error;
      this.#stop.abort();
    }
  }

  /** A generator alone would queue `return` behind a `next` that waits for an event, perhaps for ever. */
  #iterate(loop: Loop): AsyncIterableIterator<WatchEvent, void> {
    const events = this.#events(loop);
    const iterator = {
      [Symbol.asyncIterator]: (): AsyncIterableIterator<WatchEvent, void> => iterator,
      next: () => events.next(),
      return: () => {
        loop.isLeft = true;
        this.#feed.notify();
        return events.return();
      },
    };
    return iterator;
  }

  async *#events(loop: Loop): AsyncGenerator<WatchEvent, void> {
    try {
      for (let event; (event = await this.#next(loop));) yield event;
    } finally {
      if (!loop.isBacklogOnly) {
        this.#wasLeft ||= !this.#feed.signal.aborted;
        await this.close();
      }
    }
  }

  async #next(loop: Loop): Promise<WatchEvent | undefined> {
    if (this.#wasLeft) throw new ArgumentError("Leaving a loop over this watch has closed it. Start another watch with its state().");
    const feed = this.#feed;
    const isOver = () => loop.isLeft || (loop.isBacklogOnly && !(feed.events[0]?.isBacklog ?? !feed.isCaughtUp));
    if (!feed.signal.aborted) this.#running ??= this.#run();
    while (feed.events.length === 0 && !feed.signal.aborted && !isOver()) {
      feed.notify();
      await orError(feed.until(() => feed.events.length > 0 || isOver()));
    }
    // The events that were read before a failure are still delivered.
    if (feed.signal.aborted && (this.#failure === undefined || feed.events.length === 0)) return this.#end();
    const next = isOver() ? undefined : feed.events.shift();
    if (next) note(this.#delivered, textOf(next.event.key), next.digest);
    return next?.event;
  }

  /** Throws the reason why the watch has ended, unless the application has closed it. */
  #end(): undefined {
    const { signal, cluster } = this.#feed;
    if (this.#failure) throw this.#failure;
    if (this.#signal?.aborted && signal.reason === this.#signal.reason) throw new AbortError(this.#signal);
    if (signal.reason === cluster.closed.reason) throw new ClosedError();
  }
}
