// Memory for the bytes that callers get. Node.js cuts small buffers from a pool that also holds the token and the private key, and
// `structuredClone` or `postMessage` of such a buffer copies the whole pool.

import { markAsUntransferable } from "node:worker_threads";

/** Small buffers share memory of this size, so that one allocation serves many. */
export const SLAB_BYTES = 64 * 1024;

/** Several values share this memory, so the transfer of one must not empty the others. */
function shared(bytes: Buffer): Buffer {
  markAsUntransferable(bytes.buffer);
  return bytes;
}

export class Slabs {
  /** The unused end of a slab. */
  #free: Buffer = Buffer.alloc(0);

  /** The caller must fill all bytes. */
  allocate(length: number): Buffer {
    if (length > SLAB_BYTES / 4) return shared(Buffer.allocUnsafeSlow(length));
    if (length > this.#free.length) this.#free = shared(Buffer.alloc(SLAB_BYTES));
    const room = this.#free.subarray(0, length);
    this.#free = this.#free.subarray(length);
    return room;
  }
}

const copies = new Slabs();

export function copyOf(bytes: Uint8Array): Buffer {
  const copy = copies.allocate(bytes.length);
  copy.set(bytes);
  return copy;
}
