// Counters, sets, registers and maps, as in section 16 of the specification.

import { isPlainObject, toBuffer, toList, toU64 } from "./arguments.ts";
import { ArgumentError } from "./errors.ts";
import { tooLarge } from "./failures.ts";
import type { Bytes } from "./options.ts";
import { EMPTY } from "./results.ts";
import type { Joined, MergedDone, Operation, UpdateDone } from "./wire/messages.ts";

const CHANGE_ITEMS = 1024;

interface Changes {
  increment: number | bigint;
  decrement: number | bigint;
  add: readonly Bytes[] | ReadonlySet<Bytes>;
  remove: readonly Bytes[] | ReadonlySet<Bytes>;
  assign: Bytes;
  clear: true;
  fields: Readonly<Record<string, FieldChange>> | Iterable<readonly [Bytes, FieldChange]>;
}

/** An object with one of these changes, and no other. */
type OneOf<Name extends keyof Changes> = Name extends unknown
  ? Pick<Changes, Name> & Partial<Record<Exclude<keyof Changes, Name>, never>>
  : never;

/** A change of a map's field, which is a counter, set or register. */
export type FieldChange = OneOf<Exclude<keyof Changes, "fields">>;

/** A change of a CRDT. It must match the bucket's merge rule. `fields` changes a map atomically, and only a field can be cleared. */
export type Change = OneOf<Exclude<keyof Changes, "clear">>;

/** The value of a CRDT. */
export type Crdt =
  | { type: "counter"; value: bigint }
  | { type: "set"; elements: Buffer[] }
  /** It has several values after concurrent assignments. */
  | { type: "register"; values: Buffer[] }
  /** A name appears twice if its field was created concurrently with two types. */
  | { type: "map"; fields: { name: Buffer; value: Crdt }[] }
  /** A type that a later version has added. */
  | { type: "unknown" };

export interface ReadResult {
  /** Null if the key is not found. */
  crdt: Crdt | null;
  /** Pass it to `delete` to delete exactly this state. */
  context: Buffer;
  /** False if a node that might know more has not answered. */
  complete: boolean;
  writtenAtMs: bigint | null;
}

export interface ChangeResult {
  /** A counter's value at the coordinator after the change. It is null for other types. */
  counter: bigint | null;
  ackedOwners: number;
  ackedFallbacks: number;
  /** False if the node could not tell whether an earlier attempt was applied. The change may then have taken effect twice. */
  retryChecked: boolean;
}

/** A node cannot report a list that is too long to decode, so the client checks the limit. */
function limited<T>(given: Iterable<T>, name: string): T[] {
  const items = toList(given, name);
  if (items.length > CHANGE_ITEMS) throw tooLarge("Items", items.length, CHANGE_ITEMS);
  return items;
}

const toElements = (given: Iterable<Bytes>, name: string) => limited(given, name).map((element) => toBuffer(element, "An element"));

function toAmount(given: number | bigint, name: string, opposite: string): bigint {
  if (given < 0) throw new ArgumentError(`${name} cannot be negative. Use ${opposite} instead.`);
  return toU64(given, name);
}

/** @internal */
export function toOperation(change: Change | FieldChange, isField = false): Operation {
  if (typeof change === "object" && change !== null && Object.keys(change).length === 1) {
    if ("increment" in change) return { kind: "Increment", by: toAmount(change.increment, "increment", "decrement") };
    if ("decrement" in change) return { kind: "Decrement", by: toAmount(change.decrement, "decrement", "increment") };
    if ("add" in change) return { kind: "Add", elements: toElements(change.add, "add") };
    if ("remove" in change) return { kind: "Remove", elements: toElements(change.remove, "remove") };
    if ("assign" in change) return { kind: "Assign", value: toBuffer(change.assign, "assign") };
    if ("clear" in change && change.clear) return { kind: "Clear" };
    if ("fields" in change && !isField && typeof change.fields === "object" && change.fields !== null) {
      const entries = limited(fieldsOf(change.fields), "fields");
      const changes = entries.map(([name, each]) => ({ name: toBuffer(name, "A field's name"), change: toOperation(each, true) }));
      return { kind: "Fields", changes };
    }
  }
  throw new ArgumentError(
    `A change must be an object with only one of increment, decrement, add, remove, assign and ${isField ? "clear" : "fields"}.`,
  );
}

function fieldsOf(given: Changes["fields"]): (readonly [Bytes, FieldChange])[] {
  const isIterable = Symbol.iterator in given;
  const entries = isIterable ? [...given] : Object.entries(given);
  if ((isIterable || isPlainObject(given)) && entries.every((entry) => Array.isArray(entry))) return entries;
  throw new ArgumentError("fields must be a plain object, a Map, or a list of pairs of a name and a change.");
}

/** @internal */
export function toCrdt(joined: Joined): Crdt {
  switch (joined.kind) {
    case "Counter":
      return { type: "counter", value: joined.negative ? -joined.magnitude : joined.magnitude };
    case "Set":
      return { type: "set", elements: joined.elements };
    case "Register":
      return { type: "register", values: joined.values };
    case "Map":
      return { type: "map", fields: joined.fields.map(({ name, value }) => ({ name, value: toCrdt(value) })) };
    case "Unknown":
      return { type: "unknown" };
  }
}

/** @internal */
export function toReadResult({ value, context, complete, writtenMs }: MergedDone): ReadResult {
  return { crdt: value && toCrdt(value), context: context ?? EMPTY, complete, writtenAtMs: writtenMs };
}

/** @internal */
export function toChangeResult({ value, ackedOwners, ackedFallbacks, retryChecked }: UpdateDone): ChangeResult {
  const crdt = value && toCrdt(value);
  return { counter: crdt?.type === "counter" ? crdt.value : null, ackedOwners, ackedFallbacks, retryChecked };
}
