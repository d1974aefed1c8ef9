// The sizes and hashes of large values, from section 19 of the specification.

import { hash16 } from "../blake3.ts";
import type { Coding } from "../wire/messages.ts";

/** The largest value that an ordinary put stores. */
export const INLINE_BYTES = 1024 * 1024;

export const PART_BYTES = 64 * 1024 * 1024;

/** Pieces that are sent or read at once. More would not be faster, and each is in memory for a while. */
export const PIECES_IN_FLIGHT = 3;

/** The length of each piece but the last, within what a request can carry. */
export function pieceBytes(coding: Coding): number {
  return Math.min(Math.max(coding.pieceBytes, 1), 4 * 1024 * 1024);
}

export function partHash(pieceHashes: Uint8Array[]): Uint8Array {
  return hash16(Buffer.concat(pieceHashes));
}
