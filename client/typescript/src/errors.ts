// The errors that callers see. Each says whether a write may have been applied.

/** The base class of every error of this package. */
export class KvorumError extends Error {
  /** True if it is certain that nothing was written. Otherwise the write may have taken effect, or may still do so. */
  notApplied = true;
  /** The id of a failed write, if its call takes one. Repeat the write with `{ operationId, retry: true }`, and it takes effect once. */
  operationId: Buffer | undefined;

  override get name(): string {
    return this.constructor.name;
  }
}

/** The client has refused an argument, a setting or a file, and has not sent it. A refused retry stays in doubt. */
export class ArgumentError extends KvorumError {}

/** No node could be reached. */
export class ConnectionError extends KvorumError {
  /** The error with which a node has refused the connection, if one has. */
  readonly refusal: RequestError | undefined;

  constructor(message: string, refusal?: RequestError) {
    super(message);
    this.refusal = refusal;
  }
}

/** No answer came in time. An unanswered write fails with {@link OutcomeUnknownError} instead. */
export class TimeoutError extends KvorumError {}

/** The call's signal was aborted. `cause` is the signal's reason. A write that was already sent may still be applied. */
export class AbortError extends KvorumError {
  constructor(signal: AbortSignal) {
    super("The operation was aborted.", { cause: signal.reason });
  }

  /** Programs tell aborts by this name, so it must outlast a bundler's renaming of the class. */
  override get name(): string {
    return "AbortError";
  }
}

/** The client was closed. A write that was already sent may still be applied. */
export class ClosedError extends KvorumError {
  constructor() {
    super("The client is closed.");
  }
}

/** A node's answer violates the protocol, or needs a later version of this client. */
export class ProtocolError extends KvorumError {}

/** The source of an upload has failed. `cause` is its error. */
export class SourceError extends KvorumError {}

/** The key of a download has no value. */
export class NoSuchKeyError extends KvorumError {}

/** The key of a download has several values, and the call has not chosen one. */
export class SiblingsError extends KvorumError {}

/** Another process holds the lease. */
export class LeaseHeldError extends KvorumError {
  /** The text with which the holder describes itself. */
  readonly holder: string;

  constructor(holder: string) {
    super(`The lease is held by ${holder}.`);
    this.holder = holder;
  }
}

/** The reason of a lost lease's signal. */
export class LeaseLostError extends KvorumError {}

/** What a {@link RequestError} says apart from its message. */
export interface RequestErrorFields {
  code: string;
  tag: number;
  reason?: string | undefined;
  reasonTag?: number | undefined;
}

/** An error of the protocol. The errors that programs usually handle have subclasses, and `code` tells all of them apart. */
export class RequestError extends KvorumError {
  /** The error's name in the specification, such as `"DiskFull"`. It is `"Unknown"` for an error of a later version. */
  readonly code: string;
  /** The error's number in the specification. */
  readonly tag: number;
  /** The name of the error's argument, reason or limit if it has one, such as `"NothingToDelete"`. */
  readonly reason: string | undefined;
  /** The number of that reason. */
  readonly reasonTag: number | undefined;

  constructor(message: string, fields: RequestErrorFields, options?: ErrorOptions) {
    super(message, options);
    this.code = fields.code;
    this.tag = fields.tag;
    this.reason = fields.reason;
    this.reasonTag = fields.reasonTag;
  }
}

/** The write may have been applied. If this error has an `operationId`, repeat the write with that and `retry: true`. */
export class OutcomeUnknownError extends RequestError {
  override notApplied = false;
}

/** The cluster cannot serve the request now, and the client's retries have run out. It may succeed later. */
export class UnavailableError extends RequestError {}

/** The key does not have the expected revision. */
export class ConditionFailedError extends RequestError {
  /** The key's revision, or 0 if it has no value. */
  readonly revision: bigint;

  constructor(message: string, fields: RequestErrorFields, revision: bigint) {
    super(message, fields);
    this.revision = revision;
  }

  /** JSON has no bigint, and a logger must not throw. */
  toJSON(): object {
    return { ...(this as object), revision: String(this.revision) };
  }
}

/** A node has found the request invalid. `reason` names the argument. */
export class InvalidArgumentError extends RequestError {}

/** Something is over its limit. `reason` names the limit. */
export class TooLargeError extends RequestError {}

/** The value is over 1 MiB, and the call has not asked for large values. */
export class LargeValueError extends RequestError {}

/** The bucket does not exist. */
export class NoSuchBucketError extends RequestError {}

/** A bucket of this name exists. */
export class BucketExistsError extends RequestError {}

/** The key has no version with this revision. */
export class NoSuchVersionError extends RequestError {}

/** The version has a legal hold or a running retention. */
export class LockedError extends RequestError {}

/** The bucket is at its quota. Deletes still work. */
export class QuotaExceededError extends RequestError {}

/** The token or certificate is missing, wrong, expired or revoked. */
export class UnauthenticatedError extends RequestError {}

/** The token does not allow the request. */
export class ForbiddenError extends RequestError {}
