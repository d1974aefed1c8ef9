// Reads text however an editor or a deployment tool has saved it: see "File encodings" in docs/use/clients.md.

import { createReadStream } from "node:fs";
import { buffer } from "node:stream/consumers";
import { ArgumentError } from "../errors.ts";

const FILE_BYTES = 16 * 1024 * 1024;

/** How PEM text begins in base64, as in a Kubernetes secret. */
const PEM_IN_BASE64 = btoa("-----BEGI");

/** Removes blanks, a byte order mark and one pair of quotes around a text. */
export function bare(text: string): string {
  const trimmed = text.trim();
  return /^(["']).*\1$/s.test(trimmed) ? trimmed.slice(1, -1).trim() : trimmed;
}

/** Decodes UTF-8, or UTF-16 with a byte order mark. */
export function decodeText(bytes: Uint8Array, origin: string): string {
  const mark = Buffer.from(bytes.subarray(0, 2)).toString("hex");
  const encoding = { fffe: "utf-16le", feff: "utf-16be" }[mark] ?? "utf-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes);
  } catch {
    throw new ArgumentError(`${origin} is not text. Save it as UTF-8.`);
  }
}

export async function readText(path: string): Promise<string> {
  let bytes: Buffer;
  try {
    bytes = await buffer(createReadStream(path, { end: FILE_BYTES }));
  } catch (error) {
    const { code = "unknown error" } = error as NodeJS.ErrnoException;
    // A setting that names a file may hold the secret itself by mistake.
    const isKey = path.includes("PRIVATE KEY") || path.includes(PEM_IN_BASE64);
    const shown = isKey ? "The key's file" : redacted(path);
    throw new ArgumentError(`${shown} cannot be read (${code}). Check its path and permissions.`);
  }
  if (bytes.length > FILE_BYTES) throw new ArgumentError(`${path} is too large: the limit is 16 MiB.`);
  return decodeText(bytes, path);
}

/** Hides anything that looks like an access token. */
export function redacted(text: string): string {
  return text.replace(/kvorum_[0-9a-f]{8}\w*/gi, "kvorum_...");
}

/** The contents of the PEM blocks whose label ends in `label`. They may be indented, quoted, or on one line. */
export function pemBlocks(text: string, origin: string, label: string): { label: string; der: Buffer }[] {
  const blocks = [...text.matchAll(/-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----/gs)];
  // A block that is skipped may be the list that revokes a node.
  if ((text.match(/-----(?:BEGIN|END)/g)?.length ?? 0) !== 2 * blocks.length) {
    throw new ArgumentError(`A PEM block in ${origin} is cut off. Copy it again from the cluster's files.`);
  }
  const wanted = blocks.filter(([, name = ""]) => name.endsWith(label));
  return wanted.map(([, name = "", body = ""]) => {
    const digits = body.replace(/\\[rn]|[\s"']/g, "");
    if (!/^[A-Za-z0-9+/]*=*$/.test(digits))
      throw new ArgumentError(`The ${label} in ${origin} is damaged or commented out, or is encrypted.`);
    return { label: name, der: Buffer.from(digits, "base64") };
  });
}

/**
 * Whether a text has traces of more revocation lists than were found: a damaged first or last line, or a list that was appended
 * in another encoding. UTF-16 read as UTF-8 has NULs, and two dashes of UTF-8 read as UTF-16 are U+2D2D.
 */
export function hasSkippedList(text: string, found: number): boolean {
  const lines = text.match(/CRL-/g)?.length ?? 0;
  return lines !== 2 * found || text.includes("\0") || text.includes("\u2d2d");
}
