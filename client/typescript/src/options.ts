// The options of the calls of a bucket.

import type { Retention } from "./lock.ts";
import type { Version } from "./results.ts";
import type { Session } from "./session.ts";

/** A key, value, prefix or element. Text is stored as UTF-8. Do not change the bytes until the call has settled. */
export type Bytes = string | Uint8Array;

export interface CallOptions {
  /** Ends the call with an `AbortError`. */
  signal?: AbortSignal | undefined;
  /** The time limit, retries included: 1 to 60,000. In a call of several requests, it applies to each. The default is the client's. */
  timeoutMs?: number | undefined;
}

export interface QuorumOptions extends CallOptions {
  /** The read quorum. The default is the bucket's. */
  r?: number | undefined;
  /** The write quorum. The default is the bucket's. */
  w?: number | undefined;
  /** Only owners count towards the quorum, and a read completes read repair before it returns. */
  strict?: boolean | undefined;
  session?: Session | undefined;
}

export interface GetOptions extends QuorumOptions {
  /** Also returns values over 1 MiB. Their `value` is empty: pass the version to `download`. */
  allowLarge?: boolean | undefined;
}

export interface WriteOptions extends QuorumOptions {
  /** The id of the operation: that of an earlier error, or one from `createOperationId`. Never use it for a different write. */
  operationId?: Uint8Array | undefined;
  /** The operation was sent before, perhaps by another process. */
  retry?: boolean | undefined;
}

/** What a write replaces. Give at most one of these. Without any, it replaces the latest versions. */
export interface ReplaceOptions {
  /** Replaces exactly the versions that were read with this context. Concurrent writes remain as siblings. */
  context?: Uint8Array | undefined;
  /** Replaces nothing, so that the value becomes a sibling. */
  sibling?: boolean | undefined;
  /** In a consensus bucket: fails with `ConditionFailedError` unless the key has this revision. `0n` means that it has no value. */
  ifRevision?: bigint | undefined;
}

export interface ValueOptions {
  /** The time to live, by the cluster's clock. 0 means never, whatever the bucket's default. */
  ttlMs?: number | bigint | undefined;
  /** The expiry in milliseconds since 1970. It takes precedence over `ttlMs`. */
  expiresAtMs?: number | bigint | undefined;
  /** A media type such as `image/png`. */
  contentType?: string | undefined;
  /** User-defined metadata: up to 4,096 bytes with the content type. */
  tags?: Readonly<Record<string, string>> | undefined;
  /** In a bucket with Object Lock: protects the version, instead of the bucket's default retention. */
  retention?: Retention | undefined;
  /** In such a bucket: protects the version until the hold is lifted. */
  legalHold?: boolean | undefined;
}

export interface EditVersionOptions extends WriteOptions {
  /** Overrules a retention in governance mode. The token needs the right `unlock`. */
  bypassGovernance?: boolean | undefined;
}

export interface PutOptions extends WriteOptions, ReplaceOptions, ValueOptions {}

export interface DeleteOptions extends WriteOptions, Omit<ReplaceOptions, "sibling"> {}

export interface MergeOptions extends QuorumOptions, ValueOptions {}

/** One put of a batch. */
export interface PutItem extends ReplaceOptions, ValueOptions {
  key: Bytes;
  value: Bytes;
  /** The `operationId` of this item's error in an earlier batch. */
  operationId?: Uint8Array | undefined;
}

export interface ListOptions extends CallOptions {
  /** Lists only the keys that begin with this. */
  prefix?: Bytes | undefined;
  /** Lists only the keys after this one. */
  after?: Bytes | undefined;
  /** The most keys that one request fetches: 1 to 1,000, which is the default. */
  pageSize?: number | undefined;
  /** Asks a quorum of the owners, so that the listing reflects all acknowledged writes. */
  quorum?: boolean | undefined;
}

export interface PageOptions extends ListOptions {
  /** Groups the keys that contain this after the prefix into common `prefixes`, as in S3. */
  delimiter?: Bytes | undefined;
  /** Skips the partitions without a reachable owner instead of failing. Each page names them in `uncovered`. */
  partial?: boolean | undefined;
}

export interface DownloadOptions extends QuorumOptions {
  /** The version to read, from `get` with `allowLarge`, `getVersion` or a watch. The default is the key's only value. */
  version?: Version | undefined;
  /** The offset of the first byte. */
  start?: number | undefined;
  /** The offset after the last byte, as in `slice`. */
  end?: number | undefined;
}

export interface WatchOptions {
  /** Watches only the keys that begin with this. */
  prefix?: Bytes | undefined;
  /** Skips the keys that are unchanged since a watch's `state()` returned this, however long ago. It must be from the same bucket. */
  state?: Uint8Array | undefined;
  /** Ends the watch with an `AbortError`. */
  signal?: AbortSignal | undefined;
}

export interface LeaseOptions {
  /** How long the lease outlasts a holder that has died: at least 1,000. The default is 15,000. */
  ttlMs?: number | undefined;
  /** False fails at once with `LeaseHeldError` if the lease is held. The default is to wait. */
  wait?: boolean | undefined;
  /** Ends the wait. It has no effect once the lease is acquired. */
  signal?: AbortSignal | undefined;
}
