// The requests that wait for an answer on one connection, by their request ids.
//
// This is no Map, because a Map keeps replacing its table as entries come and go. Each outdated table refers to the next, so all finished
// requests would stay alive until a full garbage collection, which doubles the cost of a request.

/** As many requests as a node works on at a time. */
const SLOTS = 1024;

/** Request ids wrap around here, so that they stay small integers. */
const ID_LIMIT = 2 ** 30;

export class InFlight<T> {
  readonly #entries: (T | undefined)[] = [];
  /** The last id of each slot. An id modulo SLOTS is its slot, and each use has a new one, so a late answer matches no later request. */
  readonly #ids: number[] = [];
  readonly #free: number[] = [];

  get size(): number {
    return this.#entries.length - this.#free.length;
  }

  get isFull(): boolean {
    return this.size === SLOTS;
  }

  /** Returns the entry's id, which is never 0. There must be room for it. */
  add(entry: T): number {
    const slot = this.#free.pop() ?? this.#entries.length;
    const next = (this.#ids[slot] ?? slot) + SLOTS;
    this.#entries[slot] = entry;
    return (this.#ids[slot] = next < ID_LIMIT ? next : slot + SLOTS);
  }

  /** Removes and returns the entry with this id, if there still is one. */
  take(id: number): T | undefined {
    const slot = id % SLOTS;
    const entry = this.#ids[slot] === id ? this.#entries[slot] : undefined;
    if (entry === undefined) return undefined;
    this.#entries[slot] = undefined;
    this.#free.push(slot);
    return entry;
  }

  /** Removes the entries one by one, and so skips those that are taken meanwhile. */
  *drain(): Generator<T> {
    for (const id of this.#ids) {
      const entry = this.take(id);
      if (entry !== undefined) yield entry;
    }
  }
}
