// One operation with all its attempts.
//
// The caller's time limit covers connecting, waiting, backoff and retries. Each attempt gets half of the remaining time, so that another
// node can be tried if one hangs. An unusually slow attempt is hedged: it is also sent to another node, and the first success wins.
// Both wait while large frames are making progress ahead of the answer: the link is then the cause, and another node would share it.
//
// This is a state machine and not an async loop, so that a request that succeeds at once needs no timer and only one promise.

import { performance } from "node:perf_hooks";
import { ruleOf } from "../bucket-settings.ts";
import { AbortError, ClosedError, ConnectionError, KvorumError, TimeoutError } from "../errors.ts";
import { errorOf, inDoubt, nameBucket, unwrapped } from "../failures.ts";
import { copyOf } from "../memory.ts";
import type { Session } from "../session.ts";
import { type Connection, PROGRESS_MS, SILENCE_MS } from "../transport/connection.ts";
import { featuresOf } from "../transport/features.ts";
import { orError } from "../waiting.ts";
import type { Failure, Options, Request, Response } from "../wire/messages.ts";
import { retimed } from "../wire/operation-id.ts";
import type { Sleeper } from "./alarms.ts";
import { Attempt } from "./attempt.ts";
import type { Cluster } from "./cluster.ts";
import type { Purpose } from "./pool.ts";
import { type Body, bodyOf, isBulk, isTransferStep, isWrite, type ResponseKind, targetOf, unexpected } from "./requests.ts";
import { type Advice, backoffMs, batchFailure, lacksHolders, Retries, settlesRetry } from "./retries.ts";

/** The longest deadline that a node accepts. */
export const LONGEST_MS = 60_000;

/** The client waits this much longer than the deadline that it sends, because the node's answer says more than a timeout. */
const GRACE_MS = 200;

/** An attempt gets all of the remaining time if that is less than this. */
const WHOLE_BELOW_MS = 500;

/** The time for transmitting bulk data, on top of the deadline: enough for three pieces at a time at 2 Mbit/s. */
const TRANSMISSION_MS = 60_000;

/** The delay before bulk data is hedged. The pieces of a transfer compete for the link, so one connection may get nothing for a while. */
const BULK_HEDGE_MS = 5000;

/** A connection that was idle this long is probed before it carries bulk data. */
const IDLE_MS = 1000;

/** Every node answers this at once, and briefly, even if only with an error. */
const PROBE: Request = { kind: "LocalList", list: "Buckets" };

/** How long a step of a large transfer is repeated while nodes are overloaded. */
const THROTTLED_MS = 600_000;

/** The time limit alone is no bound: a node that refuses within microseconds would get thousands of attempts. */
const ROUNDS = 16;

export interface Call {
  signal?: AbortSignal | undefined;
  timeoutMs?: number | undefined;
  session?: Session | undefined;
  /** The time limit starts again while bytes arrive, because repeating the call would only send them again. */
  isPatient?: boolean | undefined;
}

/** The longer time limit that a transfer uses after nodes were too slow. */
export function extended(timeoutMs: number): number {
  return Math.min(4 * timeoutMs, LONGEST_MS);
}

export class Operation<Kind extends ResponseKind> implements Sleeper {
  wakeAt = Infinity;
  slot = -1;
  /** The node to try first. After a success, the node that answered. */
  node: string | undefined;
  /** Whether the operation is needed to free what a cancelled call has left behind, and so may run while the client closes. */
  isCleanup = false;
  /** After a success: whether another attempt may have been applied too. The failed items of a batch are then in doubt. */
  hadDoubt = false;

  readonly #cluster: Cluster;
  readonly #request: Request;
  readonly #kind: Kind;
  readonly #bucket: string | undefined;
  readonly #options: Options | undefined;
  readonly #signal: AbortSignal | undefined;
  readonly #session: Session | undefined;
  /** The caller says that an earlier call may have applied this operation. */
  readonly #isRepeat: boolean;
  readonly #isPatient: boolean;
  readonly #begunAt = performance.now();
  readonly #result = Promise.withResolvers<Response>();
  #timeoutMs: number;
  #endsAt: number;
  #inFlight: Attempt[] = [];
  /** When the next attempt begins, or Infinity if none is planned. */
  #nextAt = Infinity;
  /** Identifies the running search for a node, if there is one. The outcome of an attempt supersedes it. */
  #search: object | undefined;
  #start: (() => void) | undefined;
  #history: Retries | undefined;
  #failedBatch: Response | undefined;
  #rounds = 0;
  #mostRounds = ROUNDS;
  #needsRefresh = false;
  #isOver = false;

