// The client's side of TLS: the cluster's CA as the only root, an optional client certificate, and the revoked certificates.

import { createPrivateKey, X509Certificate } from "node:crypto";
import { checkServerIdentity, createSecureContext, type PeerCertificate, type SecureContext } from "node:tls";
import { ArgumentError } from "../errors.ts";
import { hasSkippedList, pemBlocks } from "./text.ts";

/** PEM text, and the option or file that it came from. */
export interface Pem {
  text: string;
  origin: string;
}

export interface IdentityTexts {
  ca: Pem;
  cert: Pem | undefined;
  key: Pem | undefined;
  crl: Pem | undefined;
}

const DER_SEQUENCE = 0x30;

/** The only DNS name in a node's certificate. */
export function serverName(node: string): string {
  return `${node}.node.kvorum.internal`;
}

/** The id of the node that a certificate names. */
export function certifiedNode(certificate: PeerCertificate): string | undefined {
  return /^DNS:([0-9a-f]{32})\.node\.kvorum\.internal$/.exec(certificate.subjectaltname ?? "")?.[1];
}

export class Identity {
  readonly context: SecureContext;
  readonly #revoked: Set<bigint>;

  constructor({ ca, cert, key, crl }: IdentityTexts) {
    if (!cert !== !key) throw new ArgumentError("A client certificate and its key belong together. Give both, or neither.");
    const roots = certificates(ca);
    const own = cert && key && { cert: certificates(cert).join(""), key: privateKey(key) };
    // OpenSSL accepts a key of another type than the certificate's, and then shows no certificate.
    if (own && !new X509Certificate(own.cert).checkPrivateKey(createPrivateKey(own.key ?? ""))) {
      throw new ArgumentError(`${key.origin} is not the key of the certificate in ${cert.origin}.`);
    }
    try {
      this.context = createSecureContext({ minVersion: "TLSv1.3", ca: roots, ...own });
    } catch (error) {
      throw new ArgumentError(`The certificate in ${(cert ?? ca).origin} cannot be used: ${(error as Error).message}.`);
    }
    this.#revoked = new Set(crl && revokedSerials(crl));
  }

  /** Checks a certificate whose chain is verified. Without `node`, the certificate of any node will do. */
  check(certificate: PeerCertificate, node: string | undefined): Error | undefined {
    if (this.#revoked.has(BigInt(`0x${certificate.serialNumber}`))) return new Error("its certificate is revoked");
    const expected = node ?? certifiedNode(certificate);
    return expected === undefined ? new Error("its certificate is not a node's") : checkServerIdentity(serverName(expected), certificate);
  }
}

/** Parses each PEM block with this label. The parser's own error could quote a secret. */
function parseBlocks<T>(pem: Pem, label: string, parse: (der: Buffer, label: string) => T): T[] {
  const blocks = pemBlocks(pem.text, pem.origin, label);
  if (blocks.length === 0) throw new ArgumentError(`${pem.origin} must contain PEM text with BEGIN ${label}, not a path or other text.`);
  try {
    return blocks.map((block) => parse(block.der, block.label));
  } catch {
    throw new ArgumentError(`The ${label} in ${pem.origin} is damaged or encrypted. Copy it again from the cluster's files.`);
  }
}

function certificates(pem: Pem): string[] {
  return parseBlocks(pem, "CERTIFICATE", (der) => new X509Certificate(der).toString());
}

function privateKey(pem: Pem): string | Buffer | undefined {
  const [key] = parseBlocks(pem, "PRIVATE KEY", (der, label) => {
    const type = label.startsWith("EC ") ? "sec1" : label.startsWith("RSA ") ? "pkcs1" : "pkcs8";
    return createPrivateKey({ key: der, format: "der", type });
  });
  return key?.export({ format: "pem", type: "pkcs8" });
}

/** OpenSSL's own check would refuse every node of a CA that has no revocation list, so the client compares the serial numbers. */
function revokedSerials(pem: Pem): bigint[] {
  const lists = parseBlocks(pem, "X509 CRL", (der) => {
    if (derElements(der).length !== 1) throw new RangeError("a block has several lists");
    const signed = derElements(firstContent(firstContent(der)));
    // The third sequence lists the certificates, after the algorithm and the issuer (RFC 5280, section 5.1).
    const entries = signed.filter(({ tag }) => tag === DER_SEQUENCE)[2];
    return entries ? derElements(entries.content).map(({ content }) => BigInt(`0x${firstContent(content).toString("hex")}`)) : [];
  });
  if (hasSkippedList(pem.text, lists.length)) {
    throw new ArgumentError(
      `A revocation list in ${pem.origin} is damaged, or has another encoding. Copy the cluster's revoked.pem again.`,
    );
  }
  return lists.flat();
}

function firstContent(der: Buffer): Buffer {
  const [first] = derElements(der);
  if (first === undefined) throw new RangeError("an element is missing");
  return first.content;
}

function derElements(der: Buffer): { tag: number; content: Buffer }[] {
  const elements = [];
  for (let at = 0; at < der.length;) {
    const first = der.readUInt8(at + 1);
    const lengthBytes = Math.max(first - 0x80, 0);
    const start = at + 2 + lengthBytes;
    const end = start + (lengthBytes === 0 ? first : der.readUIntBE(at + 2, lengthBytes));
    if (end > der.length) throw new RangeError("an element is cut short");
    elements.push({ tag: der.readUInt8(at), content: der.subarray(start, end) });
    at = end;
  }
  return elements;
}
