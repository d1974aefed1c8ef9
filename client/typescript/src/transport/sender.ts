// Writes large frames in slices. Node.js reports only the end of a write, so a whole frame on a slow link would look like a dead node.

import type { Socket } from "node:net";
import { performance } from "node:perf_hooks";

const SLICE_BYTES = 128 * 1024;

export class Sender {
  /** The bytes that the kernel has taken so far. */
  takenBytes = 0;
  /** When it last took a slice, by `performance.now()`. */
  progressAt = -Infinity;

  readonly #socket: Socket;
  /** The first one is being written. */
  readonly #slices: Buffer[] = [];

  constructor(socket: Socket) {
    this.#socket = socket;
  }

  /** The bytes must not change afterwards. */
  write(bytes: Buffer): void {
    const isIdle = this.#slices.length === 0;
    if (isIdle && bytes.length <= SLICE_BYTES) {
      this.#socket.write(bytes);
      this.takenBytes += bytes.length;
      return;
    }
    for (let at = 0; at < bytes.length; at += SLICE_BYTES) this.#slices.push(bytes.subarray(at, at + SLICE_BYTES));
    if (isIdle) this.#writeNext();
  }

  #writeNext(): void {
    const [slice] = this.#slices;
    if (slice === undefined) return;
    this.#socket.write(slice, (error) => {
      // The socket reports the error too, which closes the connection.
      if (error) return;
      this.#slices.shift();
      this.takenBytes += slice.length;
      this.progressAt = performance.now();
      this.#writeNext();
    });
  }
}
