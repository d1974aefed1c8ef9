// The input of an upload. A part may have to be sent again, but a stream can be read only once.
//
// So the current part of a stream is copied to a temporary file, which keeps its 64 MiB out of memory.

import { randomUUID } from "node:crypto";
import { type FileHandle, open, unlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { isErrored, isReadable, Readable } from "node:stream";
import { toBuffer, typeName } from "../arguments.ts";
import { ArgumentError, SourceError } from "../errors.ts";
import type { Bytes } from "../options.ts";
import { unlessAborted } from "../waiting.ts";

/** A stream of Node.js or the web, a `Blob`, any other iterable of chunks, or bytes. A string is refused: it may be a path. */
export type UploadSource = AsyncIterable<Bytes> | (Iterable<Bytes> & object) | Blob | Uint8Array;

/** @internal */
export interface Source {
  /** The whole value if it has at most `limit` bytes. Call it first. */
  small(limit: number, signal: AbortSignal): Promise<Buffer | undefined>;
  /** Begins the part at this offset, and may forget the parts before it. Returns false if the value ends there. */
  beginPart(offset: number, signal: AbortSignal): Promise<boolean>;
  /** The bytes from `offset`: as many as fit in `room`, or fewer at the end. They may be stored in `room`. */
  read(offset: number, room: Buffer, signal: AbortSignal): Promise<Buffer>;
  /** Whether the part at this offset can be read again. */
  has(offset: number): boolean;
  close(): Promise<void>;
}

/** @internal A retry's stream must not be empty: it is probably a new wrapper around the stream that the first call has used up. */
export function sourceOf(given: UploadSource, isRetry: boolean): Source {
  if (given instanceof Uint8Array) return bytesSource(toBuffer(given, "A value"));
  if (given instanceof Blob) return new StreamSource(given.stream(), true);
  if (typeof given === "object" && given !== null && (Symbol.asyncIterator in given || Symbol.iterator in given)) {
    return new StreamSource(given, !isRetry);
  }
  throw new ArgumentError(
    `The source must be a stream, an iterable of chunks, a Blob or bytes, not ${typeName(given)}. For a file, use createReadStream(path).`,
  );
}

/** @internal */
export function bytesSource(bytes: Buffer): Source {
  return {
    small: (limit) => Promise.resolve(bytes.length <= limit ? bytes : undefined),
    beginPart: (offset) => Promise.resolve(offset < bytes.length),
    read: (offset, room) => Promise.resolve(bytes.subarray(offset, offset + room.length)),
    has: () => true,
    close: () => Promise.resolve(),
  };
}

/** The streams and iterators that uploads have taken. Read again, they would end without an error, and so store an empty value. */
const taken = new WeakSet<object>();

const USED =
  "The source was already used or has another reader. Open it again for each upload, also for a retry. For an empty value, pass empty bytes.";

/** Packages such as readable-stream, minipass and streamx have stream classes of their own, with only some of these members. */
type NodeStream = Partial<Readable> & {
  emittedEnd?: boolean;
  flowing?: boolean;
  _readableState?: { endEmitted?: boolean; pipeTo?: object | null };
};

function isNodeStream(given: object): given is NodeStream {
  return "pipe" in given && typeof given.pipe === "function";
}

/** Whether other code has read a stream to its end, or still reads it. A caller may read a header itself, and upload the rest. */
function isSpent(stream: NodeStream | ReadableStream): boolean {
  if (stream instanceof ReadableStream) return stream.locked || (Readable.isDisturbed(stream) && !isReadable(stream) && !isErrored(stream));
  const hasOtherReader = stream.readableFlowing === true || (stream.listenerCount?.("data") ?? 0) > 0;
  if (stream instanceof Readable) return stream.readableEnded || (stream.readableDidRead && hasOtherReader);
  // The streams of other packages may not tell whether they were read, and some end without an error once they are destroyed.
  const hasEnded = stream.readableEnded || stream.emittedEnd || stream._readableState?.endEmitted || stream.destroyed;
  const isRead = hasOtherReader || stream.flowing || stream._readableState?.pipeTo;
  return Boolean(hasEnded || (isRead && stream.readableDidRead !== false));
}

/** Destroying the request that an HTTP server has received would close the connection on which the server must answer. */
function isServerRequest(stream: NodeStream): boolean {
  return "httpVersion" in stream && "method" in stream && typeof stream.method === "string";
}

function take(once: object, isUsed = false): void {
  if (isUsed || taken.has(once)) throw new ArgumentError(USED);
  taken.add(once);
}

function chunksOf(given: AsyncIterable<Bytes> | Iterable<Bytes>): AsyncIterator<Bytes> | Iterator<Bytes> {
  if (!(given instanceof ReadableStream)) return Symbol.asyncIterator in given ? given[Symbol.asyncIterator]() : given[Symbol.iterator]();
  // The stream's own iterator would cancel it only after a pending read, and so never if it has stalled.
  const reader = (given as ReadableStream<Bytes>).getReader();
  return {
    next: () => reader.read(),
    async return() {
      const cancelled = reader.cancel();
      reader.releaseLock();
      return { done: true, value: await cancelled };
    },
  };
}

class StreamSource implements Source {
  readonly #given: object;
  readonly #mayBeEmpty: boolean;
  readonly #chunks: AsyncIterator<Bytes> | Iterator<Bytes>;
  /** Bytes that the stream has given, and that are not read yet. */
  readonly #unread: Buffer[] = [];
  #isEnded = false;
  #hasEmittedEnd = false;
  #position = 0;
  #partAt = 0;
  #spool: FileHandle | undefined;
  /** Without a writable temporary directory an upload still works, but it cannot repeat a part. */
  #canSpool = true;

  constructor(given: AsyncIterable<Bytes> | Iterable<Bytes>, mayBeEmpty: boolean) {
    this.#given = given;
    this.#mayBeEmpty = mayBeEmpty;
    if (isNodeStream(given) || given instanceof ReadableStream) take(given, isSpent(given));
    this.#chunks = chunksOf(given);
    take(this.#chunks);
    // The iterator reports the error. Without a listener, an error before or after the iteration would end the process.
    if (isNodeStream(given)) {
      given.on?.("error", () => {});
      given.on?.("end", () => (this.#hasEmittedEnd = true));
    }
  }

  async small(limit: number, signal: AbortSignal): Promise<Buffer | undefined> {
    const room = Buffer.allocUnsafe(limit + 1);
    const head = room.subarray(0, await this.#fill(room, signal));
    if (head.length === 0 && !this.#mayBeEmpty) throw new ArgumentError(USED);
    if (head.length > 0) this.#unread.unshift(head);
    return head.length <= limit ? head : undefined;
  }

  async beginPart(offset: number, signal: AbortSignal): Promise<boolean> {
    if ((await this.#peek(signal)) === undefined) return false;
    this.#partAt = offset;
    return true;
  }

  async read(offset: number, room: Buffer, signal: AbortSignal): Promise<Buffer> {
    const again = Math.min(this.#position - offset, room.length);
    if (again > 0) {
      const copy = await this.#spool?.read(room, 0, again, offset - this.#partAt).catch(() => undefined);
      if (!this.#canSpool || copy?.bytesRead !== again) throw new SourceError("The temporary copy of a part cannot be read.");
    }
    const start = Math.max(again, 0);
    const fresh = await this.#fill(room.subarray(start), signal);
    if (fresh > 0) await this.#keep(room.subarray(start, start + fresh));
    this.#position += fresh;
    return room.subarray(0, start + fresh);
  }

  has(offset: number): boolean {
    return this.#canSpool && offset >= this.#partAt;
  }

  async close(): Promise<void> {
    if (isNodeStream(this.#given) && !isServerRequest(this.#given)) this.#given.destroy?.();
    // This is not awaited, because a generator that waits for input ends only when that input comes.
    Promise.try(() => this.#chunks.return?.()).catch(() => {});
    await this.#spool?.close();
  }

  async #peek(signal: AbortSignal): Promise<Buffer | undefined> {
    while (this.#unread.length === 0 && !this.#isEnded) {
      const next = await unlessAborted(this.#next(), signal);
      if (next.done) this.#isEnded = true;
      const chunk = next.done ? undefined : toBuffer(next.value, "A chunk of the source");
      if (chunk?.length) this.#unread.push(chunk);
    }
    return this.#unread[0];
  }

  async #next(): Promise<IteratorResult<Bytes>> {
    try {
      const next = await this.#chunks.next();
      // The iterator of readable-stream 3 takes a destroyed stream for one that has ended.
      const isCutShort = next.done && isNodeStream(this.#given) && this.#given.destroyed && !this.#hasEmittedEnd;
      if (isCutShort) throw new Error("the stream was destroyed before its end");
      return next;
    } catch (cause) {
      const reason = cause instanceof Error ? cause.message : "see the cause";
      throw new SourceError(`The source of the upload has failed: ${reason}`, { cause });
    }
  }

  async #fill(room: Buffer, signal: AbortSignal): Promise<number> {
    let filled = 0;
    while (filled < room.length) {
      const chunk = await this.#peek(signal);
      if (chunk === undefined) break;
      const copied = chunk.copy(room, filled);
      filled += copied;
      if (copied === chunk.length) this.#unread.shift();
      else this.#unread[0] = chunk.subarray(copied);
    }
    return filled;
  }

  async #keep(bytes: Buffer): Promise<void> {
    if (!this.#canSpool) return;
    try {
      if (this.#spool === undefined) {
        const path = join(tmpdir(), `kvorum-${randomUUID()}`);
        this.#spool = await open(path, "wx+", 0o600);
        await unlink(path);
      }
      const { bytesWritten } = await this.#spool.write(bytes, 0, bytes.length, this.#position - this.#partAt);
      this.#canSpool = bytesWritten === bytes.length;
    } catch {
      this.#canSpool = false;
    }
  }
}
