// The public API of the package.

/// <reference types="node" preserve="true" />

export type { BucketSettings, CreateBucketOptions, MergeRule } from "./bucket-settings.ts";
export type { Bucket } from "./bucket.ts";
export { type Client, connect } from "./client.ts";
export type { ConnectOptions, TlsOptions } from "./config/settings.ts";
export type { Change, ChangeResult, Crdt, FieldChange, ReadResult } from "./crdt.ts";
export * from "./errors.ts";
export type { UploadSource } from "./large/source.ts";
export type { Lease } from "./lease.ts";
export type { DefaultRetention, Retention, RetentionMode } from "./lock.ts";
export type * from "./options.ts";
export type { GetResult, HistoryEntry, ListedKey, Manifest, Outcome, Page, Version, WriteResult } from "./results.ts";
export { Session } from "./session.ts";
export type { Watch, WatchEvent } from "./watch/watch.ts";
export { createOperationId } from "./wire/operation-id.ts";
