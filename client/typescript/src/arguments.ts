// Checks the caller's arguments and converts them to their form on the wire. Programs in JavaScript get no help from the types.

import { ArgumentError, KvorumError } from "./errors.ts";
import { type Retention, toMode } from "./lock.ts";
import { copyOf } from "./memory.ts";
import type { Bytes, CallOptions, PutItem, ReplaceOptions, ValueOptions, WriteOptions } from "./options.ts";
import { Session } from "./session.ts";
import type { About, Options, Replaces, Retention as WireRetention } from "./wire/messages.ts";
import { createOperationId } from "./wire/operation-id.ts";

const KEY_BYTES = 4096;

const LATEST: Replaces = { kind: "Latest" };
const NONE: Replaces = { kind: "None" };
export const NO_METADATA: About = { writtenMs: null, description: null, lock: null };

export function typeName(given: unknown): string {
  return given === null ? "null" : Array.isArray(given) ? "an array" : typeof given;
}

export function toBuffer(given: Bytes, name: string): Buffer {
  if (typeof given === "string") {
    // UTF-8 would replace half a surrogate pair, and so give different keys the same bytes.
    if (given.isWellFormed()) return Buffer.from(given);
    throw new ArgumentError(`${name} contains half of a surrogate pair. Pass valid Unicode text, or bytes.`);
  }
  if (!(given instanceof Uint8Array)) throw new ArgumentError(`${name} must be a string or a Uint8Array, not ${typeName(given)}.`);
  if (given.length === 0 && given.buffer instanceof ArrayBuffer && given.buffer.detached) {
    throw new ArgumentError(`${name} has no memory any more, because that was transferred. Transfer a copy instead.`);
  }
  return Buffer.isBuffer(given) ? given : Buffer.from(given.buffer, given.byteOffset, given.byteLength);
}

export function toKey(given: Bytes): Buffer {
  const key = toBuffer(given, "A key");
  if (key.length >= 1 && key.length <= KEY_BYTES) return key;
  throw new ArgumentError(`A key must have 1 to ${KEY_BYTES} bytes, not ${key.length}.`);
}

/** For a key that is used after its call has returned, when the caller may change its own bytes. */
export function toKeptKey(given: Bytes): Buffer {
  return Buffer.from(toKey(given));
}

/** A copy, because listings and watches outlast their calls. */
export function toPrefix(given: Bytes | undefined, name: string): Buffer {
  const prefix = toBuffer(given === undefined ? "" : given, name);
  if (prefix.length <= KEY_BYTES) return Buffer.from(prefix);
  throw new ArgumentError(`${name} must have at most ${KEY_BYTES} bytes, not ${prefix.length}.`);
}

/** A single string is refused, because it would be taken for a list of letters. */
export function toList<T>(given: Iterable<T>, name: string): T[] {
  if (typeof given === "object" && given !== null && Symbol.iterator in given && !(given instanceof Uint8Array)) return [...given];
  throw new ArgumentError(`${name} must be an array or another iterable, not a single ${typeName(given)}.`);
}

export function checkBucketName(name: string): string {
  if (typeof name === "string" && /^[a-z0-9][a-z0-9._-]{0,63}$/.test(name)) return name;
  throw new ArgumentError("A bucket's name must be 1 to 64 of a-z 0-9 . _ -, and begin with a letter or a digit.");
}

export function checkInteger(given: number, name: string, least: number, most: number): number {
  if (Number.isInteger(given) && given >= least && given <= most) return given;
  throw new ArgumentError(
    `${name} must be a whole number from ${least} to ${most}, not ${typeof given === "number" ? given : typeName(given)}.`,
  );
}

export function checkTimeout(timeoutMs: number): number {
  return checkInteger(typeof timeoutMs === "number" ? Math.ceil(timeoutMs) : timeoutMs, "timeoutMs", 1, 60_000);
}

export function checkSignal(signal: AbortSignal | undefined): void {
  if (signal !== undefined && !(signal instanceof AbortSignal)) throw new ArgumentError("signal must be an AbortSignal.");
}

export function checkFunction(given: unknown, call: string): void {
  if (typeof given !== "function")
    throw new ArgumentError(`${call}() takes a function that returns the new value, not ${typeName(given)}.`);
}

export function checkFlag(given: boolean | undefined, name: string): boolean {
  if (given === undefined || typeof given === "boolean") return given ?? false;
  throw new ArgumentError(`${name} must be true or false, not ${typeName(given)}.`);
}

/** A number above 2^53 is refused, because it may already be rounded. */
export function toU64(given: number | bigint, name: string): bigint {
  const value = Number.isSafeInteger(given) ? BigInt(given) : given;
  if (typeof value === "bigint" && BigInt.asUintN(64, value) === value) return value;
  throw new ArgumentError(`${name} must be a whole number from 0 to 2^64 - 1, and a bigint from 2^53 on.`);
}

export function optionalU64(given: number | bigint | undefined, name: string): bigint | null {
  return given === undefined ? null : toU64(given, name);
}

/** The node checks a quorum against the bucket's replicas. */
export function toQuorum(given: number | undefined, name: string): number | null {
  return given === undefined ? null : checkInteger(given, name, 0, 255);
}

export function toOperationId(given: Uint8Array): Buffer {
  if (given instanceof Uint8Array && given.length === 16) return copyOf(given);
  throw new ArgumentError("operationId must be the 16 bytes from an error's operationId, or from createOperationId().");
}

