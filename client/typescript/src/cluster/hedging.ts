// Decides when an operation is also sent to a second node. It reads no clock.
//
// In an overloaded cluster all answers are slow, and hedging everything would double the load. So the delay grows with the slowest recent
// answers, and a budget allows a few hedges in a hundred operations.

import { SILENCE_MS } from "../transport/connection.ts";

const LONGEST_DELAY_MS = 1000;

/** A hedge costs as much as this many answers earn. */
const COST = 20;

/** One hedge is enough to detect a silent node and release all requests that wait for it. */
const BUDGET = 10 * COST;

export class Hedging {
  #slowestMs = 0;
  #budget = BUDGET;
  #nextFreeAt = 0;

  /** How long an attempt may take before another node is asked as well. */
  get delayMs(): number {
    return Math.min(Math.max(3 * this.#slowestMs, SILENCE_MS), LONGEST_DELAY_MS);
  }

  noteAnswer(tookMs: number): void {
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
