// One timer for all operations of a client. Most operations end long before their time, and a timer for each would cost more than a scan.

// All files import their timers and clock. The global ones may be a test's fakes, which never fire.
import { performance } from "node:perf_hooks";
import { clearTimeout, setImmediate, setTimeout } from "node:timers";

/** Wake-ups are rounded up to this, so that many sleepers share a scan. */
const RESOLUTION_MS = 2;

export interface Sleeper {
  /** By `performance.now()`. */
  wakeAt: number;
  /** The sleeper's position among the others, or -1. Only {@link Alarms} sets it. */
  slot: number;
  wake(now: number): void;
}

export class Alarms<T extends Sleeper> {
  readonly #sleepers: T[] = [];
  #timer: NodeJS.Timeout | undefined;
  #ringsAt = Infinity;

  /** A copy of the list of sleepers. */
  get all(): T[] {
    return [...this.#sleepers];
  }

  set(sleeper: T, wakeAt: number): void {
    sleeper.wakeAt = wakeAt;
    if (sleeper.slot < 0) sleeper.slot = this.#sleepers.push(sleeper) - 1;
    this.#ringBy(wakeAt);
  }

  remove(sleeper: T): void {
    const last = sleeper.slot < 0 ? undefined : this.#sleepers.pop();
    if (last !== undefined && last !== sleeper) {
      this.#sleepers[sleeper.slot] = last;
      last.slot = sleeper.slot;
    }
    sleeper.slot = -1;
  }

  close(): void {
    clearTimeout(this.#timer);
  }

  #ringBy(time: number): void {
    if (time + RESOLUTION_MS >= this.#ringsAt) return;
    clearTimeout(this.#timer);
    this.#ringsAt = time + RESOLUTION_MS;
    // Timers run before I/O. If the program has blocked the event loop, the answers that arrived meanwhile must be read first.
    this.#timer = setTimeout(() => setImmediate(() => this.#ring()), Math.max(this.#ringsAt - performance.now(), 1));
  }

  #ring(): void {
    clearTimeout(this.#timer);
    this.#ringsAt = Infinity;
    const now = performance.now();
    for (const sleeper of this.#sleepers.filter(({ wakeAt }) => wakeAt <= now)) {
      if (sleeper.slot >= 0) sleeper.wake(now);
    }
    this.#ringBy(this.#sleepers.reduce((first, { wakeAt }) => Math.min(first, wakeAt), Infinity));
  }
}
