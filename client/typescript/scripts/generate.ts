// Writes src/wire/messages.ts: a type for each message, encoders for those that the client sends, and decoders for those that it receives.

import { writeFileSync } from "node:fs";
import { camelCase, definitionOf, elementOf, isEnumeration, reachableFrom } from "./schema.ts";
import type { Definition, Field, Variant } from "./schema.ts";

export const TARGET = new URL("../src/wire/messages.ts", import.meta.url);

const COLUMNS = 140;

const HEADER = `// Generated from protocol/messages.json by \`npm run generate\`. Do not edit.
//
// An encoder returns the arrays that msgpack writes, and a decoder checks the arrays that it has read.

import * as read from "./read.ts";
import * as write from "./write.ts";`;

/** The TypeScript type of each primitive, its function in read.ts, and its function in write.ts if it needs one. */
const PRIMITIVES: Record<string, [type: string, reader: string, writer?: string]> = {
  u8: ["number", "u8"],
  u16: ["number", "u16"],
  u32: ["number", "u32"],
  u64: ["bigint", "u64", "u64"],
  bool: ["boolean", "bool"],
  text: ["string", "text"],
  bytes: ["Buffer", "bytes"],
  key: ["Buffer", "bytes"],
  "bytes[16]": ["Buffer", "bytes16"],
  "bytes[32]": ["Buffer", "bytes32"],
  "node id": ["string", "nodeId", "nodeId"],
  "bucket name": ["string", "bucketName", "bucketName"],
};

/** Names that would hide a global of JavaScript. */
const RENAMED: Record<string, string> = { Error: "Failure" };

const nameOf = (type: string) => RENAMED[type] ?? type;

/** Puts the items on one line if they fit, and otherwise each on its own. */
function wrapped(indent: string, open: string, items: string[], close: string): string {
  const pad = open.endsWith("{") ? " " : "";
  const line = `${indent}${open}${pad}${items.join(", ")}${pad}${close}`;
  return line.length <= COLUMNS ? line : [indent + open, ...items.map((item) => `${indent}  ${item},`), indent + close].join("\n");
}

function typeOf(type: string): string {
  if (type.endsWith("?")) return `${typeOf(type.slice(0, -1))} | null`;
  const element = elementOf(type);
  return element ? `${typeOf(element)}[]` : (PRIMITIVES[type]?.[0] ?? nameOf(type));
}

function encoderOf(type: string): string | undefined {
  const primitive = PRIMITIVES[type];
  return primitive ? primitive[2] && `write.${primitive[2]}` : `encode${nameOf(type)}`;
}

function encoded(type: string, value: string): string {
  if (type.endsWith("?")) {
    const present = encoded(type.slice(0, -1), value);
    return present === value ? value : `${value} === null ? null : ${present}`;
  }
  const element = elementOf(type);
  const encoder = encoderOf(element ?? type);
  if (encoder === undefined) return value;
  return element ? `${value}.map(${encoder})` : `${encoder}(${value})`;
}

function decoderOf(type: string): string {
  const primitive = PRIMITIVES[type];
  return primitive ? `read.${primitive[1]}` : `decode${nameOf(type)}`;
}

function decoded(field: Field, value: string): string {
  if (field.type.endsWith("?")) return `read.optional(${value}, ${decoderOf(field.type.slice(0, -1))})`;
  const raw = "default" in field ? `read.orDefault(${value}, ${JSON.stringify(field.default).replaceAll(",", ", ")})` : value;
  const element = elementOf(field.type);
  return element ? `read.list(${raw}, ${decoderOf(element)})` : `${decoderOf(field.type)}(${raw})`;
}

const declaredField = (field: Field) => `${camelCase(field.name)}: ${typeOf(field.type)}`;
const encodedFields = (fields: Field[] = []) => fields.map((field) => encoded(field.type, `message.${camelCase(field.name)}`));
const decodedFields = (first: number, fields: Field[] = []) =>
  fields.map((field, index) => `${camelCase(field.name)}: ${decoded(field, `fields[${first + index}]`)}`);

function declaredVariant({ name, struct, fields = [] }: Variant): string {
  return `{ ${[`kind: "${name}"`, ...(struct ? [`body: ${struct}`] : fields.map(declaredField))].join("; ")} }`;
}

function declaration(name: string, definition: Definition): string {
  const { fields, variants = [], open } = definition;
  if (fields) return [`export interface ${name} {`, ...fields.map((field) => `  ${declaredField(field)};`), "}"].join("\n");
  const tags = wrapped(
    "",
    `export const ${name}Tags = {`,
    variants.map((variant) => `${variant.name}: ${variant.tag}`),
    "} as const;",
  );
  if (isEnumeration(definition)) return `${tags}\n\nexport type ${name} = keyof typeof ${name}Tags${open ? " | number" : ""};`;
  const members = [...variants.map(declaredVariant), ...(open ? ['{ kind: "Unknown"; tag: number }'] : [])];
  const union = `export type ${name} =\n${members.map((member) => `  | ${member}`).join("\n")};`;
  // Callers see the codes of errors.
  return name === "Failure" ? `${tags}\n\n${union}` : union;
}

function encoderBody(name: string, definition: Definition): string[] {
  if (definition.fields) return [wrapped("  ", "return [", encodedFields(definition.fields), "];")];
  if (isEnumeration(definition)) return [`  return [${name}Tags[message]];`];
  const cases = (definition.variants ?? []).map(({ name: kind, tag, struct, fields }) => {
    const items = struct ? [`...encode${struct}(message.body)`] : encodedFields(fields);
    return wrapped("    ", `case "${kind}": return [`, [String(tag), ...items], "];");
  });
  return ["  switch (message.kind) {", ...cases, "  }"];
}

function decoderBody(name: string, definition: Definition): string[] {
  const { fields, variants = [], open } = definition;
  if (fields) return ["  const fields = read.array(raw);", wrapped("  ", "return {", decodedFields(0, fields), "};")];
  if (isEnumeration(definition)) return [`  return read.${open ? "nameOrTag" : "name"}(raw, ${name}Tags);`];
  const cases = variants.map((variant) => {
    const items = variant.struct ? [`body: decode${variant.struct}(fields.slice(1))`] : decodedFields(1, variant.fields);
    return wrapped("    ", `case ${variant.tag}: return {`, [`kind: "${variant.name}"`, ...items], "};");
  });
  const otherwise = open ? 'return { kind: "Unknown", tag };' : `throw new read.MalformedError(\`unknown ${name} tag \${tag}\`);`;
  const head = ["  const fields = read.array(raw);", "  const tag = read.u32(fields[0]);", "  switch (tag) {"];
  return [...head, ...cases, `    default: ${otherwise}`, "  }"];
}

/** The text of the generated file. */
export function generate(): string {
  const sent = reachableFrom(["ClientGreeting", "Request"]);
  const received = reachableFrom(["NodeGreeting", "Response"]);
  const blocks = [HEADER];
  for (const type of sent.union(received)) {
    const [name, definition] = [nameOf(type), definitionOf(type) ?? {}];
    blocks.push(declaration(name, definition));
    if (sent.has(type)) {
      blocks.push([`export function encode${name}(message: ${name}): unknown[] {`, ...encoderBody(name, definition), "}"].join("\n"));
    }
    if (received.has(type)) {
      blocks.push([`export function decode${name}(raw: unknown): ${name} {`, ...decoderBody(name, definition), "}"].join("\n"));
    }
  }
  return `${blocks.join("\n\n")}\n`;
}

if (import.meta.main) writeFileSync(TARGET, generate());
