// Reads a value of any size, or a range of it.
//
// The hash of a part that is read in full is verified before its last piece is returned. So a whole value that arrives without an error
// is intact.

import { Readable } from "node:stream";
import { toOptions } from "../arguments.ts";
import { hash16 } from "../blake3.ts";
import type { Cluster } from "../cluster/cluster.ts";
import type { Call } from "../cluster/operation.ts";
import { AbortError, ArgumentError } from "../errors.ts";
import { errorOf } from "../failures.ts";
import { copyOf } from "../memory.ts";
import { EMPTY, type Version } from "../results.ts";
import type { Part } from "../wire/messages.ts";
import { INLINE_BYTES, partHash, pieceBytes, PIECES_IN_FLIGHT } from "./pieces.ts";

export interface Location {
  cluster: Cluster;
  bucket: string;
  key: Buffer;
}

interface Range {
  part: Part;
  offset: number;
  length: number;
}

/** Each range stays within one piece, so that it involves the fewest nodes. */
function* rangesOf(parts: readonly Part[], start: number, end: number): Generator<Range, undefined> {
  let partAt = 0;
  for (const part of parts) {
    const size = pieceBytes(part.coding);
    const stop = Math.min(end - partAt, part.length);
    for (let offset = Math.max(start - partAt, 0); offset < stop; offset += size - (offset % size)) {
      yield { part, offset, length: Math.min(size - (offset % size), stop - offset) };
    }
    partAt += part.length;
  }
}

/** The bytes of a version from `start` to `end`, in pieces of up to 4 MiB. */
export async function* piecesOf(location: Location, version: Version, call: Call, start = 0, end = Infinity): AsyncGenerator<Buffer, void> {
  const { cluster, bucket, key } = location;
  if (version.manifest === null) {
    if (version.value.length < version.size) throw new ArgumentError("This version has no bytes. Pass one from get() or getVersion().");
    yield version.value.subarray(start, end);
    return;
  }
  const { upload, parts } = version.manifest;
  const stop = new AbortController();
  const signal = call.signal ? AbortSignal.any([call.signal, stop.signal]) : stop.signal;
  // The get of a small value must not wait for downloads.
  const isLarge = version.size > INLINE_BYTES;
  const isPatient = isLarge || call.isPatient;
  const ranges = rangesOf(parts, start, end);
  const asked: (Range & { answer: Promise<{ bytes: Buffer }> })[] = [];
  let hashes: Uint8Array[] | undefined;
  try {
    for (;;) {
      for (let range; asked.length < PIECES_IN_FLIGHT && (range = ranges.next().value);) {
        const body = { bucket, key, upload, ...range, options: toOptions(), unverified: false };
        const read = () => cluster.call({ kind: "GetRange", body }, "Range", { signal, timeoutMs: call.timeoutMs, isPatient });
        const answer = isLarge ? cluster.ranges.run(signal, read) : read();
        // The range may fail before it is awaited.
        answer.catch(() => {});
        asked.push({ ...range, answer });
      }
      const next = asked.shift();
      if (next === undefined) return;
      const { bytes } = await next.answer;
      if (next.offset === 0) hashes = [];
      hashes?.push(hash16(bytes));
      const isCorrupt = hashes && next.offset + next.length === next.part.length && Buffer.compare(next.part.hash, partHash(hashes)) !== 0;
      if (isCorrupt || bytes.length !== next.length) throw errorOf({ kind: "Damaged" });
      yield bytes;
    }
  } finally {
    stop.abort();
  }
}

/** With versioning or `inlineBytes`, a small value may be stored like a large one. This fetches its bytes. */
export async function inlined(location: Location, version: Version, call: Call): Promise<Version> {
  if (version.manifest === null || version.size > INLINE_BYTES) return version;
  const [first = EMPTY, ...rest] = await Array.fromAsync(piecesOf(location, version, call));
  const value = rest.length === 0 ? first : copyOf(Buffer.concat([first, ...rest]));
  return { ...version, value, manifest: null };
}

/** A stream of the pieces. Destroying it aborts the signal, so that no request outlasts it. */
export function streamOf(outer: AbortSignal | undefined, open: (signal: AbortSignal) => AsyncGenerator<Buffer, void>): Readable {
  const stop = new AbortController();
  const pieces = open(stop.signal);
  const abort = () => outer && stream.destroy(new AbortError(outer));
  const pull = async () => {
    let next = await pieces.next();
    while (next.value?.length === 0) next = await pieces.next();
    stream.push(next.done ? null : next.value);
  };
  const stream: Readable = new Readable({
    // The pieces are already fetched ahead. A buffer here would only join them into larger chunks.
    highWaterMark: 0,
    read: () => void pull().catch((error: Error) => stream.destroy(error)),
    destroy(error, done) {
      outer?.removeEventListener("abort", abort);
      stop.abort();
      done(error);
    },
  });
  if (outer?.aborted) abort();
  else outer?.addEventListener("abort", abort);
  return stream;
}
