// A lease: a key with a time to live in a consensus bucket, which its holder keeps renewing. It excludes `kv lock` and the other clients.
//
// The lease is timed on this machine from before its write was sent, so it ends here before it ends in the cluster.

import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";
import { CALL, checkFlag, checkInteger, checkOptions, NO_METADATA, optionNames, toOptions } from "./arguments.ts";
import { CLEANUP_MS, type Cluster } from "./cluster/cluster.ts";
import type { Body } from "./cluster/requests.ts";
import * as errors from "./errors.ts";
import { advised, needsMajority } from "./failures.ts";
import type { CallOptions, LeaseOptions } from "./options.ts";
import { orError, sleep, unlessAborted, within } from "./waiting.ts";
import type { Request, Settings } from "./wire/messages.ts";

/** The mean pause between attempts to take or renew a lease. Timers stand still during a suspend, so no wait is longer. */
const POLL_MS = 200;

/** The shares of the time to live after which a lease is renewed, and counts as lost. The rest lets the holder stop its work. */
const RENEW_AT = 0.25;
const LOST_AT = 0.7;

/** The monotonic clock stands still while the machine is suspended, and the wall clock may be set back. The longer time counts. */
function stopwatch(): () => number {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

type Send = <Kind extends "Get" | "Put">(request: Request, kind: Kind) => Promise<Body<Kind> | errors.KvorumError>;

/** The key of a lease, and this process's last write to it. */
class Claim {
  readonly cluster: Cluster;
  readonly ttlMs: number;
  revision = 0n;
  hasVersioning = false;
  /** A write may have been applied since the key was last seen with another holder. */
  mayBeTaken = false;
  /** The last write, which may still be in flight. */
  writing: Promise<unknown> = Promise.resolve();

  readonly #address: { bucket: string; key: Buffer };
  readonly #holder = Buffer.from(`process ${process.pid} on ${hostname()} (${randomBytes(8).toString("hex")})`);
  #ageMs = stopwatch();

  constructor(cluster: Cluster, bucket: string, key: Buffer, ttlMs: number) {
    this.cluster = cluster;
    this.ttlMs = ttlMs;
    this.#address = { bucket, key };
  }

  /** The time until this share of the time to live has passed. */
  msUntil(share: number): number {
    return share * this.ttlMs - this.#ageMs();
  }

  /** Sends requests whose time limit leaves room for another try before the lease ends. */
  sender({ signal, timeoutMs = Math.min(this.cluster.timeoutMs, this.ttlMs / 2) }: CallOptions): Send {
    return (request, kind) => orError(this.cluster.call(request, kind, { signal, timeoutMs }));
  }

  /** The key's holder and revision. A write with an unknown outcome may have changed the revision of this process's own lease. */
  async read(send: Send) {
    const found = await send(this.#get(), "Get");
    if (found instanceof errors.KvorumError) return found;
    const [current] = found.values;
    return { holder: current?.value, isOwn: current?.value.equals(this.#holder) ?? false, revision: current?.dot.counter ?? 0n };
  }

  /** Whether a majority of the members does not know the bucket or the token. */
  async isRefusedByMajority(): Promise<boolean> {
    const { cluster } = this;
    const answers = await Promise.all(cluster.topology.nodes.keys().map((node) => orError(cluster.askNode(node, this.#get(), "Get"))));
    return cluster.isMajority(answers.filter(needsMajority).length);
  }

  #get(): Request {
    return { kind: "Get", body: { ...this.#address, options: toOptions(), aboutOnly: false } };
  }

  async write(revision: bigint, send: Send): Promise<errors.KvorumError | undefined> {
    const ageMs = stopwatch();
    const value = { value: this.#holder, ttlMs: BigInt(this.ttlMs), expiresAtMs: null, about: NO_METADATA };
    const body = { ...this.#address, ...value, replaces: { kind: "Revision", revision } as const, options: toOptions() };
    const sent = send({ kind: "Put", body }, "Put");
    this.writing = sent;
    const done = await sent;
    if (done instanceof errors.KvorumError) return done;
    this.revision = done.dot.counter;
    this.hasVersioning = done.versioning === "Enabled";
    this.#ageMs = ageMs;
    return undefined;
  }

  /** Deletes the key if it is still this process's. Returns whether it was. */
  async release(send: Send): Promise<boolean | errors.KvorumError> {
    for (;;) {
      const found = await this.read(send);
      if (found instanceof errors.KvorumError) return found;
      if (!found.isOwn) return false;
      const body = { ...this.#address, replaces: { kind: "Revision", revision: found.revision } as const, options: toOptions() };
      const done = await send({ kind: "Delete", body }, "Put");
      // Otherwise an interrupted renewal has arrived meanwhile, or the key has expired.
      if (!(done instanceof errors.ConditionFailedError)) return done instanceof errors.KvorumError ? done : true;
    }
  }
}

/** A lease that this process has acquired. It is renewed in the background until it is released or lost. */
export class Lease implements AsyncDisposable {
  /** The fencing token: a number that is higher for each new holder. Let the guarded resource refuse lower ones. */
  readonly token: bigint;

  readonly #claim: Claim;
  readonly #end = new AbortController();
  readonly #onClose = () => this.#lose("the client was closed");
  #timer: NodeJS.Timeout | undefined;
  #isOver = false;
  #isRenewing = false;
  #renewalError: errors.KvorumError | undefined;

  /** @internal */
  static async acquire(cluster: Cluster, bucket: string, key: Buffer, options: LeaseOptions): Promise<Lease> {
    const claim = new Claim(cluster, bucket, key, checkInteger(options.ttlMs ?? 15_000, "ttlMs", 1000, Number.MAX_SAFE_INTEGER));
    const waits = checkFlag(options.wait ?? true, "wait");
    return await cluster.task(options.signal, async (signal) => {
      await checkBucket(cluster, bucket, signal);
      try {
        await awaitTurn(claim, waits, signal);
        // The bucket may have got versioning during the wait.
        if (claim.hasVersioning) throw versioningError(bucket);
        return new Lease(claim);
      } catch (error) {
        const isFree = await abandon(claim);
        if (error instanceof errors.KvorumError) error.notApplied &&= isFree;
        throw advised(error, "Call acquireLease() again. A key that this call has left behind expires.");
      }
    });
  }

  private constructor(claim: Claim) {
    this.#claim = claim;
    this.token = claim.revision;
    // No timer runs while the event loop is blocked, so a signal that the caller has saved must read the clock too.
    Object.defineProperties(this.#end.signal, {
      aborted: { get: () => !this.isHeld },
      reason: { get: (): unknown => Reflect.get(AbortSignal.prototype, "reason", this.signal) },
      throwIfAborted: { value: () => AbortSignal.prototype.throwIfAborted.call(this.signal) },
    });
    claim.cluster.closed.addEventListener("abort", this.#onClose);
    if (claim.cluster.isClosed) this.#onClose();
    else this.#tick();
  }

  /** Aborted with a `LeaseLostError` when the lease is lost, and with an `AbortError` of the platform when it is released. */
  get signal(): AbortSignal {
    this.#checkTime();
    return this.#end.signal;
  }

  /** Whether the lease is still held. This reads the clock, so it is right even after the event loop was blocked. */
  get isHeld(): boolean {
    this.#checkTime();
    return !this.#isOver;
  }

  /**
   * Stops renewing, and deletes the key if it is still this lease's. If that fails, the key expires.
   *
   * An aborted signal only shortens the time limit to a second per request, because aborted work must free its lease too.
   *
   * @returns False if the key was no longer this lease's: it has expired, another client has changed it, or it was already released.
   */
  async release(options: CallOptions = {}): Promise<boolean> {
    checkOptions(options, optionNames(CALL));
    this.#stop(undefined);
    const claim = this.#claim;
    let released = await claim.release(claim.sender(options));
    if (released instanceof errors.AbortError) {
      const { notApplied } = released;
      released = await claim.release(claim.sender({ timeoutMs: Math.min(options.timeoutMs ?? CLEANUP_MS, CLEANUP_MS) }));
      if (released instanceof errors.KvorumError) released.notApplied &&= notApplied;
    }
    if (released instanceof errors.KvorumError) throw advised(released, "Call release() again, or let the key expire.");
    return released;
  }

  /** Releases the lease. A failure is ignored, because the key expires and the guarded work is done. */
  async [Symbol.asyncDispose](): Promise<void> {
    await orError(this.release());
  }

  #stop(reason: Error | undefined): void {
    this.#isOver = true;
    clearTimeout(this.#timer);
    this.#claim.cluster.closed.removeEventListener("abort", this.#onClose);
    this.#end.abort(reason);
  }

  #lose(why: string): void {
    this.#stop(new errors.LeaseLostError(`The lease is lost: ${why}.`, this.#renewalError && { cause: this.#renewalError }));
  }

  #checkTime(): void {
    if (!this.#isOver && this.#claim.msUntil(LOST_AT) <= 0) this.#lose("it could not be renewed in time");
  }

  #tick(): void {
    if (!this.isHeld) return;
    if (!this.#isRenewing && this.#claim.msUntil(RENEW_AT) <= 0) void orError(this.#renew());
    const leftMs = this.#claim.msUntil(this.#isRenewing ? LOST_AT : RENEW_AT);
    this.#timer = setTimeout(() => this.#tick(), Math.max(Math.min(leftMs, POLL_MS), 1));
  }

  async #renew(): Promise<void> {
    const claim = this.#claim;
    const send = claim.sender({ signal: this.#end.signal });
    let { revision } = claim;
    this.#isRenewing = true;
    for (let error; (error = await claim.write(revision, send));) {
      this.#renewalError = error;
      const found = await claim.read(send);
      if (!(found instanceof errors.KvorumError)) {
        if (!found.isOwn) return this.#lose("its key has expired, or was changed by another client");
        revision = found.revision;
      }
      await sleep(Math.min(POLL_MS, claim.ttlMs / 20), this.#end.signal);
    }
    this.#renewalError = undefined;
    this.#isRenewing = false;
  }
}

function versioningError(bucket: string): errors.ArgumentError {
  return new errors.ArgumentError(`The bucket ${bucket} has versioning, so a lease would soon reach the limit of versions. Use another.`);
}

async function checkBucket(cluster: Cluster, bucket: string, signal: AbortSignal): Promise<void> {
  const suits = (settings: Settings | undefined) => settings?.rule === "Consensus" && settings.state?.versioning !== "Enabled";
  if (!suits(cluster.topology.buckets.get(bucket))) await unlessAborted(cluster.membership.refresh(), signal);
  const settings = cluster.topology.buckets.get(bucket);
  if (settings === undefined || suits(settings)) return;
  if (settings.rule === "Consensus") throw versioningError(bucket);
  throw new errors.ArgumentError(`A lease needs a bucket with the rule consensus, but ${bucket} has another. Create one for leases.`);
}

/** Tries to take the lease. Returns the reason if that fails. */
async function take(claim: Claim, signal: AbortSignal): Promise<errors.KvorumError | undefined> {
  for (;;) {
    const found = await claim.read(claim.sender({ signal }));
    if (found instanceof errors.KvorumError) return found;
    if (found.holder && !found.isOwn) {
      claim.mayBeTaken = false;
      return new errors.LeaseHeldError(found.holder.toString("utf8", 0, 200));
    }
    const wasInDoubt = claim.mayBeTaken;
    claim.mayBeTaken = true;
    // The signal does not cancel the write, because a release must not overtake it.
    const error = await unlessAborted(claim.write(found.revision, claim.sender({})), signal);
    if (error === undefined && claim.msUntil(LOST_AT) > 0) return undefined;
    if (error === undefined || error instanceof errors.ConditionFailedError) continue;
    claim.mayBeTaken = wasInDoubt || !error.notApplied;
    return error;
  }
}

/** Whether an error may pass. A single node that is stale or has lost its disk refuses a valid bucket or token. */
async function isOutage(claim: Claim, error: errors.KvorumError, signal: AbortSignal): Promise<boolean> {
  if (needsMajority(error)) return !(await unlessAborted(claim.isRefusedByMajority(), signal));
  return error instanceof errors.UnavailableError || error instanceof errors.ConnectionError || error instanceof errors.TimeoutError;
}

/** Waits for the lease. An outage ends the wait only if the cluster was unavailable from the start. */
async function awaitTurn(claim: Claim, waits: boolean, signal: AbortSignal): Promise<void> {
  let isWaiting = false;
  for (let error; (error = await take(claim, signal));) {
    const isHeld = error instanceof errors.LeaseHeldError;
    isWaiting ||= isHeld;
    const mayPass = isHeld || error instanceof errors.OutcomeUnknownError || (isWaiting && (await isOutage(claim, error, signal)));
    if (!waits || !mayPass) throw error;
    await sleep(POLL_MS * (0.5 + Math.random()), signal);
  }
}

/** Releases what an unanswered write may have taken. Returns whether the lease is certainly not this process's now. */
async function abandon(claim: Claim): Promise<boolean> {
  if (!claim.mayBeTaken) return true;
  const written = await within(CLEANUP_MS, claim.writing);
  const isSettled = written !== undefined && !(written instanceof errors.KvorumError && !written.notApplied);
  const released = await claim.release((request, kind) => claim.cluster.cleanUp(request, kind));
  return released === true || (released === false && isSettled);
}
