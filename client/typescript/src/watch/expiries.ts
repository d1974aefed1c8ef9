// The watched keys whose values expire. An expiry is no write, so it causes no notice, and need not change the key's digest.
//
// Such a key is read again at that time. The time is also mixed into its saved digest. That digest then changes when one of several
// siblings expires, and it differs from the listed one, so a resumed watch reads the key and learns the time again.

import type { KeyState } from "../wire/messages.ts";
import { digestOf, type KeyText } from "./digests.ts";

const NEVER_MS = 2n ** 64n - 1n;

/** The pause between reads of a value that has expired only by this machine's clock. */
const OVERDUE_PAUSE_MS = 2000;

export class Expiries {
  readonly #keys = new Map<KeyText, { expiresAtMs: bigint; readAtMs: number }>();
  /** No read is due before this time. */
  #firstReadAtMs = Infinity;

  /** Takes a read of a key. */
  note(key: KeyText, { versions }: KeyState): void {
    const times = versions.map(({ value }) => value.expiresAtMs ?? NEVER_MS);
    const expiresAtMs = times.reduce((first, time) => (time < first ? time : first), NEVER_MS);
    if (expiresAtMs === NEVER_MS) return void this.#keys.delete(key);
    const readAtMs = expiresAtMs > Date.now() ? Number(expiresAtMs) : Date.now() + OVERDUE_PAUSE_MS;
    this.#keys.set(key, { expiresAtMs, readAtMs });
    this.#firstReadAtMs = Math.min(this.#firstReadAtMs, readAtMs);
  }

  /** The digest as it is saved. */
  mixed(key: KeyText, bytes: Buffer): bigint {
    const digest = digestOf(bytes);
    return digest === 0n ? 0n : digest ^ (this.#keys.get(key)?.expiresAtMs ?? NEVER_MS);
  }

  /** The keys that must be read now. */
  takeDue(): KeyText[] {
    const now = Date.now();
    const due: KeyText[] = [];
    if (now < this.#firstReadAtMs) return due;
    this.#firstReadAtMs = Infinity;
    for (const [key, entry] of this.#keys) {
      if (entry.readAtMs <= now) {
        entry.readAtMs = Infinity;
        due.push(key);
      }
      this.#firstReadAtMs = Math.min(this.#firstReadAtMs, entry.readAtMs);
    }
    return due;
  }
}
