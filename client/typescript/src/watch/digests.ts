// What a watch remembers of each key, and the saved form of that: a msgpack map from keys to digests, the same in all clients.

import { decodeMulti, encode } from "@msgpack/msgpack";
import { toKey } from "../arguments.ts";
import { ArgumentError } from "../errors.ts";
import { copyOf } from "../memory.ts";
import * as read from "../wire/read.ts";

/** Bytes as Latin-1 text, which a Map compares by content. */
export type KeyText = string;

/** A key without a value has no entry. */
export type Digests = Map<KeyText, bigint>;

export const textOf = (key: Buffer): KeyText => key.toString("latin1");
export const bytesOf = (key: KeyText): Buffer => Buffer.from(key, "latin1");

export function digestOf(bytes: Buffer): bigint {
  return (bytes.readBigUInt64BE(0) << 64n) | bytes.readBigUInt64BE(8);
}

export function note(digests: Digests, key: KeyText, digest: bigint): void {
  if (digest === 0n) digests.delete(key);
  else digests.set(key, digest);
}

// The msgpack library has no maps with binary keys. A map has the same encoding as an array of its keys and values, except for the header.
const FIXMAP = 0x80;
const MAP_16 = 0xde;
const MAP_32 = 0xdf;

export function encodeDigests(digests: Digests): Buffer {
  const header = Buffer.from([MAP_32, 0, 0, 0, 0]);
  header.writeUInt32BE(digests.size, 1);
  const items = [...digests].flatMap(([key, digest]) => [bytesOf(key), Buffer.from(digest.toString(16).padStart(32, "0"), "hex")]);
  const arrayHeaderBytes = items.length < 16 ? 1 : items.length < 65_536 ? 3 : 5;
  return copyOf(Buffer.concat([header, encode(items).subarray(arrayHeaderBytes)]));
}

/** Returns the entries of the keys that begin with the prefix. */
export function decodeDigests(given: Uint8Array, prefix: Buffer): Digests {
  try {
    const state = Buffer.from(given.buffer, given.byteOffset, given.byteLength);
    const first = state.readUInt8(0);
    const sizeBytes = first === MAP_32 ? 4 : first === MAP_16 ? 2 : 0;
    if (sizeBytes === 0 && (first & 0xf0) !== FIXMAP) throw new read.MalformedError("expected a map");
    const size = sizeBytes === 0 ? first - FIXMAP : state.readUIntBE(1, sizeBytes);
    const items = [...decodeMulti(state.subarray(1 + sizeBytes))];
    if (items.length !== 2 * size) throw new read.MalformedError("expected all entries");
    const digests: Digests = new Map();
    for (let at = 0; at < items.length; at += 2) {
      const [key, digest] = [toKey(read.bytes(items[at])), read.bytes16(items[at + 1])];
      if (prefix.equals(key.subarray(0, prefix.length))) note(digests, textOf(key), digestOf(digest));
    }
    return digests;
  } catch {
    throw new ArgumentError("state must be the complete bytes that a watch's state() returned.");
  }
}