  constructor(cluster: Cluster, request: Request, kind: Kind, call: Call) {
    const target = targetOf(request);
    this.#cluster = cluster;
    this.#request = request;
    this.#kind = kind;
    this.#bucket = target?.bucket;
    this.#options = target?.options;
    this.#signal = call.signal;
    this.#session = call.session;
    this.#isRepeat = target?.options.retry ?? false;
    this.#isPatient = call.isPatient ?? false;
    this.#timeoutMs = call.timeoutMs ?? cluster.timeoutMs;
    this.#endsAt = this.#begunAt + this.#timeoutMs + (isBulk(request) ? TRANSMISSION_MS : 0);
  }

  async run(): Promise<Body<Kind>> {
    if (this.#signal?.aborted) this.handleEvent();
    else if (this.#cluster.isClosed && !this.isCleanup) this.fail(new ClosedError());
    else this.#begin();
    try {
      return bodyOf(await this.#result.promise, this.#kind);
    } catch (error) {
      // The error was made in a callback of the socket or timer, whose stack does not show the caller.
      Error.captureStackTrace(error as Error);
      throw error;
    }
  }

  /** Called by the signal when it is aborted. */
  handleEvent(): void {
    if (this.#signal) this.fail(new AbortError(this.#signal));
  }

  /** Ends the operation with this error, or else with the most informative one so far. */
  fail(reason?: KvorumError): void {
    if (this.#isOver) return;
    const isInDoubt = this.#finish();
    const error = reason ?? this.#history?.verdict(this.#cluster.topology.nameOf) ?? this.#timeout();
    this.hadDoubt = isInDoubt;
    if (!reason && this.#failedBatch) return this.#result.resolve(this.#failedBatch);
    const operation = this.#options?.operation;
    const told = isInDoubt ? inDoubt(error, operation ?? Buffer.alloc(16)) : error;
    if (this.#bucket !== undefined && !reason) {
      const settings = this.#cluster.topology.buckets.get(this.#bucket);
      nameBucket(told, this.#bucket, settings && ruleOf(settings));
    }
    told.notApplied = !isInDoubt;
    told.operationId = isWrite(this.#request) ? operation : undefined;
    this.#result.reject(told);
  }

  wake(now: number): void {
    this.#allowForLink(now);
    for (const attempt of this.#inFlight.filter(({ dueAt }) => dueAt + GRACE_MS <= now)) {
      if (!this.#inFlight.includes(attempt)) continue;
      attempt.connection.cancel(attempt);
      this.onSilence(attempt, this.#timeout());
      if (attempt.isSilent(now)) this.#cluster.abandon(attempt.connection);
    }
    if (this.#isOver) return;
    if (this.#inFlight.length === 0 && now >= this.#endsAt) this.fail();
    else if (this.#nextAt <= now) this.#tryNext(now);
    else this.#wait();
  }

  requestFor(attempt: Attempt, hasWaited: boolean): Request {
    const options = this.#options;
    if (options === undefined) return this.#request;
    const othersMayApply = this.#history?.isInDoubt === true || this.#inFlight.length > 1;
    attempt.isRetry = options.retry = this.#isRepeat || (othersMayApply && isWrite(this.#request));
    options.deadlineMs = Math.max(
      Math.floor(Math.min(attempt.dueAt - (hasWaited ? performance.now() : attempt.begunAt), this.#timeoutMs)),
      1,
    );
    return this.#session ? { kind: "InSession", session: this.#session.token, request: this.#request } : this.#request;
  }

  onAnswer(attempt: Attempt, answer: Response | KvorumError): void {
    this.#forget(attempt);
    if (answer instanceof KvorumError) return this.#onUnusable(attempt, answer);
    const response = answer.kind === "InSession" ? answer.response : answer;
    if (response.kind === "Error") return this.#onRefusal(attempt, response.error);
    if (response.kind !== this.#kind) return this.#onUnusable(attempt, unexpected(response.kind, this.#kind));
    if (answer.kind === "InSession" && this.#session) this.#session.token = copyOf(answer.session);
    const failure = batchFailure(response);
    if (failure === undefined) return this.#succeed(attempt, response);
    // The caller gets this answer if no other node does better.
    this.#failedBatch = response;
    this.#onRefusal(attempt, failure);
  }

  onSilence(attempt: Attempt, error: KvorumError): void {
    this.#forget(attempt);
    if (attempt.wasSent) return this.#retry(this.#retries.unanswered(attempt.connection.node, error));
    this.#retries.unsent(error);
    this.#retry({});
  }

  get #retries(): Retries {
    return (this.#history ??= new Retries(isWrite(this.#request)));
  }

  get #knowsBucket(): boolean {
    return this.#bucket !== undefined && this.#cluster.topology.buckets.has(this.#bucket);
  }

  #timeout(): TimeoutError {
    return new TimeoutError(`No node answered within ${this.#timeoutMs} ms.`);
  }

  /** Delays the hedge and the end of each attempt whose bytes are moving. */
  #allowForLink(now: number): void {
    const isPatient = this.#isPatient;
    const traffic = { isLinkBusy: this.#cluster.isReceiving(now), isPatient, stallMs: isBulk(this.#request) ? BULK_HEDGE_MS : PROGRESS_MS };
    for (const attempt of this.#inFlight) {
      if (!attempt.allowForLink(now, isPatient ? Infinity : this.#endsAt, traffic)) continue;
      this.#nextAt = Math.max(this.#nextAt, now + SILENCE_MS);
      if (isPatient) this.#endsAt = Math.max(this.#endsAt, now + this.#timeoutMs);
    }
  }

  #begin(): void {
    this.#signal?.addEventListener("abort", this);
    if (this.#session === undefined) return this.#tryNext(this.#begunAt);
    this.#cluster.alarms.set(this, this.#endsAt);
    this.#start = () => this.#isOver || this.#tryNext(performance.now());
    this.#session.enter(this.#start);
  }

  /** Sets the alarm for the next event, or fails if there will be none. */
  #wait(): void {
    if (this.#isOver) return;
    if (this.#inFlight.length === 0 && this.#nextAt === Infinity && !this.#search) return this.fail();
    let wakeAt = this.#inFlight.length === 0 ? Math.min(this.#nextAt, this.#endsAt) : this.#nextAt;
    for (const { dueAt } of this.#inFlight) wakeAt = Math.min(wakeAt, dueAt + GRACE_MS);
    this.#cluster.alarms.set(this, wakeAt);
  }

  get #purpose(): Purpose {
    return isBulk(this.#request) ? "bulk" : "requests";
  }

  #tryNext(now: number): void {
    const { membership } = this.#cluster;
    this.#nextAt = Infinity;
    membership.refreshIfSuspect(now);
    const owner = this.#rounds === 0 ? membership.topology.firstOwner(this.#request) : undefined;
    const connection = owner === undefined ? undefined : membership.ready(owner, this.#purpose);
    if (connection) return this.#send(connection, now);
    void this.#findNode();
    this.#wait();
  }

  async #findNode(): Promise<void> {
    const { membership } = this.#cluster;
    const search = (this.#search = {});
    if (this.#needsRefresh || (this.#bucket !== undefined && !this.#knowsBucket)) await membership.refresh();
    const order = this.#retries.rank(membership.topology.order(this.#request, membership.nextSpread()), this.node);
    const idle = order.filter((node) => !this.#inFlight.some(({ connection }) => connection.node === node));
    const found = await this.#cluster.firstReachable(idle, this.#purpose, () => this.#search === search);
    if (this.#search !== search) return;
    this.#search = undefined;
    if (!(found instanceof KvorumError) && found.isOpen) return this.#send(found, performance.now());
    if (this.#inFlight.length > 0) return this.#wait();
    this.#rounds++;
    if (found instanceof KvorumError) this.#retries.unsent(found);
    if (found instanceof KvorumError && !(found instanceof ConnectionError)) this.fail();
    else this.#retry({ refresh: true });
  }

  #send(connection: Connection, now: number): void {
    const { hedging } = this.#cluster;
    const leftMs = this.#endsAt - now;
    if (leftMs <= 0) return this.#wait();
    if (this.#inFlight.length > 0 && !hedging.spend(now)) {
      this.#nextAt = now + hedging.delayMs;
      return this.#wait();
    }
    this.#rounds++;
    const attempt = new Attempt(this, connection, now, now + (leftMs > WHOLE_BELOW_MS ? leftMs / 2 : leftMs));
    if (!connection.supports(featuresOf(this.#request))) return this.#onRefusal(attempt, { kind: "OldNode", node: connection.node });
    this.#inFlight = this.#inFlight.length === 0 ? [attempt] : [...this.#inFlight, attempt];
    const hedgeAt = now + (isBulk(this.#request) ? BULK_HEDGE_MS : hedging.delayMs);
    if (this.#rounds < this.#mostRounds && this.#mayHedge()) this.#nextAt = hedgeAt;
    this.#wait();
    // Behind megabytes, a dropped connection would look like a slow link. If this small request gets no answer, it closes the connection.
    if (isBulk(this.#request) && connection.isIdleSince(now - IDLE_MS)) void orError(connection.ask(PROBE, BULK_HEDGE_MS));
    attempt.send(this.#request.kind === "PutPiece");
  }

  /** A hedged BeginUpload would start a second upload, and a page of digests is slow even on a healthy node. */
  #mayHedge(): boolean {
    const request = this.#request;
    if (request.kind !== "BatchPut") return this.#options !== undefined && request.kind !== "BeginUpload" && request.kind !== "ListDigests";
    // The failed condition of an item would not cover the hedge.
    return (this.#cluster.topology.buckets.get(request.body.bucket)?.rule ?? "Consensus") !== "Consensus";
  }

  #forget(attempt: Attempt): void {
    if (this.#inFlight.length === 1) this.#inFlight.pop();
    else this.#inFlight = this.#inFlight.filter((other) => other !== attempt);
    this.#search = undefined;
  }

  #succeed(attempt: Attempt, response: Response): void {
    const now = attempt.connection.heardAt;
    const others = this.#inFlight;
    this.#cluster.hedging.noteAnswer(now - attempt.begunAt);
    this.node = attempt.connection.node;
    this.hadDoubt = this.#finish();
    for (const other of others) {
      if (other.isSilent(now)) this.#cluster.abandon(other.connection);
    }
    this.#result.resolve(response);
  }

  /** The same request would fail in the same way again, so it is not retried. */
  #onUnusable(attempt: Attempt, error: KvorumError): void {
    if (attempt.wasSent) this.#retries.unanswered(attempt.connection.node, error);
    else this.#retries.unsent(error);
    this.fail();
  }

  #onRefusal(attempt: Attempt, answer: Failure): void {
    if (attempt.isRetry && settlesRetry(answer)) {
      this.#finish();
      return this.#result.reject(Object.assign(errorOf(answer), { operationId: this.#options?.operation }));
    }
    const failure = unwrapped(answer);
    const advice = this.#retries.refused(attempt.connection.node, answer, this.#knowsBucket);
    // The node may have been removed from the cluster without knowing it.
    if (failure.kind === "Unavailable" || failure.kind === "Stopping") this.#cluster.membership.doubt();
    if (isTransferStep(this.#request)) this.#allowForLoad(failure);
    // Another node cannot help a part whose holders have failed. The upload places the part again.
    const isPlaced = this.#request.kind === "PutPiece" || this.#request.kind === "SealPart";
    if (advice && !(isPlaced && lacksHolders(failure))) return this.#retry(advice);
    if (answer.kind === "StaleOperation" && this.#options && !this.#isInDoubt()) {
      const now = performance.now();
      this.#options.operation = retimed(this.#options.operation, answer.timeUs, now - attempt.begunAt);
      this.#mostRounds++;
      return this.#tryNext(now);
    }
    // The refusal of a first attempt does not cover its hedge, which may still succeed.
    if (answer.kind !== "StaleOperation" && !settlesRetry(answer)) return this.fail();
    this.#nextAt = Infinity;
    this.#wait();
  }

  #allowForLoad(failure: Failure): void {
    if (failure.kind === "DeadlineExceeded") this.#timeoutMs = extended(this.#timeoutMs);
    if (failure.kind !== "Overloaded") return;
    this.#endsAt = Math.max(this.#endsAt, Math.min(performance.now() + TRANSMISSION_MS, this.#begunAt + THROTTLED_MS));
    this.#mostRounds++;
  }

  #retry({ atLeastMs = 0, refresh = false }: Advice): void {
    const at = performance.now() + atLeastMs + backoffMs(this.#rounds);
    this.#needsRefresh = refresh;
    this.#nextAt = at < this.#endsAt && this.#rounds < this.#mostRounds ? at : Infinity;
    this.#wait();
  }

  #isInDoubt(): boolean {
    const mayApply = this.#isRepeat || this.#history?.isInDoubt === true || this.#inFlight.some((attempt) => attempt.wasSent);
    return mayApply && isWrite(this.#request);
  }

  /** Stops all activity. Returns whether an attempt may have been applied. */
  #finish(): boolean {
    const isInDoubt = this.#isInDoubt();
    this.#isOver = true;
    this.#search = undefined;
    this.#cluster.alarms.remove(this);
    this.#signal?.removeEventListener("abort", this);
    for (const attempt of this.#inFlight) attempt.connection.cancel(attempt);
    if (this.#start) this.#session?.leave(this.#start);
    return isInDoubt;
  }
}
