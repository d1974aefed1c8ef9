// Turns the protocol's errors, from section 10 of the specification, into the classes and messages that callers see.

import * as errors from "./errors.ts";
import { AccessRefusalTags, ArgumentTags, ContextReasonTags, FailureTags, LimitTags } from "./wire/messages.ts";
import type { AccessRefusal, Argument, ContextReason, Failure, Limit, Needed, OwnerFailure } from "./wire/messages.ts";

/** Returns the name of a node. */
export type NodeNames = (id: string) => string;

const CLASSES: Partial<Record<Failure["kind"], typeof errors.RequestError>> = {
  AppliedBelowW: errors.OutcomeUnknownError,
  OutcomeUnknown: errors.OutcomeUnknownError,
  EarlierAttemptUnknown: errors.OutcomeUnknownError,
  Unavailable: errors.UnavailableError,
  Overloaded: errors.UnavailableError,
  DeadlineExceeded: errors.UnavailableError,
  WrongLayout: errors.UnavailableError,
  Moved: errors.UnavailableError,
  Uncovered: errors.UnavailableError,
  Stopping: errors.UnavailableError,
  ClockSkew: errors.UnavailableError,
  SessionUnmet: errors.UnavailableError,
  StaleOperation: errors.UnavailableError,
  InvalidArgument: errors.InvalidArgumentError,
  TooLarge: errors.TooLargeError,
  LargeValue: errors.LargeValueError,
  NoSuchBucket: errors.NoSuchBucketError,
  BucketExists: errors.BucketExistsError,
  NoSuchVersion: errors.NoSuchVersionError,
  Locked: errors.LockedError,
  QuotaExceeded: errors.QuotaExceededError,
  Unauthenticated: errors.UnauthenticatedError,
  Forbidden: errors.ForbiddenError,
};

const RETRY = "Repeat it with this error's operationId and retry: true.";
const NO_BUCKET = "The bucket does not exist.";
const OTHER_RULE = "the call does not match the bucket's merge rule";
const DOWNLOAD = "Read it with download(), or get it with allowLarge: true.";

const MESSAGES: Partial<Record<Failure["kind"], string>> = {
  OutcomeUnknown: `The write may have been applied. ${RETRY}`,
  NoSuchBucket: `${NO_BUCKET} Create it with createBucket().`,
  BucketExists: "The bucket already exists.",
  TooManySiblings: "The key has too many siblings. Merge them with merge().",
  DeadlineExceeded: "The request timed out before anything was applied.",
  WrongLayout: "The nodes disagree about the layout. Try again.",
  Moved: "The data has moved to other nodes. Try again.",
  Damaged: "The data is corrupt, and no intact copy is reachable.",
  DiskFull: "The disks are full. Deletes still work.",
  Stopping: "The node is shutting down. Try again.",
  LargeValue: `The value is over 1 MiB. ${DOWNLOAD}`,
  NoSuchUpload: "The upload was aborted. Store the value again.",
  PartsMissing: "Parts of the value have too few fragments. Store the value again.",
  Replaced: "The value was replaced or deleted while it was read. Read the key again.",
  MemoryFull: "The node has no memory for another key. Existing keys can still be written.",
  StaleOperation: "The key has had too many newer writes, or this machine's clock is slow. Try again with a new operation id.",
  NoSuchVersion: "The key has no version with this revision.",
  TooManyVersions: "The key is at its limit of versions. Remove some with deleteVersion().",
  NeedsUpload: "The key's versions fill its record. Store this value with put().",
  Locked: "The version is protected by Object Lock.",
  QuotaExceeded: "The write would exceed the bucket's quota. Delete values, or have the operator raise it.",
};

const REMEDIES: Partial<Record<Argument, string>> = {
  ReadQuorum: "r must be from 1 to the bucket's number of replicas",
  WriteQuorum: "w must be from 1 to the bucket's number of replicas",
  StrictWriteQuorum: "a strict write cannot use a lower w than the bucket's",
  NothingToDelete: "the key has no value to delete",
  Empty: "a batch, a page and a change each need at least one item",
  Expired: "expiresAtMs is in the past",
  Rule: `${OTHER_RULE}. Use put() for values, and change() for the bucket's type of CRDT`,
  FieldKind: "the map's field has another type",
  Field: "a field name is empty or appears twice",
  Amount: "the counter would overflow 64 bits",
  Session: "the session's token is invalid",
  About: "the content type and tags may total 4,096 bytes, without control characters or empty names",
  Copies: "a value over 1 MiB needs a bucket with at least 3 replicas",
  Condition: "a condition needs a bucket with the rule consensus",
  OperationTime: "use an id from createOperationId(), and check that the clock is not over a minute fast",
  Majority: "a consensus bucket has at least 3 replicas and always uses a majority, so leave out r and w",
  Versioning: "versions need a bucket with the rule consensus",
  NoObjectLock: "a retention or a legal hold needs a value in a bucket with objectLock",
  ObjectLock: "a bucket with objectLock needs versioning, and has no time to live",
  Retention: "a retention lasts at most 10 years in compliance mode, and 1,000 in governance mode",
  LockedExpiry: "a locked version cannot have a time to live",
  UnfinishedUpgrade: "the operator must first run kv cluster upgrade finish",
};

