// Stores a value of any size, as in section 19 of the specification.
//
// A large value is sent in parts, and each part in pieces. It becomes visible once all parts are durable. A part that fails is sent again
// to a new place.

import { toOptions } from "../arguments.ts";
import { hash16 } from "../blake3.ts";
import { CLEANUP_MS, type Cluster } from "../cluster/cluster.ts";
import { type Call, extended, Operation } from "../cluster/operation.ts";
import type { Body, ResponseKind } from "../cluster/requests.ts";
import {
  AbortError,
  ConditionFailedError,
  ConnectionError,
  KvorumError,
  OutcomeUnknownError,
  ProtocolError,
  TimeoutError,
} from "../errors.ts";
import { errorOf, failureOf, inDoubt, tooLarge, unwrapped } from "../failures.ts";
import { orError, sleep, unlessAborted, within } from "../waiting.ts";
import type { Part, PartPlace, Put, PutDone, Request } from "../wire/messages.ts";
import { uploadId } from "../wire/operation-id.ts";
import { INLINE_BYTES, PART_BYTES, partHash, pieceBytes, PIECES_IN_FLIGHT } from "./pieces.ts";
import type { Source } from "./source.ts";

const PARTS = 16_384;

/** Attempts to send one part, and to finish. Each request has its own retries, so these are needed only if a holder goes down. */
const ATTEMPTS = 4;

/** A new place cannot fix these errors. */
const FATAL = ["NoSuchBucket", "NoSuchUpload", "NotAllowed", "Unauthenticated", "Forbidden"];

/** The pause grows fourfold, to outlast the reconnection of a restarted node. */
const pauseMs = (attempt: number) => 200 * 4 ** (attempt - 1);

/** The largest value that a put stores in the key's record. */
export function inlineBytes(cluster: Cluster, bucket: string): number {
  return Math.min(cluster.topology.buckets.get(bucket)?.inlineBytes ?? INLINE_BYTES, INLINE_BYTES);
}

/** Runs a put whose value comes from the source. `needsUpload` says that a node has already refused it as an ordinary put. */
export function store(cluster: Cluster, put: Put, source: Source, call: Call, needsUpload = false): Promise<PutDone> {
  return cluster.task(call.signal, async (signal) => {
    let { operation } = put.options;
    let isRefused = needsUpload;
    let upload: Upload | undefined;
    try {
      const value = isRefused ? undefined : await source.small(inlineBytes(cluster, put.bucket), signal);
      if (value) {
        const options = { ...put.options };
        const done = await orError(cluster.call({ kind: "Put", body: { ...put, value, options } }, "Put", call));
        if (!(done instanceof KvorumError)) return done;
        operation = options.operation;
        isRefused = failureOf(done)?.kind === "NeedsUpload";
        if (!isRefused) throw done;
      }
      const options = { ...put.options, operation: isRefused ? uploadId(operation) : operation };
      upload = new Upload(cluster, { ...put, options }, source, signal, call.timeoutMs ?? cluster.timeoutMs);
      const done = await upload.run();
      if (call.session) await addToSession(cluster, put, call);
      return done;
    } catch (error) {
      if (!(error instanceof KvorumError)) throw error;
      // A retry begins with the ordinary put again, so the caller needs that put's id.
      const operationId = upload && !isRefused ? upload.operationId : operation;
      const isSettled = error instanceof ConditionFailedError;
      throw put.options.retry && !isSettled ? inDoubt(error, operationId) : Object.assign(error, { operationId });
    }
  });
}

/** An upload cannot be part of a session, so a read adds the new version to it. */
async function addToSession(cluster: Cluster, { bucket, key, options }: Put, call: Call): Promise<void> {
  const read = await orError(cluster.call({ kind: "Get", body: { bucket, key, options: toOptions(), aboutOnly: true } }, "Get", call));
  if (read instanceof KvorumError) throw inDoubt(read, options.operation);
}

class Upload {
  /** A finish may give it a later time. */
  operationId: Buffer;

