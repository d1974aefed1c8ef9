// BLAKE3, cut to the 16 bytes that routing and large values use.

import { createBLAKE3, type IHasher } from "hash-wasm";

let hasher: IHasher | undefined;

/** Compiles the WebAssembly module. A top-level await would keep `require` from loading this package, so `connect` calls this. */
export async function loadBlake3(): Promise<void> {
  hasher ??= await createBLAKE3(128);
}

export function hash16(bytes: Uint8Array): Uint8Array {
  if (hasher === undefined) throw new Error("BLAKE3 was used before it was loaded");
  return hasher.init().update(bytes).digest("binary");
}
