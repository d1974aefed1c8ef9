// Decides when an operation is also sent to a second node. It reads no clock.
//
// In an overloaded cluster all answers are slow, and hedging everything would double the load. So the delay grows with the slowest recent
// answers, and a budget allows a few hedges in a hundred operations.
//
// A piece of a large value may be slow because of the client's own link, which a hedge would share. So its delay has no upper limit.

import { SILENCE_MS } from "../transport/connection.ts";

const LONGEST_DELAY_MS = 1000;

/** The time that is assumed for bulk data until an answer tells it. The first delay then suffices for a piece at 2 Mbit/s. */
const FIRST_BULK_MS = 6000;

/** A hedge costs as much as this many answers earn. */
const COST = 20;

/** One hedge is enough to detect a silent node and release all requests that wait for it. */
const BUDGET = 10 * COST;

export class Hedging {
  #slowestMs = 0;
  #slowestBulkMs = FIRST_BULK_MS;
  #budget = BUDGET;
  #nextFreeAt = 0;

  /** How long an attempt may take before another node is asked as well. */
  delayMs(isBulk: boolean): number {
    if (isBulk) return Math.max(3 * this.#slowestBulkMs, LONGEST_DELAY_MS);
    return Math.min(Math.max(3 * this.#slowestMs, SILENCE_MS), LONGEST_DELAY_MS);
  }

  noteAnswer(tookMs: number, isBulk: boolean): void {
    if (isBulk) this.#slowestBulkMs = Math.max(tookMs, this.#slowestBulkMs * (3 / 4));
    this.#slowestMs = Math.max(tookMs, this.#slowestMs * (63 / 64));
    this.#budget = Math.min(this.#budget + 1, BUDGET);
  }

  /** Takes one hedge from the budget. One a second is free, because no answer earns any while all operations wait for a silent node. */
  spend(now: number): boolean {
    if (this.#budget >= COST) this.#budget -= COST;
    else if (now >= this.#nextFreeAt) this.#nextFreeAt = now + LONGEST_DELAY_MS;
    else return false;
    return true;
  }
}
