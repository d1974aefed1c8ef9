// Limits the large answers that one client has asked for at a time. On a slow link more of them are no faster, and delay all others.

import { performance } from "node:perf_hooks";
import { KvorumError, TimeoutError } from "../errors.ts";
import { orError, unlessAborted } from "../waiting.ts";

/** An answer that takes longer than this has waited behind others, or has the link to itself and still fills it. */
const SLOW_MS = 2000;

/** With two requests, the link stays busy during the round trip of one. */
const FEWEST = 2;

export class Throttle {
  readonly #most: number;
  /** Starts the requests that wait, the oldest first. */
  readonly #waiting = new Set<() => void>();
  #limit: number;
  #running = 0;

  constructor(most: number) {
    this.#most = this.#limit = most;
  }

  /** Runs a request once there is room. A slow answer or a timeout halves the limit, and a quick answer raises it by one. */
  async run<T>(signal: AbortSignal, request: () => Promise<T>): Promise<T> {
    const { promise: turn, resolve: start } = Promise.withResolvers<void>();
    this.#waiting.add(start);
    this.#useRoom();
    try {
      await unlessAborted(turn, signal);
      const begunAt = performance.now();
      const answer = await orError(request());
      if (answer instanceof TimeoutError) this.#adjust(true);
      if (answer instanceof KvorumError) throw answer;
      this.#adjust(performance.now() - begunAt > SLOW_MS);
      return answer;
    } finally {
      if (!this.#waiting.delete(start)) this.#running--;
      this.#useRoom();
    }
  }

  #adjust(isSlow: boolean): void {
    this.#limit = isSlow ? Math.max(Math.floor(this.#limit / 2), FEWEST) : Math.min(this.#limit + 1, this.#most);
  }

  #useRoom(): void {
    for (const start of this.#waiting) {
      if (this.#running >= this.#limit) return;
      this.#waiting.delete(start);
      this.#running++;
      start();
    }
  }
}
