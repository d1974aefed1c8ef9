// Sessions, as in section 18 of the specification.

import { ArgumentError } from "./errors.ts";

/**
 * Guarantees read-your-writes and monotonic reads through any node. Pass it as `session` to each call.
 *
 * The calls of one session run one at a time, in the order in which they were made. Use a batch or several sessions to send more at once.
 */
export class Session {
  /** Opaque bytes. `new Session(token)` continues the session, for example in another process. */
  token: Buffer;

  /** Starts the calls that wait. The first entry is that of the running call. */
  readonly #turns = new Set<() => void>();

  constructor(token: Uint8Array = new Uint8Array()) {
    if (!(token instanceof Uint8Array)) throw new ArgumentError("A session's token must be the bytes of another session's token.");
    this.token = Buffer.from(token);
  }

  /** @internal Calls `start` once all earlier calls have left. */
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
