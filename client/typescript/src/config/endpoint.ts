// Endpoints, as in docs/use/clients.md: [quic://|tls://|plain://][ID@]HOST:PORT.

import { BlockList, isIP, isIPv6 } from "node:net";
import { ArgumentError } from "../errors.ts";
import { redacted } from "./text.ts";

export interface Endpoint {
  host: string;
  port: number;
  /** The id of the only node that may answer. */
  node: string | undefined;
  /** Undefined means TLS, or plaintext if a loopback port has no TLS or the client has no certificates. */
  transport: "plain" | "tls" | undefined;
}

/** What editors, shells and browsers leave around an endpoint. */
const AROUND = /^[\s"'`/]+|[\s"'`/]+$/g;

const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("::1", "ipv6");

export function isLoopback(host: string): boolean {
  return isIP(host) === 0 ? host === "localhost" : LOOPBACK.check(host, isIPv6(host) ? "ipv6" : "ipv4");
}

export function parseEndpoint(text: string): Endpoint {
  const [, scheme, id, address = ""] = /^(?:([^:@]*):\/\/)?(?:(.*)@)?(.*)$/s.exec(text.replace(AROUND, "").toLowerCase()) ?? [];
  const [, host = "", port = ""] = /^(.*):(\d{1,5})$/.exec(address) ?? [];
  // The text before the @ may be a password.
  const shown = redacted(scheme === undefined ? address : `${scheme}://${address}`);
  const invalid = (rule: string) => new ArgumentError(`The endpoint "${shown}" is invalid: ${rule}.`);
  if (scheme !== undefined && !["plain", "tls", "quic"].includes(scheme)) throw invalid("the scheme must be tls://, plain:// or none");
  if (Number(port) < 1 || Number(port) > 65_535) throw invalid("it must end in a colon and a port from 1 to 65535");
  if (id !== undefined && !/^[0-9a-f]{32}$/.test(id)) throw invalid("the text before the @ must be a node id of 32 hex digits");
  if (redacted(host) !== host) throw invalid("its host is an access token");
  const bracketed = /^\[(.*)\]$/.exec(host)?.[1];
  if (bracketed === undefined ? !/^[\w.-]{1,253}$/.test(host) : !isIPv6(bracketed) || bracketed.includes("%")) {
    throw invalid("the host must be a name, an IPv4 address, or an IPv6 address in brackets");
  }
  const transport = scheme === "plain" ? "plain" : (scheme ?? id) === undefined ? undefined : "tls";
  return { host: bracketed ?? host, port: Number(port), node: id, transport };
}

/** Parses endpoints that are separated by commas or blanks. */
export function parseEndpoints(text: string): Endpoint[] {
  const words = text.split(/[,\s"'`]+/).filter((word) => word !== "");
  return words.map(parseEndpoint);
}

export function addressOf({ host, port }: Endpoint): string {
  return `${host.includes(":") ? `[${host}]` : host}:${port}`;
}

export function isSameEndpoint(one: Endpoint, other: Endpoint): boolean {
  return addressOf(one) === addressOf(other) && one.node === other.node;
}