const LIMITS: Partial<Record<Limit, string>> = {
  Value: "The value has too many bytes",
  Batch: "The batch has too many items or bytes",
  Page: "The page has too many keys",
  Answer: "The answer would have too many bytes. Read fewer keys at a time",
};

/** Errors about missing credentials say this, because the user may have set them where the client has not looked. */
export const NOT_READ = "A client with explicit endpoints reads neither KVORUM_TOKEN nor the default config file";

const ACCESS_REFUSALS: Partial<Record<AccessRefusal, string>> = {
  Nothing: `The node needs a token or a client certificate. Pass token, configFile, or tls with cert and key, or set token_file in the config file. ${NOT_READ}.`,
  Wrong: "The access token or the client certificate is wrong. Check that it is for this cluster.",
  Expired: "The access token or the client certificate has expired. Connect with another.",
  Revoked: "The access token or the client certificate was revoked. Connect with another.",
};

const CONTEXT_FAULTS: Partial<Record<ContextReason, string>> = {
  Malformed: "is malformed",
  Version: "has a version that the node does not know",
  Tag: "was altered, is too old, or is from another cluster",
  Key: "belongs to another key or bucket",
};

/** In the order of their bits. */
const RIGHTS = ["read", "write", "admin", "unlock"];

function describeNeeded(needed: Needed): string {
  if (needed.kind === "Operator") return "No token allows this. Connect with the operator's client certificate.";
  if (needed.kind !== "Rights") return "The token does not allow this.";
  const rights = RIGHTS.filter((_, bit) => needed.rights & (1 << bit)).join(" and ");
  return `The token lacks ${rights} rights in the bucket ${needed.bucket}, or has them only for other key prefixes.`;
}

function listed(causes: OwnerFailure[], names: NodeNames): string {
  return causes.length === 0 ? "" : ` (${causes.map(({ node, cause }) => `${names(node)}: ${cause}`).join(", ")})`;
}

function describe(failure: Failure, names: NodeNames): string {
  switch (failure.kind) {
    case "Unavailable":
      return `Too few nodes are available: ${failure.got} of the ${failure.needed} needed${listed(failure.causes, names)}.`;
    case "AppliedBelowW":
      return `The write is stored on only ${failure.got} of the ${failure.needed} nodes needed${listed(failure.causes, names)}. ${RETRY}`;
    case "EarlierAttemptUnknown":
      return `An earlier attempt may have been applied. This one was refused: ${describe(failure.refusal, names)}`;
    case "Overloaded":
      return `The cluster is overloaded. Try again in ${failure.retryAfterMs} ms.`;
    case "BadContext":
      return `The context ${CONTEXT_FAULTS[failure.reason] ?? "was refused"}. Read the key again, and use that context.`;
    case "InvalidArgument":
      return `The request is invalid: ${REMEDIES[failure.argument] ?? failure.argument}.`;
    case "TooLarge":
      return `${LIMITS[failure.what] ?? `The limit ${failure.what} is exceeded`}: ${failure.size}, but at most ${failure.limit} are allowed.`;
    case "UnsupportedVersion":
      return `The node speaks protocol versions ${failure.min} to ${failure.max}. Upgrade this client.`;
    case "Uncovered":
      return `The listing would have gaps: ${failure.partitions} partitions have too few reachable replicas.`;
    case "Unauthenticated":
      return ACCESS_REFUSALS[failure.reason] ?? "Authentication failed. Connect with a valid token or certificate.";
    case "Forbidden":
      return describeNeeded(failure.needed);
    case "ClockSkew":
      return `The coordinator's clock is ${failure.skewMs} ms off.`;
    case "SessionUnmet":
      return `The versions that this session has seen are unreachable: ${failure.heard} of ${failure.of} nodes answered.`;
    case "OldNode":
      return `Node ${names(failure.node)} does not support this request. Upgrade or start it.`;
    case "ChangeRefused":
      return `The cluster cannot change its layout now (${failure.reason.kind}).`;
    case "ConditionFailed":
      return `The condition failed: the key ${failure.revision === 0n ? "has no value" : `is at revision ${failure.revision}`}.`;
    case "Unknown":
      return `The node returned error ${failure.tag}, which this client does not know. Upgrade the client.`;
    default:
      return MESSAGES[failure.kind] ?? `The node returned the error ${failure.kind}.`;
  }
}

