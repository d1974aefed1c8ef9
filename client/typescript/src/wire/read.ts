// Checks the values that msgpack has decoded against the primitive types in section 4 of the specification.

/** Bytes from a node violate the protocol. */
export class MalformedError extends Error {}

function malformed(expected: string): never {
  throw new MalformedError(`expected ${expected}`);
}

function unsigned(raw: unknown, most: number): number {
  const value = typeof raw === "bigint" ? Number(raw) : raw;
  return typeof value === "number" && Number.isInteger(value) && value >= 0 && value <= most ? value : malformed(`0 to ${most}`);
}

export const u8 = (raw: unknown): number => unsigned(raw, 0xff);
export const u16 = (raw: unknown): number => unsigned(raw, 0xffff);
export const u32 = (raw: unknown): number => unsigned(raw, 0xffff_ffff);

/** The decoder returns a bigint for every integer that was written in 64 bits. */
export const u64 = (raw: unknown): bigint => (typeof raw === "bigint" && raw >= 0n ? raw : BigInt(u32(raw)));

export const bool = (raw: unknown): boolean => (typeof raw === "boolean" ? raw : malformed("true or false"));
export const text = (raw: unknown): string => (typeof raw === "string" ? raw : malformed("text"));
export const bytes = (raw: unknown): Buffer => (Buffer.isBuffer(raw) ? raw : malformed("bytes"));
export const bytes16 = (raw: unknown): Buffer => (Buffer.isBuffer(raw) && raw.length === 16 ? raw : malformed("16 bytes"));
export const bytes32 = (raw: unknown): Buffer => (Buffer.isBuffer(raw) && raw.length === 32 ? raw : malformed("32 bytes"));
export const nodeId = (raw: unknown): string => bytes16(raw).toString("hex");
export const bucketName = (raw: unknown): string => bytes(raw).toString("latin1");
export const array = (raw: unknown): unknown[] => (Array.isArray(raw) ? raw : malformed("an array"));

export function list<T>(raw: unknown, element: (raw: unknown) => T): T[] {
  return array(raw).map(element);
}

export function optional<T>(raw: unknown, present: (raw: unknown) => T): T | null {
  return raw === null || raw === undefined ? null : present(raw);
}

/** An older node omits the fields that it does not know. Nil does not stand for the default. */
export function orDefault(raw: unknown, standard: unknown): unknown {
  return raw === undefined ? standard : raw;
}

/** The name of a variant without fields, or the tag of one that a later version has added. */
export function nameOrTag<Name extends string>(raw: unknown, tags: Record<Name, number>): Name | number {
  const tag = u32(array(raw)[0]);
  for (const known in tags) {
    if (tags[known] === tag) return known;
  }
  return tag;
}

export function name<Name extends string>(raw: unknown, tags: Record<Name, number>): Name {
  const found = nameOrTag(raw, tags);
  return typeof found === "number" ? malformed(`a known tag, not ${found}`) : found;
}
