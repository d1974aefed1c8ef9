// Opens a connection: TLS, or plaintext on loopback. The greeting, which holds the token, is sent after all checks.

import { once } from "node:events";
import { connect as connectTcp, isIP, type OnReadOpts, type Socket } from "node:net";
import { clearTimeout } from "node:timers";
import { connect as connectTls, type ConnectionOptions, TLSSocket } from "node:tls";
import { addressOf, type Endpoint, isLoopback } from "../config/endpoint.ts";
import { certifiedNode, type Identity, serverName } from "../config/identity.ts";
import { ConnectionError, RequestError } from "../errors.ts";
import { errorOf, isFinalRefusal, NOT_READ } from "../failures.ts";
import { timeLimit } from "../waiting.ts";
import type { AccessRefusal } from "../wire/messages.ts";
import { MalformedError } from "../wire/read.ts";
import { Connection, NO_GREETING } from "./connection.ts";

/** How long each step of opening a connection may take: TCP, TLS and the greeting. TLS may need two round trips. */
export const CONNECT_MS = 2000;

/** An idle connection is probed this often, so that a NAT or firewall keeps it, and a dropped one is closed. */
const KEEP_ALIVE_MS = 15_000;

/** A resolver waits five seconds for each name server that is down. */
const LOOKUP_MS = 12_000;

/** How a handshake fails if the port closes the connection, or answers in another protocol. */
const NO_TLS_CODES = /^(?:ECONNRESET|EPIPE|ERR_SSL_(?:WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG|UNEXPECTED_EOF_WHILE_READING))$/;

const CERTIFICATE_ALERTS: Record<string, AccessRefusal> = {
  CERTIFICATE_REVOKED: "Revoked",
  CERTIFICATE_EXPIRED: "Expired",
  CERTIFICATE_REQUIRED: "Nothing",
  BAD_CERTIFICATE: "Wrong",
  UNSUPPORTED_CERTIFICATE: "Wrong",
  CERTIFICATE_UNKNOWN: "Wrong",
  UNKNOWN_CA: "Wrong",
  // This one answers a certificate from another authority of the same name.
  DECRYPT_ERROR: "Wrong",
};

class NoTlsError extends Error {}

const CHECK_PORT = "Check that this is the node's client port, and not its HTTP port";
const NO_PLAINTEXT = `no node has greeted in plaintext. ${CHECK_PORT}. If it uses TLS, pass the option tls or configFile. ${NOT_READ}`;
const CANCELLED = "connecting was cancelled";

export interface Credentials {
  identity: Identity | undefined;
  token: string;
}

/** @throws ConnectionError, which says why the node cannot be used. */
export async function dial(endpoint: Endpoint, { identity, token }: Credentials, signal: AbortSignal): Promise<Connection> {
  const isLocal = isLoopback(endpoint.host);
  try {
    if (endpoint.transport === "plain" && !isLocal) throw new Error("plaintext is allowed only on loopback");
    const mayBePlain = endpoint.transport !== "tls" && isLocal;
    // TLS comes first even on loopback, so that a node with TLS behind a tunnel never gets the token in plaintext.
    if (identity !== undefined && endpoint.transport !== "plain") {
      try {
        return await open((onread) => secureSocket(endpoint, identity, onread), endpoint, token, signal);
      } catch (error) {
        if (!mayBePlain || !(error instanceof NoTlsError)) throw error;
      }
    }
    if (!mayBePlain) throw new Error(`TLS needs the cluster's authority.pem: pass the option tls or configFile. ${NOT_READ}`);
    return await open((onread) => connectTcp({ host: endpoint.host, port: endpoint.port, onread }), endpoint, token, signal);
  } catch (error) {
    const refusal = error instanceof RequestError ? error : certificateRefusal(error as Error);
    const mayBeDev = error instanceof NoTlsError && isLocal && endpoint.node !== undefined;
    const advice = mayBeDev ? ". For kv dev, leave out the node id" : "";
    throw new ConnectionError(`${addressOf(endpoint)}: ${refusal?.message ?? reasonOf(error as Error)}${advice}`, refusal);
  }
}