  readonly #cluster: Cluster;
  readonly #put: Put;
  readonly #source: Source;
  readonly #signal: AbortSignal;
  /** The memory of the pieces in flight. A request copies its piece when it is sent, so the memory is free once it has ended. */
  readonly #rooms: Buffer[] = [];
  #timeoutMs: number;
  #id = 0n;
  /** The node that has placed the current part, and so is known to reach its holders. */
  #gateway: string | undefined;
  #hasSentFinish = false;

  constructor(cluster: Cluster, put: Put, source: Source, signal: AbortSignal, timeoutMs: number) {
    this.operationId = put.options.operation;
    this.#cluster = cluster;
    this.#put = put;
    this.#source = source;
    this.#signal = signal;
    this.#timeoutMs = timeoutMs;
  }

  async run(): Promise<PutDone> {
    await this.#begin();
    try {
      const done = await this.#finish(await this.#sendParts());
      // An earlier call has stored the value, with an upload of its own.
      if (done.dot.actor !== this.#id) await this.#abort();
      return done;
    } catch (error) {
      if (!(error instanceof KvorumError) || error.notApplied) await this.#abort();
      throw error;
    }
  }

  /** Only the answer names the upload. So after an interruption this waits a moment for the answer, to abort that upload. */
  async #begin(): Promise<void> {
    if (this.#signal.aborted) throw new AbortError(this.#signal);
    const { bucket, key, options } = this.#put;
    // Beginning writes the key's record, so the put's quorum applies.
    const body = { bucket, key, options: { ...toOptions(), w: options.w, strict: options.strict }, ttlMs: null };
    const stop = new AbortController();
    const begun = this.#ask({ kind: "BeginUpload", body }, "Put", stop.signal).then(({ dot }) => (this.#id = dot.actor));
    try {
      await unlessAborted(begun, this.#signal);
    } catch (error) {
      const late = await within(CLEANUP_MS, orError(begun));
      stop.abort();
      if (typeof late === "bigint") await this.#abort();
      throw error;
    }
  }

  /** The fields that most requests of an upload share. */
  #fields() {
    return { bucket: this.#put.bucket, key: this.#put.key, upload: this.#id, options: toOptions() };
  }

  /** Sends a request that precedes the finish. An unfinished upload is invisible, so a failure has certainly applied nothing. */
  async #ask<Kind extends ResponseKind>(request: Request, kind: Kind, signal = this.#signal): Promise<Body<Kind>> {
    const operation = new Operation(this.#cluster, request, kind, { signal, timeoutMs: this.#timeoutMs });
    if (request.kind === "PutPiece" || request.kind === "SealPart") operation.node = this.#gateway;
    operation.isCleanup = request.kind === "BeginUpload";
    const answer = await orError(operation.run());
    if (answer instanceof OutcomeUnknownError) throw new TimeoutError("The upload timed out, and nothing was stored.", { cause: answer });
    if (answer instanceof KvorumError) throw answer;
    if (request.kind === "PlacePart") this.#gateway = operation.node;
    return answer;
  }

  /** If this fails, the cluster aborts the upload after 30 days. */
  async #abort(): Promise<void> {
    // A finish that is still on its way would publish a value whose bytes are gone.
    if (!this.#hasSentFinish) await this.#cluster.cleanUp({ kind: "DiscardParts", body: this.#fields() }, "Done");
    await this.#cluster.cleanUp({ kind: "AbortUpload", body: this.#fields() }, "Put");
  }

  async #sendParts(): Promise<Part[]> {
    const parts: Part[] = [];
    while (await this.#source.beginPart(parts.length * PART_BYTES, this.#signal)) {
      if (parts.length === PARTS) throw tooLarge("Parts", PARTS + 1, PARTS);
      parts.push(await this.#sendPart(parts.length));
    }
    return parts;
  }

  async #sendPart(number: number): Promise<Part> {
    for (let attempt = 1; ; attempt++) {
      const { place } = await this.#ask({ kind: "PlacePart", body: { ...this.#fields(), number } }, "Placed");
      const part = await orError(this.#sendTo(place));
      if (!(part instanceof KvorumError)) return part;
      const kind = failureOf(part)?.kind;
      const isSilence = part instanceof TimeoutError || part instanceof ConnectionError || part instanceof ProtocolError;
      const mayHelp = kind === undefined ? isSilence : !FATAL.includes(kind);
      if (attempt === ATTEMPTS || !mayHelp || !this.#source.has(number * PART_BYTES)) throw part;
      if (kind === "Unavailable") await sleep(pauseMs(attempt), this.#signal);
      // The holders may only have been slow.
      this.#timeoutMs = extended(this.#timeoutMs);
    }
  }

  /** Sends the pieces of a part, a few at a time, and seals it. */
  async #sendTo(place: PartPlace): Promise<Part> {
    const size = pieceBytes(place.coding);
    const stop = new AbortController();
    const signal = AbortSignal.any([this.#signal, stop.signal]);
    const pieces: Promise<Uint8Array>[] = [];
    let length = 0;
    try {
      // A short piece is the last.
      while (length === pieces.length * size && length < PART_BYTES) {
        await pieces[pieces.length - PIECES_IN_FLIGHT];
        const room = this.#room(pieces.length % PIECES_IN_FLIGHT, Math.min(size, PART_BYTES - length));
        const bytes = await this.#source.read(place.number * PART_BYTES + length, room, this.#signal);
        if (bytes.length === 0) break;
        length += bytes.length;
        const sent = this.#sendPiece(place, pieces.length, bytes, signal);
        // The piece may fail before it is awaited.
        sent.catch(() => {});
        pieces.push(sent);
      }
      const hash = partHash(await Promise.all(pieces));
      const { part } = await this.#ask({ kind: "SealPart", body: { ...this.#fields(), place, length } }, "Sealed");
      if (part.length !== length || !part.hash.equals(hash)) throw errorOf({ kind: "Damaged" });
      return part;
    } finally {
      stop.abort();
    }
  }

  #room(index: number, length: number): Buffer {
    const known = this.#rooms[index];
    return known && known.length >= length ? known.subarray(0, length) : (this.#rooms[index] = Buffer.allocUnsafeSlow(length));
  }

  async #sendPiece(place: PartPlace, piece: number, bytes: Buffer, signal: AbortSignal): Promise<Uint8Array> {
    const expected = hash16(bytes);
    const { hash } = await this.#ask({ kind: "PutPiece", body: { ...this.#fields(), place, piece, bytes } }, "Piece", signal);
    if (!hash.equals(expected)) throw errorOf({ kind: "Damaged" });
    return expected;
  }

  /** Makes the value visible. Parts that were lost meanwhile are sent again. */
  async #finish(parts: Part[]): Promise<PutDone> {
    const { replaces, expiresAtMs, ttlMs, about } = this.#put;
    let { retry } = this.#put.options;
    this.#hasSentFinish = true;
    for (let attempt = 1; ; attempt++) {
      const options = { ...this.#put.options, operation: this.operationId, retry };
      const body = { ...this.#fields(), parts, replaces, options, expiresAtMs, ttlMs, about };
      const call = { signal: this.#signal, timeoutMs: this.#timeoutMs };
      const done = await orError(this.#cluster.call({ kind: "FinishUpload", body }, "Put", call));
      this.operationId = options.operation;
      if (!(done instanceof KvorumError)) return done;
      const answer = failureOf(done);
      const failure = answer && unwrapped(answer);
      const missing = failure?.kind === "PartsMissing" ? failure.numbers : [];
      // After a lost answer, the call hides later refusals because the value may be stored. An explicit retry reveals them.
      const maySucceed = missing.length > 0 || (attempt === 1 && !done.notApplied);
      retry ||= !done.notApplied;
      if (attempt === ATTEMPTS || !maySucceed || this.#signal.aborted) throw done;
      // The error of a repair is not thrown, because it would claim that nothing was applied.
      if ((await orError(this.#repair(parts, missing, attempt))) !== true) throw done;
    }
  }

  /** Sends the missing parts again. Returns whether another finish may succeed. */
  async #repair(parts: Part[], missing: number[], attempt: number): Promise<boolean> {
    await sleep(pauseMs(attempt), this.#signal);
    this.#timeoutMs = extended(this.#timeoutMs);
    // The parts of a slow holder count as missing too, so a longer deadline may find those that cannot be sent again.
    if (!missing.every((number) => number < parts.length && this.#source.has(number * PART_BYTES))) return attempt === 1;
    for (const number of missing) parts[number] = await this.#sendPart(number);
    return true;
  }
}
