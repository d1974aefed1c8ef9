// Converts primitive types to the values that msgpack writes.

/** The encoder gives every bigint 64 bits, and would write a number of over 32 bits as a float. */
export function u64(value: bigint): number | bigint {
  return value <= 0xffff_ffffn ? Number(value) : value;
}

export function nodeId(id: string): Buffer {
  return Buffer.from(id, "hex");
}

let lastBucket = { name: "", bytes: Buffer.alloc(0) };

/** Consecutive requests usually name the same bucket, so its bytes are kept. */
export function bucketName(name: string): Buffer {
  if (lastBucket.name !== name) lastBucket = { name, bytes: Buffer.from(name, "latin1") };
  return lastBucket.bytes;
}
