// Sessions, as in section 18 of the specification.

import { ArgumentError } from "./errors.ts";
import { copyOf } from "./memory.ts";

/**
 * Guarantees read-your-writes and monotonic reads through any node. Pass it as `session` to each call.
 *
 * A session's requests run one at a time, so use a batch or several sessions to send more at once. Await each call before the next one
 * if their order matters: `merge`, `upload` and a large `put` take several requests, and a later call may overtake them.
 */
export class Session {
  /** Opaque bytes. `new Session(token)` continues the session, for example in another process. */
  token: Buffer;

  /** Starts the requests that wait. The first entry is that of the running one. */
  readonly #turns = new Set<() => void>();

  constructor(token: Uint8Array = new Uint8Array()) {
    if (!(token instanceof Uint8Array)) throw new ArgumentError("A session's token must be the bytes of another session's token.");
    this.token = copyOf(token);
  }

  /** @internal Calls `start` once all earlier requests have left. */
  enter(start: () => void): void {
    if (this.#turns.add(start).size === 1) start();
  }

  /** @internal */
  leave(start: () => void): void {
    const [running, next] = this.#turns;
    this.#turns.delete(start);
    if (running === start && next) queueMicrotask(next);
  }
}