/** The error for a node's alert about the client's certificate. */
function certificateRefusal({ code = "" }: NodeJS.ErrnoException): RequestError | undefined {
  const reason = CERTIFICATE_ALERTS[code.split("_ALERT_")[1] ?? ""];
  return reason === undefined ? undefined : errorOf({ kind: "Unauthenticated", reason });
}

function reasonOf({ message, code = "" }: NodeJS.ErrnoException): string {
  // Node.js advises the system's certificate authorities, which this client never uses.
  if (message.includes("--use-system-ca"))
    return `its certificate has another authority (${code}). Check that tls.ca, or ca in the config file, is this cluster's authority.pem`;
  // OpenSSL's messages are long, and its codes say the same.
  return code.startsWith("ERR_SSL") || message === "" ? code : message;
}

async function handshake(socket: TLSSocket): Promise<void> {
  try {
    await once(socket, "secureConnect");
  } catch (error) {
    const { code = "" } = error as NodeJS.ErrnoException;
    throw NO_TLS_CODES.test(code) ? new NoTlsError(`the port does not answer in TLS (${code}). ${CHECK_PORT}`) : error;
  }
}

function secureSocket({ host, port, node }: Endpoint, identity: Identity, onread: OnReadOpts): Socket {
  // node:tls documents the option onread, but its declarations lack it.
  const options: ConnectionOptions & { onread: OnReadOpts } = {
    host,
    port,
    onread,
    ...(node !== undefined && { servername: serverName(node) }),
    secureContext: identity.context,
    ALPNProtocols: ["kvorum-client/1"],
    // Without this, NODE_TLS_REJECT_UNAUTHORIZED could turn the checks off.
    rejectUnauthorized: true,
    checkServerIdentity: (_, certificate) => identity.check(certificate, node),
  };
  return connectTls(options);
}

async function open(
  createSocket: (onread: OnReadOpts) => Socket,
  endpoint: Endpoint,
  token: string,
  signal: AbortSignal,
): Promise<Connection> {
  if (signal.aborted) throw new Error(CANCELLED);
  const connection = new Connection(createSocket);
  const { socket } = connection;
  const abort = () => socket.destroy(new Error(CANCELLED));
  const limit = (ms: number, missing: string) => timeLimit(ms, () => socket.destroy(new Error(`no ${missing} within ${ms} ms`)));
  let timer = isIP(endpoint.host) === 0 ? limit(LOOKUP_MS, "address for the name") : limit(CONNECT_MS, "answer");
  const beginStep = () => {
    clearTimeout(timer);
    timer = limit(CONNECT_MS, "answer");
  };
  socket.once("lookup", beginStep).once("connect", beginStep).once("secureConnect", beginStep);
  signal.addEventListener("abort", abort);
  try {
    const isSecure = socket instanceof TLSSocket;
    await (isSecure ? handshake(socket) : once(socket, "connect"));
    if (!isSecure && !isLoopback(socket.remoteAddress ?? "")) throw new Error("plaintext is allowed only on loopback");
    socket.setNoDelay().setKeepAlive(true, KEEP_ALIVE_MS);
    const expected = (isSecure ? certifiedNode(socket.getPeerCertificate()) : undefined) ?? endpoint.node;
    const { node } = await connection.greet(token);
    if (expected !== undefined && node !== expected) throw new Error(`another node answered: ${node}`);
    return connection;
  } catch (error) {
    socket.destroy();
    const { cause, message, code } = error as NodeJS.ErrnoException;
    const isForeign = cause instanceof MalformedError || message === NO_GREETING || code === "ECONNRESET";
    throw isForeign && connection.isPlain ? new Error(NO_PLAINTEXT) : error;
  } finally {
    clearTimeout(timer);
    socket.off("lookup", beginStep).off("connect", beginStep).off("secureConnect", beginStep);
    signal.removeEventListener("abort", abort);
  }
}

/** One error for the failures of several nodes. */
export function unreachable(summary: string, failures: ConnectionError[]): ConnectionError {
  const refusals = failures.flatMap((failure) => failure.refusal ?? []);
  const reasons = failures.map((failure) => failure.message.replace(/\.$/, ""));
  const refusal = refusals.find(isFinalRefusal) ?? refusals.find((each) => each.code === "Unauthenticated") ?? refusals[0];
  return new ConnectionError(`${summary}${reasons.length > 0 ? ": " : ""}${reasons.join("; ")}.`, refusal);
}
