// Loads the golden vectors of the messages that this client uses.

import { readdirSync, readFileSync } from "node:fs";
import { camelCase, definitionOf, elementOf, type Field, isEnumeration } from "../scripts/schema.ts";

export const DIRECTORY = new URL("../../../protocol/vectors/", import.meta.url);

export interface Vector {
  name: string;
  /** The generated choice to which the message belongs. */
  type: "ClientGreeting" | "NodeGreeting" | "Request" | "Response";
  requestId: number;
  /** The message as the generated types represent it. It is made from the vector's readable form, without the codecs. */
  message: unknown;
  /** The bodies, without the length. */
  body: Buffer;
  surplusBody: Buffer;
}

interface File {
  message?: string;
  frame: { tag: number; request_id: number };
  hex: string[];
  surplus_hex: string[];
}

function scalar(type: string, json: unknown): unknown {
  if (typeof json !== "string") return type === "u64" ? BigInt(json as number) : json;
  const [, prefix, text = ""] = /^(\w*):?(.*)$/s.exec(json) ?? [];
  if (prefix === "uint") return BigInt(text);
  if (prefix === "text") return text;
  const bytes = Buffer.from(text, prefix === "hex" ? "hex" : "latin1");
  return type === "node id" ? bytes.toString("hex") : type === "bucket name" ? bytes.toString() : bytes;
}

function struct(fields: Field[] = [], values: unknown[]): object {
  const entries = fields.map((field, index) => [
    camelCase(field.name),
    convert(field.type, index < values.length ? values[index] : field.default),
  ]);
  return Object.fromEntries(entries) as object;
}

function convert(type: string, json: unknown): unknown {
  if (type.endsWith("?")) return json === null ? null : convert(type.slice(0, -1), json);
  const element = elementOf(type);
  if (element) return (json as unknown[]).map((each) => convert(element, each));
  const definition = definitionOf(type);
  if (definition === undefined) return scalar(type, json);
  const values: unknown[] = Object.values(json as object);
  if (definition.fields) return struct(definition.fields, values);
  const [tag, ...rest] = values;
  const variant = definition.variants?.find((each) => each.tag === tag);
  if (isEnumeration(definition)) return variant?.name ?? tag;
  if (variant === undefined) return { kind: "Unknown", tag };
  return { kind: variant.name, ...(variant.struct ? { body: convert(variant.struct, rest) } : struct(variant.fields, rest)) };
}

const TYPES = { greeting: ["ClientGreeting", "NodeGreeting"], request: ["Request"], response: ["Response"] } as const;

function load(name: string): Vector[] {
  const file = JSON.parse(readFileSync(new URL(name, DIRECTORY), "utf8")) as File;
  if (file.message === undefined) return [];
  const { request_id: requestId, ...frame } = file.frame;
  const type = TYPES[file.message as keyof typeof TYPES].find((each) => definitionOf(each)?.variants?.some(({ tag }) => tag === frame.tag));
  const bodyOf = (lines: string[]) => Buffer.from(lines.join(""), "hex").subarray(4);
  return type
    ? [{ name, type, requestId, message: convert(type, frame), body: bodyOf(file.hex), surplusBody: bodyOf(file.surplus_hex) }]
    : [];
}

export const vectors = readdirSync(DIRECTORY)
  .filter((name) => name.endsWith(".json"))
  .flatMap(load);
