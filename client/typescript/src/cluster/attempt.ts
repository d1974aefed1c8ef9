// One request of an operation, to one node, and the time that a slow link may take for it.

import { ConnectionError, type KvorumError } from "../errors.ts";
import { type Connection, type Exchange, PROGRESS_MS, SILENCE_MS, SLOW_LINK_RATE } from "../transport/connection.ts";
import type { Request, Response } from "../wire/messages.ts";

/** Fewer bytes ahead of a request do not explain its delay, even on a slow link. */
const BACKLOG_BYTES = 32 * 1024;

/** What may delay the answer of an attempt besides its own connection. */
export interface Traffic {
  /** A large answer is arriving on some connection. */
  isLinkBusy: boolean;
  /** Any bytes that arrive on the attempt's connection count as progress, and not only those of large answers. */
  isPatient: boolean;
  /** How long the connection may get nothing, because others take the whole link. */
  stallMs: number;
}

/** The operation that an attempt belongs to. */
export interface Owner {
  requestFor(attempt: Attempt, hasWaited: boolean): Request;
  onAnswer(attempt: Attempt, answer: Response | KvorumError): void;
  onSilence(attempt: Attempt, error: ConnectionError): void;
}

export class Attempt implements Exchange {
  requestId = 0;
  endByte = 0;
  isRetry = false;
  readonly connection: Connection;
  readonly begunAt: number;
  /** When the node must answer. */
  dueAt: number;
  readonly #operation: Owner;
  #wasBacklogged = false;
  /** Until then the request may still be on its way. */
  #arrivesBy = 0;

  constructor(operation: Owner, connection: Connection, begunAt: number, dueAt: number) {
    this.#operation = operation;
    this.connection = connection;
    this.begunAt = begunAt;
    this.dueAt = dueAt;
  }

  get wasSent(): boolean {
    return this.requestId !== 0;
  }

  send(isPiece: boolean): void {
    const { connection } = this;
    connection.send(this);
    const onSlowLinkMs = this.#unconfirmedBytes / SLOW_LINK_RATE;
    // A tunnel may buffer whole pieces, and so hide their progress. Other requests have too little time to wait that long.
    this.#arrivesBy = this.begunAt + (isPiece ? onSlowLinkMs : Math.min(onSlowLinkMs, PROGRESS_MS));
  }

  /** Extends the attempt, up to `endsAt`, while the bytes ahead of its answer move. Returns whether a hedge would be too early. */
  allowForLink(now: number, endsAt: number, traffic: Traffic): boolean {
    if (this.wasSent && this.connection.isOvertaken(this.begunAt)) return false;
    const movesUntil = Math.max(this.#sendsUntil(), this.#isReceiving(now, traffic) ? now + SILENCE_MS : 0);
    this.#arrivesBy = Math.max(this.#arrivesBy, movesUntil);
    this.dueAt = Math.max(this.dueAt, Math.min(movesUntil, endsAt));
    return now < this.#arrivesBy;
  }

  /** Whether the whole connection hangs, and not only this request. */
  isSilent(now: number): boolean {
    const { heardAt, roundTripMs } = this.connection;
    return now - this.begunAt >= SILENCE_MS + roundTripMs && now >= this.#arrivesBy && heardAt <= this.begunAt;
  }

  request(hasWaited: boolean): Request {
    return this.#operation.requestFor(this, hasWaited);
  }

  onAnswer(answer: Response | KvorumError): void {
    this.#operation.onAnswer(this, answer);
  }

  onLost(): void {
    this.#operation.onSilence(this, new ConnectionError("The connection ended before the answer."));
  }

  /** The bytes up to the end of the request that may still be on their way. A request that waits in the client has none. */
  get #unconfirmedBytes(): number {
    return Math.max(this.endByte - this.connection.confirmedBytes, 0);
  }

  /** Until when the frames up to the request's own count as moving. The kernel takes megabytes of later ones even if the node is dead. */
  #sendsUntil(): number {
    const { sender, confirmedAt } = this.connection;
    const isBacklogged = sender.takenBytes < this.endByte;
    const takenAt = isBacklogged || this.#wasBacklogged ? sender.progressAt : -Infinity;
    this.#wasBacklogged = isBacklogged;
    // Only the answers to earlier requests show the progress of what the kernel has buffered.
    const isDraining = this.#unconfirmedBytes >= BACKLOG_BYTES && confirmedAt > this.begunAt;
    return Math.max(takenAt, isDraining ? confirmedAt : -Infinity) + PROGRESS_MS;
  }

  #isReceiving(now: number, { isLinkBusy, isPatient, stallMs }: Traffic): boolean {
    const { heardAt } = this.connection;
    return now - Math.max(heardAt, this.begunAt) < stallMs && (isLinkBusy || (isPatient && heardAt > this.begunAt));
  }
}
