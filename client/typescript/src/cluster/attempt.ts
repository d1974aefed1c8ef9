// One request of an operation, to one node, and the time that a slow link may take for it.

import { ConnectionError, type KvorumError } from "../errors.ts";
import { type Connection, type Exchange, PROGRESS_MS, SILENCE_MS } from "../transport/connection.ts";
import type { Request, Response } from "../wire/messages.ts";

/** The slowest link that is allowed for, in bytes per millisecond: 2 Mbit/s. */
const SLOW_LINK_RATE = 250;

/** The operation that an attempt belongs to. */
export interface Owner {
  requestFor(attempt: Attempt, hasWaited: boolean): Request;
  onAnswer(attempt: Attempt, answer: Response | KvorumError): void;
  onSilence(attempt: Attempt, error: ConnectionError): void;
}

export class Attempt implements Exchange {
  requestId = 0;
  isRetry = false;
  readonly connection: Connection;
  readonly begunAt: number;
  /** When the node must answer. */
  dueAt: number;
  readonly #operation: Owner;
  /** The end of the request's frame among the connection's bytes. */
  #endByte = 0;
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
    this.#endByte = connection.sentBytes;
    const onSlowLinkMs = connection.unconfirmedBytes / SLOW_LINK_RATE;
    // A tunnel may buffer whole pieces, and so hide their progress. Other requests have too little time to wait that long.
    this.#arrivesBy = this.begunAt + (isPiece ? onSlowLinkMs : Math.min(onSlowLinkMs, PROGRESS_MS));
  }

  /** Extends the attempt, up to `endsAt`, while the bytes ahead of its answer move. Returns whether a hedge would be too early. */
  allowForLink(now: number, endsAt: number): boolean {
    if (this.wasSent && this.connection.isOvertaken(this.begunAt)) return false;
    const { takenBytes, progressAt } = this.connection.sender;
    // Only the frames up to its own count. The kernel takes megabytes of later ones even if the node is dead.
    const isBacklogged = takenBytes < this.#endByte;
    let movesUntil = this.connection.isReceiving(now) ? now + SILENCE_MS : 0;
    if (isBacklogged || this.#wasBacklogged) movesUntil = Math.max(movesUntil, progressAt + PROGRESS_MS);
    this.#wasBacklogged = isBacklogged;
    this.#arrivesBy = Math.max(this.#arrivesBy, movesUntil);
    this.dueAt = Math.max(this.dueAt, Math.min(movesUntil, endsAt));
    return now < this.#arrivesBy;
  }

  /** Whether the whole connection hangs, and not only this request. */
  isSilent(now: number): boolean {
    return now - this.begunAt >= SILENCE_MS && now >= this.#arrivesBy && this.connection.heardAt <= this.begunAt;
  }

  request(hasWaited: boolean): Request {
    return this.#operation.requestFor(this, hasWaited);
  }

  onAnswer(answer: Response | KvorumError): void {
    this.connection.confirm(this.#endByte, this.begunAt);
    this.#operation.onAnswer(this, answer);
  }

  onLost(): void {
    this.#operation.onSilence(this, new ConnectionError("The connection ended before the answer."));
  }
}
