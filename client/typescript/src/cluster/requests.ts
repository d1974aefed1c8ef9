// What routing and retries need to know about each kind of request.

import { ArgumentError, type KvorumError, ProtocolError } from "../errors.ts";
import { errorOf } from "../failures.ts";
import type { Options, Request, Response } from "../wire/messages.ts";

export type ResponseKind = Exclude<Response["kind"], "Error" | "InSession">;

/** The fields of the response of this kind. */
export type Body<Kind extends ResponseKind> = {
  [Each in Response as Each["kind"]]: Each extends { body: infer Fields } ? Fields : undefined;
}[Kind];

const WRITES = new Set<Request["kind"]>([
  "Put",
  "Delete",
  "BatchPut",
  "Update",
  "BucketCreate",
  "FinishUpload",
  "AbortUpload",
  "EditVersion",
]);

export function isWrite(request: Request): boolean {
  return WRITES.has(request.kind);
}

/** Whether the request moves megabytes, which may be slow on the network or the disk. */
export function isBulk({ kind }: Request): boolean {
  return kind === "PutPiece" || kind === "SealPart" || kind === "GetRange";
}

/** Whether the request is a step of a large transfer. A busy cluster slows these down, but does not fail them. */
export function isTransferStep(request: Request): boolean {
  return isBulk(request) || request.kind === "PlacePart" || request.kind === "FinishUpload";
}

/** The bucket and options of a data request. */
export function targetOf(request: Request): { bucket: string; options: Options } | undefined {
  return "body" in request && "options" in request.body ? request.body : undefined;
}

/** The bucket and key of a request that is routed to the key's owners. */
export function keyOf(request: Request): { bucket: string; key: Buffer } | undefined {
  switch (request.kind) {
    case "Put":
    case "Get":
    case "Delete":
    case "Update":
    case "GetState":
    case "GetVersions":
    case "EditVersion":
    case "BeginUpload":
    case "FinishUpload":
      return request.body;
    default:
      return undefined;
  }
}

/** A number that sends all requests for one part of a large value to the same node, and different parts to different nodes. */
export function partOf(request: Request): number | undefined {
  switch (request.kind) {
    case "PlacePart":
      return Number(BigInt.asUintN(32, request.body.upload)) + request.body.number;
    case "PutPiece":
    case "SealPart":
      return Number(BigInt.asUintN(32, request.body.upload)) + request.body.place.number;
    case "GetRange":
      return Number(BigInt.asUintN(32, request.body.part.id));
    default:
      return undefined;
  }
}

/** The error for a response of another kind than the expected one. */
export function unexpected(found: Response["kind"], expected: ResponseKind): KvorumError {
  if (found === "Merged" && expected === "Get") return new ArgumentError("The bucket holds CRDTs. Read them with read() or readMany().");
  if (found === "Get" && expected === "Merged") return new ArgumentError("The bucket holds no CRDTs. Read it with get() or getMany().");
  return new ProtocolError(`The node answered with ${found} instead of ${expected}.`);
}

/** Returns the fields of a response of the expected kind, and throws for any other. */
export function bodyOf<Kind extends ResponseKind>(response: Response, kind: Kind): Body<Kind> {
  if (response.kind === "Error") throw errorOf(response.error);
  if (response.kind !== kind) throw unexpected(response.kind, kind);
  return (response as { body?: unknown }).body as Body<Kind>;
}
