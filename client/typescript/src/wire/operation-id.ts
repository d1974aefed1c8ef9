// Operation ids, as in section 21 of the specification: 9 random bytes, then the time in microseconds.

import { randomFillSync } from "node:crypto";
import { markAsUntransferable } from "node:worker_threads";
import { copyOf } from "../memory.ts";

const ID_BYTES = 16;
const TIME_AT = 9;

/** One call for random bytes serves this many ids. */
const IDS_PER_DRAW = 256;

let drawn = Buffer.alloc(0);
let used = 0;
let lastUs = 0;

/** Returns a new operation id. Pass it as `operationId` to know a write's id before sending it. */
export function createOperationId(): Buffer {
  if (used === drawn.length) {
    drawn = randomFillSync(Buffer.allocUnsafeSlow(IDS_PER_DRAW * ID_BYTES));
    markAsUntransferable(drawn.buffer);
    used = 0;
  }
  const id = drawn.subarray(used, used + ID_BYTES);
  used += ID_BYTES;
  // The clock counts milliseconds, but a key orders its operations by their times. So the ids of one millisecond count up.
  const nowUs = Date.now() * 1000;
  lastUs = lastUs >= nowUs && lastUs < nowUs + 999 ? lastUs + 1 : nowUs;
  id.writeUIntBE(Math.floor(lastUs / 2 ** 32), TIME_AT, 3);
  id.writeUInt32BE(lastUs >>> 0, TIME_AT + 3);
  return id;
}

/** The same operation with a time after `timeUs`, and a lead because other clients keep writing while the next attempt travels. */
export function retimed(id: Buffer, timeUs: bigint, roundTripMs: number): Buffer {
  const leadUs = Math.round(Math.min(2 * roundTripMs, 500) * 1000);
  const later = Buffer.alloc(ID_BYTES);
  later.writeBigUInt64BE(BigInt.asUintN(56, timeUs + BigInt(leadUs)), TIME_AT - 1);
  id.copy(later, 0, 0, TIME_AT);
  return later;
}

/** The id of a batch's item. It follows from the batch's id, so that this one id is enough to retry the batch. */
export function itemId(batch: Buffer, index: number): Buffer {
  const id = copyOf(batch);
  id.writeUInt16BE(batch.readUInt16BE(0) ^ (index + 1), 0);
  return id;
}

/** The id with which an upload continues a put after NeedsUpload, because the key remembers the refusal under the put's id. */
export function uploadId(put: Buffer): Buffer {
  const id = copyOf(put);
  id.writeUInt8(put.readUInt8(7) ^ 1, 7);
  return id;
}
