// What reads and writes return.

import { modeOf, type Retention } from "./lock.ts";
import type { KvorumError } from "./errors.ts";
import type { GetDone, ListDone, Part, PutDone, Value } from "./wire/messages.ts";

/** The context of a key that was never written. A write with it replaces nothing. */
export const EMPTY: Buffer = Buffer.alloc(0);

const NO_TAGS = Object.freeze({});

/** Where the bytes of a large value are stored. Only `download` interprets it. */
export interface Manifest {
  readonly upload: bigint;
  readonly parts: readonly Part[];
}

/** One value of a key, with its metadata. */
export interface Version {
  /** Empty for a large value, and in the result of `stat` or `versions`. */
  value: Buffer;
  /** The length of the value in bytes, also if `value` is empty. */
  size: number;
  /** In a consensus bucket: higher than the revisions of all earlier writes of the key. */
  revision: bigint;
  /** In milliseconds since 1970. It is null if a node of an older release has stored the value. */
  writtenAtMs: bigint | null;
  expiresAtMs: bigint | null;
  contentType: string | null;
  tags: Readonly<Record<string, string>>;
  /** In a bucket with Object Lock. It may have ended. */
  retention: Retention<bigint> | null;
  legalHold: boolean;
  /** Set for a large value. */
  manifest: Manifest | null;
}

/** An entry of a key's history. */
export interface HistoryEntry extends Version {
  isDeleteMarker: boolean;
}

export interface GetResult {
  /** None if the key is not found, and several if concurrent writes have left siblings. */
  values: Buffer[];
  /** The same values with their metadata. */
  versions: Version[];
  /** Pass it to a write to replace exactly these versions. A key that was never written has one too. */
  context: Buffer;
  /** In a consensus bucket: the value's revision, or `0n` if the key has no value. */
  revision: bigint;
  /** False if a node that might know more has not answered, so that "not found" is uncertain. */
  complete: boolean;
}

export interface WriteResult {
  /** Pass it to the next write to replace this value and nothing else. */
  context: Buffer;
  /** In a consensus bucket: the revision of this write. */
  revision: bigint;
  /** The number of versions that the write has replaced. */
  replaced: number;
  /** The owners that have stored the write durably. */
  ackedOwners: number;
  /** The fallbacks that have stored it as a hint. */
  ackedFallbacks: number;
  /** False if the node could not tell whether an earlier attempt was applied. The write may then have taken effect twice. */
  retryChecked: boolean;
}

/** The outcome of one item of a batch, as `Promise.allSettled` would report it. */
export type Outcome<T> = { status: "fulfilled"; value: T } | { status: "rejected"; reason: KvorumError };

export interface ListedKey {
  key: Buffer;
  /** The number of its values. */
  siblings: number;
  /** Their total length in bytes. */
  size: number;
}

export interface Page {
  /** In byte order. A page may be empty although more pages follow. */
  keys: ListedKey[];
  /** The common prefixes of a listing with a `delimiter`. */
  prefixes: Buffer[];
  /** Pass it as `after` to continue the listing later. It is null on the last page. */
  next: Buffer | null;
  /** The partitions that a `partial` listing has skipped. */
  uncovered: number[];
}

/** @internal */
export function toVersion({ dot, value, expiresAtMs, large, about, leftOut }: Value): Version {
  const { description, lock } = about;
  return {
    value,
    size: large ? large.parts.reduce((sum, part) => sum + part.length, 0) : leftOut === null ? value.length : Number(leftOut),
    revision: dot.counter,
    writtenAtMs: about.writtenMs,
    expiresAtMs,
    contentType: description?.contentType ?? null,
    tags: description ? Object.fromEntries(description.tags.map((tag) => [tag.name, tag.value])) : NO_TAGS,
    retention: lock?.retention ? { mode: modeOf(lock.retention), untilMs: lock.retention.untilMs } : null,
    legalHold: lock?.hold ?? false,
    manifest: large && { upload: dot.actor, parts: large.parts },
  };
}

/** @internal */
export function toGetResult({ values, context, complete }: GetDone): GetResult {
  return {
    values: values.map(({ value }) => value),
    versions: values.map(toVersion),
    context: context ?? EMPTY,
    revision: values[0]?.dot.counter ?? 0n,
    complete,
  };
}

/** @internal */
export function toWriteResult({ context, dot, replaced, ackedOwners, ackedFallbacks, retryChecked }: PutDone): WriteResult {
  return { context: context ?? EMPTY, revision: dot.counter, replaced: replaced.length, ackedOwners, ackedFallbacks, retryChecked };
}

/** @internal */
export function toPage({ items, prefixes, next, uncovered }: ListDone): Page {
  return { keys: items.map(({ key, siblings, valueBytes }) => ({ key, siblings, size: Number(valueBytes) })), prefixes, next, uncovered };
}