/** The names of the options that a call takes. */
export function optionNames(...groups: string[]): ReadonlySet<string> {
  return new Set(groups.flatMap((group) => group.split(" ")));
}

export const CALL = "signal timeoutMs";
export const QUORUM = `${CALL} r w strict session`;
export const WRITE = `${QUORUM} operationId retry`;
export const REPLACE = "context sibling ifRevision";
export const VALUE = "ttlMs expiresAtMs contentType tags retention legalHold";

/** This also accepts the objects of another realm, such as a test runner's. */
export function isPlainObject(given: unknown): given is object {
  return Object.prototype.toString.call(given) === "[object Object]";
}

function optionsError(fault: string, names: ReadonlySet<string>): ArgumentError {
  return new ArgumentError(`${fault} The options are ${[...names].join(", ")}.`);
}

/** A misspelled option must not be ignored: a put without its condition or context would overwrite other writes. */
export function checkOptions(given: CallOptions | PutItem, names: ReadonlySet<string>): void {
  // A promise, a Map or a Date has no names of its own, and would pass for empty options.
  if (!isPlainObject(given)) throw optionsError("Pass the options by name, in a plain object.", names);
  for (const name in given) {
    if (!names.has(name)) throw optionsError(`There is no option "${name}" here.`, names);
  }
  const { signal, timeoutMs, allowLarge } = given as CallOptions & { allowLarge?: boolean };
  checkSignal(signal);
  checkFlag(allowLarge, "allowLarge");
  if (timeoutMs !== undefined) checkTimeout(timeoutMs);
}

/** The options of a request. Each attempt sets the deadline. */
export function toOptions({ operationId, r, w, strict, retry, session }: WriteOptions = {}): Options {
  if (session !== undefined && !(session instanceof Session)) throw new ArgumentError("session must be a Session, from new Session().");
  return {
    operation: operationId === undefined ? createOperationId() : toOperationId(operationId),
    r: toQuorum(r, "r"),
    w: toQuorum(w, "w"),
    strict: checkFlag(strict, "strict"),
    sloppy: true,
    deadlineMs: 10_000,
    retry: retry === undefined ? false : checkRetry(retry, operationId),
  };
}

function checkRetry(retry: boolean, operationId: Uint8Array | undefined): boolean {
  if (!checkFlag(retry, "retry") || operationId !== undefined) return retry;
  throw new ArgumentError("retry needs the operationId of the earlier attempt. With a new id, the write could take effect twice.");
}

/** The error for the arguments of a write. Refusing a retry says nothing about the attempts before it. */
export function refusalOf(error: unknown, given: object): unknown {
  const { retry, operationId } = (given ?? {}) as WriteOptions;
  if (!retry || !(error instanceof KvorumError)) return error;
  error.notApplied = false;
  if (operationId instanceof Uint8Array && operationId.length === 16) error.operationId = copyOf(operationId);
  return error;
}

/** Checks the options of a write, and returns what `convert` makes of its arguments. */
export function checkWrite<T>(given: CallOptions, names: ReadonlySet<string>, convert: () => T): T {
  try {
    checkOptions(given, names);
    return convert();
  } catch (error) {
    throw refusalOf(error, given);
  }
}

export function toReplaces({ context, sibling, ifRevision }: ReplaceOptions): Replaces {
  if (Number(context !== undefined) + Number(checkFlag(sibling, "sibling")) + Number(ifRevision !== undefined) > 1) {
    throw new ArgumentError("Pass only one of context, sibling and ifRevision.");
  }
  if (ifRevision !== undefined) return { kind: "Revision", revision: toU64(ifRevision, "ifRevision") };
  if (context === undefined) return sibling ? NONE : LATEST;
  if (!(context instanceof Uint8Array))
    throw new ArgumentError(`context must be the bytes of a result's context, not ${typeName(context)}.`);
  // The empty context is that of a key that was never written.
  return context.length === 0 ? NONE : { kind: "Context", context: toBuffer(context, "context") };
}

export function toRetention(retention: Retention): WireRetention {
  return { mode: toMode(retention), untilMs: toU64(retention.untilMs, "untilMs") };
}

export function toAbout(given: ValueOptions): About {
  const about = toDescribed(given);
  const hold = checkFlag(given.legalHold, "legalHold");
  if (given.retention === undefined && !hold) return about;
  return { ...about, lock: { retention: given.retention === undefined ? null : toRetention(given.retention), hold } };
}

function toDescribed({ contentType, tags }: ValueOptions): About {
  if (contentType === undefined && tags === undefined) return NO_METADATA;
  if (tags !== undefined && (!isPlainObject(tags) || Symbol.iterator in tags)) {
    throw new ArgumentError("tags must be a plain object, such as { owner: 'ada' }.");
  }
  const entries = Object.entries(tags ?? {});
  if (![contentType ?? "", ...entries.flat()].every((text) => typeof text === "string" && text.isWellFormed())) {
    throw new ArgumentError("contentType and the values of tags must be strings of valid Unicode.");
  }
  // A Blob without a type has an empty one.
  if (!contentType && entries.length === 0) return NO_METADATA;
  // Nodes sort by UTF-8 bytes, and JavaScript by UTF-16 units.
  entries.sort(([one], [other]) => Buffer.compare(Buffer.from(one), Buffer.from(other)));
  return { ...NO_METADATA, description: { contentType: contentType || null, tags: entries.map(([name, value]) => ({ name, value })) } };
}
