// Frames, as in section 3 of the specification: a length of four bytes, then the array [tag, request id, field, ...].

import { setImmediate } from "node:timers";
import { Decoder, Encoder } from "@msgpack/msgpack";
import { SLAB_BYTES, Slabs } from "../memory.ts";
import * as read from "./read.ts";

export const FRAME_BYTES = 16 * 1024 * 1024;

const LENGTH_BYTES = 4;

/** The protocol has no extension types. The default codec would test every array and byte string for being a date. */
const extensionCodec = { tryToEncode: () => null, decode: () => null };

const encoder = new Encoder({ useBigInt64: true, extensionCodec });

// Maps occur only in the fields of later versions, which are skipped whatever their keys are.
const decoder = new Decoder({ useBigInt64: true, maxDepth: 32, maxArrayLength: 65_536, mapKeyConverter: () => 0, extensionCodec });

/** The private members of the decoder, which is why package.json names its exact version. */
interface DecoderState {
  bytes: Buffer;
  pos: number;
}

// The library drops a leading U+FEFF from a text of over 200 bytes, and its option for raw strings would mistake texts for bytes.
Object.assign(decoder, {
  decodeUtf8String(this: DecoderState, length: number, headerBytes: number): string {
    const start = this.pos + headerBytes;
    this.pos = start + length;
    if (this.pos > this.bytes.length) throw new RangeError("a text is cut short");
    return this.bytes.toString("utf8", start, this.pos);
  },
});

/** Encodes a choice as the body of a frame. The bytes are valid until the next call. */
export function encodeBody(requestId: number, choice: unknown[]): Uint8Array {
  return encoder.encodeSharedRef(choice.toSpliced(1, 0, requestId));
}

/** Splits the body of a frame into its request id and its choice. Byte strings in the choice are views of the body. */
export function decodeBody(body: Buffer): { requestId: number; choice: unknown[] } {
  let choice: unknown[];
  try {
    choice = read.array(decoder.decode(body));
  } catch {
    throw new read.MalformedError("expected a msgpack array");
  }
  const requestId = Number(read.u64(choice[1]));
  choice[1] = choice[0];
  choice.shift();
  return { requestId, choice };
}

/** Cuts a byte stream into the bodies of its frames. */
export class FrameReader {
  /** The first bytes of a length that a chunk has cut. */
  #rest: Buffer | undefined;
  #body: Buffer | undefined;
  #filled = 0;
  /** Values are views of this memory. */
  readonly #slabs = new Slabs();
  readonly #deliver: (body: Buffer) => void;

  constructor(deliver: (body: Buffer) => void) {
    this.#deliver = deliver;
  }

  /** Whether a large frame has arrived in part. */
  get isInLargeFrame(): boolean {
    return this.#body !== undefined && this.#body.length > SLAB_BYTES;
  }

  /**
   * Copies what it needs, so the caller may reuse the chunk.
   *
   * @throws MalformedError if a frame is too long.
   */
  push(received: Buffer): void {
    const unread = received.subarray(this.#fill(received, 0));
    // One copy serves all the small frames of a chunk.
    const restBytes = this.#rest?.length ?? 0;
    const chunk = this.#slabs.allocate(restBytes + unread.length);
    this.#rest?.copy(chunk);
    unread.copy(chunk, restBytes);
    let at = 0;
    while (chunk.length - at >= LENGTH_BYTES) {
      const length = chunk.readUInt32BE(at);
      if (length > FRAME_BYTES) throw new read.MalformedError(`expected a frame of at most 16 MiB, not ${length} bytes`);
      at += LENGTH_BYTES;
      if (chunk.length - at >= length) {
        this.#deliver(chunk.subarray(at, at + length));
        at += length;
      } else {
        this.#body = this.#slabs.allocate(length);
        this.#filled = 0;
        at = this.#fill(chunk, at);
      }
    }
    this.#rest = at < chunk.length ? chunk.subarray(at) : undefined;
  }

  /** Continues a body that spans several chunks. Returns the position after the bytes that it took. */
  #fill(chunk: Buffer, at: number): number {
    const body = this.#body;
    if (body === undefined) return at;
    const copied = chunk.copy(body, this.#filled, at);
    this.#filled += copied;
    if (this.#filled === body.length) {
      this.#body = undefined;
      this.#deliver(body);
    }
    return at + copied;
  }
}

/** Collects the frames of one turn of the event loop, and writes them together. */
export class FrameWriter {
  #slab = Buffer.alloc(0);
  #start = 0;
  #end = 0;
  #isScheduled = false;
  readonly #write: (bytes: Buffer) => void;

  constructor(write: (bytes: Buffer) => void) {
    this.#write = write;
  }

  /** Returns the length of the frame. */
  push(body: Uint8Array): number {
    const length = LENGTH_BYTES + body.length;
    if (this.#end + length > this.#slab.length) {
      this.#flush();
      this.#slab = Buffer.allocUnsafeSlow(Math.max(length, SLAB_BYTES));
      this.#start = this.#end = 0;
    }
    this.#slab.writeUInt32BE(body.length, this.#end);
    this.#slab.set(body, this.#end + LENGTH_BYTES);
    this.#end += length;
    if (!this.#isScheduled) {
      this.#isScheduled = true;
      setImmediate(this.#endTurn);
    }
    return length;
  }

  readonly #endTurn = () => {
    this.#isScheduled = false;
    this.#flush();
    if (this.#slab.length > SLAB_BYTES) this.#slab = Buffer.alloc(0);
  };

  #flush(): void {
    if (this.#end > this.#start) this.#write(this.#slab.subarray(this.#start, this.#end));
    this.#start = this.#end;
  }
}
