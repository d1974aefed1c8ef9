// Reads protocol/messages.json, reduced to the messages that this client uses.

import { readFileSync } from "node:fs";

export interface Field {
  name: string;
  type: string;
  default?: unknown;
}

export interface Variant {
  tag: number;
  name: string;
  struct?: string;
  fields?: Field[];
}

export interface Definition {
  fields?: Field[];
  variants?: Variant[];
  open?: boolean;
}

const described = JSON.parse(readFileSync(new URL("../../../protocol/messages.json", import.meta.url), "utf8")) as Record<
  string,
  Definition
>;

function select(choice: string, names: string): Definition {
  const variants = names.split(/\s+/).map((name) => {
    const variant = described[choice]?.variants?.find((each) => each.name === name);
    if (variant === undefined) throw new Error(`${choice} has no variant ${name}`);
    return variant;
  });
  return { variants };
}

const definitions: Record<string, Definition> = {
  ...described,
  ClientGreeting: select("Greeting", "Hello"),
  NodeGreeting: select("Greeting", "Welcome Refused"),
  Request: select(
    "Request",
    `Put Get Delete List BatchPut BatchGet Update InSession Topology BucketCreate BucketShow BucketList LocalList BeginUpload PlacePart
     PutPiece SealPart FinishUpload AbortUpload GetRange DiscardParts GetVersions EditVersion ListDigests
     GetState BatchGetState RecentKeys`,
  ),
  Response: select(
    "Response",
    `Error Done Put Get List BatchPut BatchGet Update Merged InSession Topology Buckets Placed Piece Sealed Range Versions Digests
     State BatchState Recent`,
  ),
};

/** The definition of a struct or choice. A primitive type has none. */
export function definitionOf(type: string): Definition | undefined {
  return definitions[type];
}

/** The element type of a list type such as `[Dot]`. */
export function elementOf(type: string): string | undefined {
  return /^\[(.*)\]$/.exec(type)?.[1];
}

/** Whether a choice has only variants without fields, so that a name can stand for each. */
export function isEnumeration({ variants }: Definition): boolean {
  return variants?.every((variant) => !variant.struct && !variant.fields) ?? false;
}

export function camelCase(name: string): string {
  return name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
}

/** The structs and choices that occur in these types, in the order of their first use. */
export function reachableFrom(types: string[], found = new Set<string>()): Set<string> {
  for (const type of types) {
    const name = type.replace(/[[\]?]/g, "");
    const definition = definitionOf(name);
    if (definition === undefined || found.has(name)) continue;
    found.add(name);
    const variants = definition.variants ?? [];
    const fields = [...(definition.fields ?? []), ...variants.flatMap((variant) => variant.fields ?? [])];
    reachableFrom([...variants.flatMap((variant) => variant.struct ?? []), ...fields.map((field) => field.type)], found);
  }
  return found;
}
