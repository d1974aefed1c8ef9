// The state that the poller, the scanner and the readers of one watch share: see "Building a watch" in the specification.
//
// Polls and scans only name the keys that may have changed. Their state comes from strict reads, one at a time for each key.

import type { Cluster } from "../cluster/cluster.ts";
import type { Call } from "../cluster/operation.ts";
import type { Body, ResponseKind } from "../cluster/requests.ts";
import { AbortError, type KvorumError } from "../errors.ts";
import { failureOf, needsMajority } from "../failures.ts";
import { orError } from "../waiting.ts";
import type { Request } from "../wire/messages.ts";
import type { Digests, KeyText } from "./digests.ts";
import { Expiries } from "./expiries.ts";
import type { WatchEvent } from "./watch.ts";

/** The interval between two polls of a node, and the pause after a failed request. */
export const POLL_MS = 200;

/** The most keys that wait to be read. If there are more, a scan finds them later. */
export const CHANGED_KEYS = 250_000;

const PERMANENT = ["NoSuchBucket", "Forbidden", "Unauthenticated", "InvalidArgument", "TooLarge"];

export class Feed {
  readonly cluster: Cluster;
  readonly bucket: string;
  readonly prefix: Buffer;
  /** Aborted when the watch ends. */
  readonly signal: AbortSignal;
  /** How the watch makes its calls. */
  readonly patience: Call;
  /** The digest of each key's last read. */
  readonly digests: Digests;
  readonly expiries = new Expiries();
  readonly events: { event: WatchEvent; digest: bigint; isBacklog: boolean }[] = [];
  /** The keys to read, the oldest first. */
  readonly ready = new Set<KeyText>();
  /** The keys that are being read, each with whether it must be read again afterwards. */
  readonly reading = new Map<KeyText, boolean>();
  /** The unread keys of the first scan. */
  readonly backlog = new Set<KeyText>();
  /** The last error of each key that cannot be read, and of the polls and the scan. */
  readonly delays = new Map<KeyText | symbol, KvorumError>();
  hasGap = true;
  hasPositions = false;
  hasScanned = false;
  /** A node has answered a poll. So the bucket and the token were valid, and all members support watches. */
  isRunning = false;

  #progress: PromiseWithResolvers<void> | undefined;

  constructor(cluster: Cluster, bucket: string, prefix: Buffer, digests: Digests, signal: AbortSignal) {
    this.cluster = cluster;
    this.bucket = bucket;
    this.prefix = prefix;
    this.digests = digests;
    this.signal = signal;
    this.patience = { signal, isPatient: true };
    signal.addEventListener("abort", () => this.notify());
  }

  get isCaughtUp(): boolean {
    return this.hasScanned && this.backlog.size === 0;
  }

  get unreadKeys(): number {
    return this.ready.size + this.reading.size;
  }

  /** Wakes all that wait in {@link until}. */
  notify(): void {
    this.#progress?.resolve();
    this.#progress = undefined;
  }

  /** Another waiter may run before the caller resumes, so the condition need not hold any more. */
  async until(condition: () => boolean): Promise<void> {
    while (!this.signal.aborted && !condition()) await (this.#progress ??= Promise.withResolvers()).promise;
    if (this.signal.aborted) throw new AbortError(this.signal);
  }

  queue(keys: Iterable<KeyText>): void {
    for (const key of keys) {
      if (this.reading.has(key)) this.reading.set(key, true);
      else this.ready.add(key);
    }
    this.notify();
  }

  call<Kind extends ResponseKind>(request: Request, kind: Kind): Promise<Body<Kind> | KvorumError> {
    return orError(this.cluster.call(request, kind, this.patience));
  }

  /** Records an error that may pass, and throws any other. The poller finds out whether a majority shares an error that needs one. */
  delay(subject: KeyText | symbol, error: KvorumError): void {
    const needsPolls = this.isRunning && needsMajority(error);
    if (this.signal.aborted || (this.isEndedBy(error) && !needsPolls)) throw error;
    this.delays.set(subject, error);
  }

  isEndedBy(error: KvorumError): boolean {
    const failure = failureOf(error);
    if (failure?.kind !== "OldNode") return failure !== undefined && PERMANENT.includes(failure.kind);
    // A node with a new disk reports the members that it has not met yet as old.
    const isDown = this.cluster.topology.nodes.values().some(({ name, up }) => name === failure.node && !up);
    return !this.isRunning && !isDown;
  }
}