function named<Name extends string>(reason: Name | number, tags: Record<Name, number>) {
  return typeof reason === "number" ? { reason: "Unknown", reasonTag: reason } : { reason, reasonTag: tags[reason] };
}

function reasonOf(failure: Failure) {
  switch (failure.kind) {
    case "InvalidArgument":
      return named(failure.argument, ArgumentTags);
    case "TooLarge":
      return named(failure.what, LimitTags);
    case "BadContext":
      return named(failure.reason, ContextReasonTags);
    case "Unauthenticated":
      return named(failure.reason, AccessRefusalTags);
    default:
      return undefined;
  }
}

/** Whether a write that got this answer may have been applied. */
export function leavesDoubt({ kind }: Failure): boolean {
  return kind === "AppliedBelowW" || kind === "OutcomeUnknown" || kind === "EarlierAttemptUnknown" || kind === "Unknown";
}

const origins = new WeakMap<errors.KvorumError, Failure>();

export function errorOf(failure: Failure, names: NodeNames = (id) => id): errors.RequestError {
  const message = describe(failure, names);
  const fields = { code: failure.kind, tag: failure.kind === "Unknown" ? failure.tag : FailureTags[failure.kind], ...reasonOf(failure) };
  const options = failure.kind === "EarlierAttemptUnknown" ? { cause: errorOf(failure.refusal, names) } : undefined;
  const error =
    failure.kind === "ConditionFailed"
      ? new errors.ConditionFailedError(message, fields, failure.revision)
      : new (CLASSES[failure.kind] ?? errors.RequestError)(message, fields, options);
  error.notApplied = !leavesDoubt(failure);
  origins.set(error, failure);
  return error;
}

/** The protocol's error from which a caught error was made, if any. */
export function failureOf(error: unknown): Failure | undefined {
  return error instanceof errors.KvorumError ? origins.get(error) : undefined;
}

/** Whether the credentials are revoked or expired. One node is enough to know that, because neither is ever undone. */
export function isFinalRefusal(error: unknown): boolean {
  const failure = failureOf(error);
  return failure?.kind === "Unauthenticated" && (failure.reason === "Revoked" || failure.reason === "Expired");
}

/** Whether a node that is stale or has lost its disk would give this error too, because it does not know the token or the bucket. */
export function needsMajority(error: unknown): boolean {
  const kind = failureOf(error)?.kind;
  return kind === "NoSuchBucket" || (kind === "Unauthenticated" && !isFinalRefusal(error));
}

/** The error of one attempt, without the node's remark about earlier ones. */
export function unwrapped(failure: Failure): Failure {
  return failure.kind === "EarlierAttemptUnknown" ? failure.refusal : failure;
}

export function tooLarge(what: Limit, size: number, limit: number): errors.RequestError {
  return errorOf({ kind: "TooLarge", what, size: BigInt(size), limit: BigInt(limit) });
}

/** The error of a write that an earlier attempt may have applied, whatever `error` says about the last one. */
export function inDoubt(error: errors.KvorumError, operation: Buffer): errors.KvorumError {
  let told = error;
  // These have a cause on the caller's side, which the advice to repeat the write would hide.
  if ([errors.AbortError, errors.ClosedError, errors.SourceError, errors.ArgumentError].some((kind) => error instanceof kind)) {
    error.notApplied = false;
  } else if (error.notApplied) {
    const refusal = failureOf(error);
    told = errorOf(refusal ? { kind: "EarlierAttemptUnknown", operation, refusal } : { kind: "OutcomeUnknown", operation });
    told.cause = error;
  }
  told.operationId = operation;
  return told;
}

function reword(error: Error, usual: string, better: string): void {
  error.message = error.message.replace(usual, () => better);
  if (error.stack) error.stack = error.stack.replace(usual, () => better);
}

/** Adds what a node's error leaves out: the name of the bucket, and its rule if that is known. */
export function nameBucket(error: Error, bucket: string, rule?: string): void {
  reword(error, NO_BUCKET, `The bucket ${bucket} does not exist.`);
  if (rule !== undefined) reword(error, OTHER_RULE, `the call does not match the rule "${rule}" of the bucket ${bucket}`);
}

/** Replaces the advice of an error, for a call that does not take the options that the usual advice names. */
export function advised(error: unknown, advice: string): unknown {
  if (!(error instanceof errors.KvorumError)) return error;
  reword(error, error instanceof errors.LargeValueError ? DOWNLOAD : RETRY, advice);
  error.operationId = undefined;
  return error;
}
