// Opens a connection: plaintext on loopback, TLS everywhere else. The greeting, which holds the token, is sent after all checks.

import { once } from "node:events";
import { connect as connectTcp, type OnReadOpts, type Socket } from "node:net";
import { connect as connectTls, type ConnectionOptions, TLSSocket } from "node:tls";
import { addressOf, type Endpoint, isLoopback } from "../config/endpoint.ts";
import { certifiedNode, type Identity, serverName } from "../config/identity.ts";
import { ConnectionError, RequestError } from "../errors.ts";
import { errorOf } from "../failures.ts";
import { Connection } from "./connection.ts";

/** How long opening a connection may take, including the greeting. */
export const CONNECT_MS = 2000;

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
    if (endpoint.transport !== "tls" && isLocal) {
      try {
        return await open((onread) => connectTcp({ host: endpoint.host, port: endpoint.port, onread }), endpoint, token, signal);
      } catch (error) {
        // A port that wants TLS ends a plaintext connection.
        if (identity === undefined || endpoint.transport === "plain" || error instanceof RequestError) throw error;
      }
    }
    if (identity === undefined) throw new Error("TLS needs the cluster's authority.pem: pass the option tls or configFile");
    return await open((onread) => secureSocket(endpoint, identity, onread), endpoint, token, signal);
  } catch (error) {
    const { message, code = "" } = error as NodeJS.ErrnoException;
    const isRevoked = code.endsWith("ALERT_CERTIFICATE_REVOKED");
    const refusal = error instanceof RequestError ? error : isRevoked ? errorOf({ kind: "Unauthenticated", reason: "Revoked" }) : undefined;
    // OpenSSL's messages are long, and its codes say the same.
    const reason = refusal?.message ?? (code.startsWith("ERR_SSL") || message === "" ? code : message);
    throw new ConnectionError(`${addressOf(endpoint)}: ${reason}`, refusal);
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
  const timer = setTimeout(() => socket.destroy(new Error(`no answer within ${CONNECT_MS} ms`)), CONNECT_MS);
  signal.addEventListener("abort", abort);
  try {
    const isSecure = socket instanceof TLSSocket;
    await once(socket, isSecure ? "secureConnect" : "connect");
    if (!isSecure && !isLoopback(socket.remoteAddress ?? "")) throw new Error("plaintext is allowed only on loopback");
    socket.setNoDelay();
    const expected = (isSecure ? certifiedNode(socket.getPeerCertificate()) : undefined) ?? endpoint.node;
    const { node } = await connection.greet(token);
    if (expected !== undefined && node !== expected) throw new Error(`another node answered: ${node}`);
    return connection;
  } catch (error) {
    socket.destroy();
    throw error;
  } finally {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
  }
}

/** One error for the failures of several nodes. */
export function unreachable(summary: string, failures: ConnectionError[]): ConnectionError {
  const refusals = failures.flatMap((failure) => failure.refusal ?? []);
  const reasons = failures.map((failure) => failure.message.replace(/\.$/, ""));
  const refusal = refusals.find((each) => each.code === "Unauthenticated") ?? refusals[0];
  return new ConnectionError(`${summary}${reasons.length > 0 ? ": " : ""}${reasons.join("; ")}.`, refusal);
}
