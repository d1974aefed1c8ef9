// Generated from protocol/messages.json by `npm run generate`. Do not edit.
//
// An encoder returns the arrays that msgpack writes, and a decoder checks the arrays that it has read.

import * as read from "./read.ts";
import * as write from "./write.ts";

export type ClientGreeting =
  | { kind: "Hello"; body: Hello };

export function encodeClientGreeting(message: ClientGreeting): unknown[] {
  switch (message.kind) {
    case "Hello": return [1, ...encodeHello(message.body)];
  }
}

export interface Hello {
  protocolMin: number;
  protocolMax: number;
  features: bigint;
  auth: Buffer;
}

export function encodeHello(message: Hello): unknown[] {
  return [message.protocolMin, message.protocolMax, write.u64(message.features), message.auth];
}

export type Request =
  | { kind: "Put"; body: Put }
  | { kind: "Get"; body: Get }
  | { kind: "Delete"; body: Delete }
  | { kind: "List"; body: List }
  | { kind: "BatchPut"; body: BatchPut }
  | { kind: "BatchGet"; body: BatchGet }
  | { kind: "Update"; body: Update }
  | { kind: "InSession"; session: Buffer; request: Request }
  | { kind: "Topology" }
  | { kind: "BucketCreate"; body: BucketSet }
  | { kind: "BucketShow"; body: BucketRequest }
  | { kind: "BucketList" }
  | { kind: "LocalList"; list: CatalogList }
  | { kind: "BeginUpload"; body: BeginUpload }
  | { kind: "PlacePart"; body: PlacePart }
  | { kind: "PutPiece"; body: PutPiece }
  | { kind: "SealPart"; body: SealPart }
  | { kind: "FinishUpload"; body: FinishUpload }
  | { kind: "AbortUpload"; body: UploadRequest }
  | { kind: "GetRange"; body: GetRange }
  | { kind: "DiscardParts"; body: UploadRequest }
  | { kind: "GetVersions"; body: GetVersions }
  | { kind: "EditVersion"; body: EditVersion }
  | { kind: "ListDigests"; body: List }
  | { kind: "GetState"; body: GetState }
  | { kind: "BatchGetState"; body: BatchGetState }
  | { kind: "RecentKeys"; body: RecentKeys };

export function encodeRequest(message: Request): unknown[] {
  switch (message.kind) {
    case "Put": return [10, ...encodePut(message.body)];
    case "Get": return [11, ...encodeGet(message.body)];
    case "Delete": return [12, ...encodeDelete(message.body)];
    case "List": return [13, ...encodeList(message.body)];
    case "BatchPut": return [14, ...encodeBatchPut(message.body)];
    case "BatchGet": return [15, ...encodeBatchGet(message.body)];
    case "Update": return [16, ...encodeUpdate(message.body)];
    case "InSession": return [18, message.session, encodeRequest(message.request)];
    case "Topology": return [20];
    case "BucketCreate": return [30, ...encodeBucketSet(message.body)];
    case "BucketShow": return [32, ...encodeBucketRequest(message.body)];
    case "BucketList": return [33];
    case "LocalList": return [45, encodeCatalogList(message.list)];
    case "BeginUpload": return [50, ...encodeBeginUpload(message.body)];
    case "PlacePart": return [51, ...encodePlacePart(message.body)];
    case "PutPiece": return [52, ...encodePutPiece(message.body)];
    case "SealPart": return [53, ...encodeSealPart(message.body)];
    case "FinishUpload": return [55, ...encodeFinishUpload(message.body)];
    case "AbortUpload": return [56, ...encodeUploadRequest(message.body)];
    case "GetRange": return [57, ...encodeGetRange(message.body)];
    case "DiscardParts": return [83, ...encodeUploadRequest(message.body)];
    case "GetVersions": return [84, ...encodeGetVersions(message.body)];
    case "EditVersion": return [86, ...encodeEditVersion(message.body)];
    case "ListDigests": return [87, ...encodeList(message.body)];
    case "GetState": return [88, ...encodeGetState(message.body)];
    case "BatchGetState": return [89, ...encodeBatchGetState(message.body)];
    case "RecentKeys": return [90, ...encodeRecentKeys(message.body)];
  }
}

export interface Put {
  bucket: string;
  key: Buffer;
  value: Buffer;
  replaces: Replaces;
  options: Options;
  expiresAtMs: bigint | null;
  ttlMs: bigint | null;
  about: About;
}

export function encodePut(message: Put): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    message.value,
    encodeReplaces(message.replaces),
    encodeOptions(message.options),
    message.expiresAtMs === null ? null : write.u64(message.expiresAtMs),
    message.ttlMs === null ? null : write.u64(message.ttlMs),
    encodeAbout(message.about),
  ];
}

export type Replaces =
  | { kind: "Latest" }
  | { kind: "None" }
  | { kind: "Context"; context: Buffer }
  | { kind: "Revision"; revision: bigint }
  | { kind: "Version"; isNull: boolean; isMarker: boolean }
  | { kind: "OldVersion"; isNull: boolean; isMarker: boolean; beneath: bigint };

export function encodeReplaces(message: Replaces): unknown[] {
  switch (message.kind) {
    case "Latest": return [1];
    case "None": return [2];
    case "Context": return [3, message.context];
    case "Revision": return [4, write.u64(message.revision)];
    case "Version": return [5, message.isNull, message.isMarker];
    case "OldVersion": return [6, message.isNull, message.isMarker, write.u64(message.beneath)];
  }
}

export interface Options {
  operation: Buffer;
  r: number | null;
  w: number | null;
  strict: boolean;
  sloppy: boolean;
  deadlineMs: number;
  retry: boolean;
}

export function encodeOptions(message: Options): unknown[] {
  return [message.operation, message.r, message.w, message.strict, message.sloppy, message.deadlineMs, message.retry];
}

export interface About {
  writtenMs: bigint | null;
  description: Description | null;
  lock: Lock | null;
}

export function encodeAbout(message: About): unknown[] {
  return [
    message.writtenMs === null ? null : write.u64(message.writtenMs),
    message.description === null ? null : encodeDescription(message.description),
    message.lock === null ? null : encodeLock(message.lock),
  ];
}

export function decodeAbout(raw: unknown): About {
  const fields = read.array(raw);
  return {
    writtenMs: read.optional(fields[0], read.u64),
    description: read.optional(fields[1], decodeDescription),
    lock: read.optional(fields[2], decodeLock),
  };
}

export interface Description {
  contentType: string | null;
  tags: Tag[];
}

export function encodeDescription(message: Description): unknown[] {
  return [message.contentType, message.tags.map(encodeTag)];
}

export function decodeDescription(raw: unknown): Description {
  const fields = read.array(raw);
  return { contentType: read.optional(fields[0], read.text), tags: read.list(fields[1], decodeTag) };
}

export interface Tag {
  name: string;
  value: string;
}

export function encodeTag(message: Tag): unknown[] {
  return [message.name, message.value];
}

export function decodeTag(raw: unknown): Tag {
  const fields = read.array(raw);
  return { name: read.text(fields[0]), value: read.text(fields[1]) };
}

export interface Lock {
  retention: Retention | null;
  hold: boolean;
}

export function encodeLock(message: Lock): unknown[] {
  return [message.retention === null ? null : encodeRetention(message.retention), message.hold];
}

export function decodeLock(raw: unknown): Lock {
  const fields = read.array(raw);
  return { retention: read.optional(fields[0], decodeRetention), hold: read.bool(fields[1]) };
}

export interface Retention {
  mode: RetentionMode;
  untilMs: bigint;
}

export function encodeRetention(message: Retention): unknown[] {
  return [encodeRetentionMode(message.mode), write.u64(message.untilMs)];
}

export function decodeRetention(raw: unknown): Retention {
  const fields = read.array(raw);
  return { mode: decodeRetentionMode(fields[0]), untilMs: read.u64(fields[1]) };
}

export const RetentionModeTags = { Governance: 1, Compliance: 2 } as const;

export type RetentionMode = keyof typeof RetentionModeTags;

export function encodeRetentionMode(message: RetentionMode): unknown[] {
  return [RetentionModeTags[message]];
}

export function decodeRetentionMode(raw: unknown): RetentionMode {
  return read.name(raw, RetentionModeTags);
}

export interface Get {
  bucket: string;
  key: Buffer;
  options: Options;
  aboutOnly: boolean;
}

export function encodeGet(message: Get): unknown[] {
  return [write.bucketName(message.bucket), message.key, encodeOptions(message.options), message.aboutOnly];
}

export interface Delete {
  bucket: string;
  key: Buffer;
  replaces: Replaces;
  options: Options;
}

export function encodeDelete(message: Delete): unknown[] {
  return [write.bucketName(message.bucket), message.key, encodeReplaces(message.replaces), encodeOptions(message.options)];
}

export interface List {
  bucket: string;
  prefix: Buffer;
  after: Buffer | null;
  limit: number;
  partial: boolean;
  options: Options;
  delimiter: Buffer;
  quorum: boolean;
}

export function encodeList(message: List): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.prefix,
    message.after,
    message.limit,
    message.partial,
    encodeOptions(message.options),
    message.delimiter,
    message.quorum,
  ];
}

export interface BatchPut {
  bucket: string;
  items: PutItem[];
  options: Options;
  about: About[];
}

export function encodeBatchPut(message: BatchPut): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.items.map(encodePutItem),
    encodeOptions(message.options),
    message.about.map(encodeAbout),
  ];
}

export interface PutItem {
  key: Buffer;
  value: Buffer;
  replaces: Replaces;
  operation: Buffer;
  expiresAtMs: bigint | null;
  ttlMs: bigint | null;
}

export function encodePutItem(message: PutItem): unknown[] {
  return [
    message.key,
    message.value,
    encodeReplaces(message.replaces),
    message.operation,
    message.expiresAtMs === null ? null : write.u64(message.expiresAtMs),
    message.ttlMs === null ? null : write.u64(message.ttlMs),
  ];
}

export interface BatchGet {
  bucket: string;
  keys: Buffer[];
  options: Options;
  aboutOnly: boolean;
}

export function encodeBatchGet(message: BatchGet): unknown[] {
  return [write.bucketName(message.bucket), message.keys, encodeOptions(message.options), message.aboutOnly];
}

export interface Update {
  bucket: string;
  key: Buffer;
  change: Operation;
  options: Options;
  about: About;
  replaces: Buffer | null;
}

export function encodeUpdate(message: Update): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    encodeOperation(message.change),
    encodeOptions(message.options),
    encodeAbout(message.about),
    message.replaces,
  ];
}

export type Operation =
  | { kind: "Increment"; by: bigint }
  | { kind: "Decrement"; by: bigint }
  | { kind: "Add"; elements: Buffer[] }
  | { kind: "Remove"; elements: Buffer[] }
  | { kind: "Assign"; value: Buffer }
  | { kind: "Fields"; changes: FieldChange[] }
  | { kind: "Clear" }
  | { kind: "Join"; state: Buffer }
  | { kind: "Restore"; stamped: Buffer; expiresAtMs: bigint | null };

export function encodeOperation(message: Operation): unknown[] {
  switch (message.kind) {
    case "Increment": return [1, write.u64(message.by)];
    case "Decrement": return [2, write.u64(message.by)];
    case "Add": return [3, message.elements];
    case "Remove": return [4, message.elements];
    case "Assign": return [5, message.value];
    case "Fields": return [6, message.changes.map(encodeFieldChange)];
    case "Clear": return [7];
    case "Join": return [8, message.state];
    case "Restore": return [9, message.stamped, message.expiresAtMs === null ? null : write.u64(message.expiresAtMs)];
  }
}

export interface FieldChange {
  name: Buffer;
  change: Operation;
}

export function encodeFieldChange(message: FieldChange): unknown[] {
  return [message.name, encodeOperation(message.change)];
}

export interface BucketSet {
  bucket: Bucket;
}

export function encodeBucketSet(message: BucketSet): unknown[] {
  return [encodeBucket(message.bucket)];
}

export interface Bucket {
  name: string;
  settings: Settings;
}

export function encodeBucket(message: Bucket): unknown[] {
  return [write.bucketName(message.name), encodeSettings(message.settings)];
}

export function decodeBucket(raw: unknown): Bucket {
  const fields = read.array(raw);
  return { name: read.bucketName(fields[0]), settings: decodeSettings(fields[1]) };
}

export interface Settings {
  class: number;
  rule: MergeRule;
  r: number | null;
  w: number | null;
  ttlMs: bigint | null;
  state: State | null;
  revision: Revision | null;
  inlineBytes: number | null;
  lock: BucketLock | null;
  hasPolicy: boolean;
  quota: Quota | null;
}

export function encodeSettings(message: Settings): unknown[] {
  return [
    message.class,
    encodeMergeRule(message.rule),
    message.r,
    message.w,
    message.ttlMs === null ? null : write.u64(message.ttlMs),
    message.state === null ? null : encodeState(message.state),
    message.revision === null ? null : encodeRevision(message.revision),
    message.inlineBytes,
    message.lock === null ? null : encodeBucketLock(message.lock),
    message.hasPolicy,
    message.quota === null ? null : encodeQuota(message.quota),
  ];
}

export function decodeSettings(raw: unknown): Settings {
  const fields = read.array(raw);
  return {
    class: read.u8(fields[0]),
    rule: decodeMergeRule(fields[1]),
    r: read.optional(fields[2], read.u8),
    w: read.optional(fields[3], read.u8),
    ttlMs: read.optional(fields[4], read.u64),
    state: read.optional(fields[5], decodeState),
    revision: read.optional(fields[6], decodeRevision),
    inlineBytes: read.optional(fields[7], read.u32),
    lock: read.optional(fields[8], decodeBucketLock),
    hasPolicy: read.bool(read.orDefault(fields[9], false)),
    quota: read.optional(fields[10], decodeQuota),
  };
}

export const MergeRuleTags = { Siblings: 1, Counter: 2, Set: 3, Map: 4, LossyLww: 5, Register: 6, Consensus: 7 } as const;

export type MergeRule = keyof typeof MergeRuleTags;

export function encodeMergeRule(message: MergeRule): unknown[] {
  return [MergeRuleTags[message]];
}

export function decodeMergeRule(raw: unknown): MergeRule {
  return read.name(raw, MergeRuleTags);
}

export interface State {
  versioning: Versioning;
  createdMs: bigint;
  isDeleted: boolean;
}

export function encodeState(message: State): unknown[] {
  return [encodeVersioning(message.versioning), write.u64(message.createdMs), message.isDeleted];
}

export function decodeState(raw: unknown): State {
  const fields = read.array(raw);
  return { versioning: decodeVersioning(fields[0]), createdMs: read.u64(fields[1]), isDeleted: read.bool(fields[2]) };
}

export const VersioningTags = { Off: 1, Enabled: 2, Suspended: 3 } as const;

export type Versioning = keyof typeof VersioningTags;

export function encodeVersioning(message: Versioning): unknown[] {
  return [VersioningTags[message]];
}

export function decodeVersioning(raw: unknown): Versioning {
  return read.name(raw, VersioningTags);
}

export interface Revision {
  catalog: number;
  generation: bigint;
  number: bigint;
  isClosed: boolean;
}

export function encodeRevision(message: Revision): unknown[] {
  return [message.catalog, write.u64(message.generation), write.u64(message.number), message.isClosed];
}

export function decodeRevision(raw: unknown): Revision {
  const fields = read.array(raw);
  return { catalog: read.u32(fields[0]), generation: read.u64(fields[1]), number: read.u64(fields[2]), isClosed: read.bool(fields[3]) };
}

export interface BucketLock {
  defaultRetention: DefaultRetention | null;
}

export function encodeBucketLock(message: BucketLock): unknown[] {
  return [message.defaultRetention === null ? null : encodeDefaultRetention(message.defaultRetention)];
}

export function decodeBucketLock(raw: unknown): BucketLock {
  const fields = read.array(raw);
  return { defaultRetention: read.optional(fields[0], decodeDefaultRetention) };
}

export interface DefaultRetention {
  mode: RetentionMode;
  durationMs: bigint;
}

export function encodeDefaultRetention(message: DefaultRetention): unknown[] {
  return [encodeRetentionMode(message.mode), write.u64(message.durationMs)];
}

export function decodeDefaultRetention(raw: unknown): DefaultRetention {
  const fields = read.array(raw);
  return { mode: decodeRetentionMode(fields[0]), durationMs: read.u64(fields[1]) };
}

export interface Quota {
  bytes: bigint | null;
  versions: bigint | null;
}

export function encodeQuota(message: Quota): unknown[] {
  return [message.bytes === null ? null : write.u64(message.bytes), message.versions === null ? null : write.u64(message.versions)];
}

export function decodeQuota(raw: unknown): Quota {
  const fields = read.array(raw);
  return { bytes: read.optional(fields[0], read.u64), versions: read.optional(fields[1], read.u64) };
}

export interface BucketRequest {
  name: string;
}

export function encodeBucketRequest(message: BucketRequest): unknown[] {
  return [write.bucketName(message.name)];
}

export interface BeginUpload {
  bucket: string;
  key: Buffer;
  options: Options;
  ttlMs: bigint | null;
}

export function encodeBeginUpload(message: BeginUpload): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    encodeOptions(message.options),
    message.ttlMs === null ? null : write.u64(message.ttlMs),
  ];
}

export interface PlacePart {
  bucket: string;
  key: Buffer;
  upload: bigint;
  number: number;
  options: Options;
}

export function encodePlacePart(message: PlacePart): unknown[] {
  return [write.bucketName(message.bucket), message.key, write.u64(message.upload), message.number, encodeOptions(message.options)];
}

export interface PutPiece {
  bucket: string;
  key: Buffer;
  upload: bigint;
  place: PartPlace;
  piece: number;
  bytes: Buffer;
  options: Options;
}

export function encodePutPiece(message: PutPiece): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    write.u64(message.upload),
    encodePartPlace(message.place),
    message.piece,
    message.bytes,
    encodeOptions(message.options),
  ];
}

export interface PartPlace {
  id: bigint;
  number: number;
  partition: number;
  coding: Coding;
  holders: string[];
}

export function encodePartPlace(message: PartPlace): unknown[] {
  return [write.u64(message.id), message.number, message.partition, encodeCoding(message.coding), message.holders.map(write.nodeId)];
}

export function decodePartPlace(raw: unknown): PartPlace {
  const fields = read.array(raw);
  return {
    id: read.u64(fields[0]),
    number: read.u32(fields[1]),
    partition: read.u32(fields[2]),
    coding: decodeCoding(fields[3]),
    holders: read.list(fields[4], read.nodeId),
  };
}

export interface Coding {
  data: number;
  parity: number;
  pieceBytes: number;
}

export function encodeCoding(message: Coding): unknown[] {
  return [message.data, message.parity, message.pieceBytes];
}

export function decodeCoding(raw: unknown): Coding {
  const fields = read.array(raw);
  return { data: read.u8(fields[0]), parity: read.u8(fields[1]), pieceBytes: read.u32(fields[2]) };
}

export interface SealPart {
  bucket: string;
  key: Buffer;
  upload: bigint;
  place: PartPlace;
  length: number;
  options: Options;
}

export function encodeSealPart(message: SealPart): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    write.u64(message.upload),
    encodePartPlace(message.place),
    message.length,
    encodeOptions(message.options),
  ];
}

export interface FinishUpload {
  bucket: string;
  key: Buffer;
  upload: bigint;
  parts: Part[];
  replaces: Replaces;
  options: Options;
  expiresAtMs: bigint | null;
  ttlMs: bigint | null;
  about: About;
}

export function encodeFinishUpload(message: FinishUpload): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    write.u64(message.upload),
    message.parts.map(encodePart),
    encodeReplaces(message.replaces),
    encodeOptions(message.options),
    message.expiresAtMs === null ? null : write.u64(message.expiresAtMs),
    message.ttlMs === null ? null : write.u64(message.ttlMs),
    encodeAbout(message.about),
  ];
}

export interface Part {
  id: bigint;
  partition: number;
  coding: Coding;
  length: number;
  hash: Buffer;
}

export function encodePart(message: Part): unknown[] {
  return [write.u64(message.id), message.partition, encodeCoding(message.coding), message.length, message.hash];
}

export function decodePart(raw: unknown): Part {
  const fields = read.array(raw);
  return {
    id: read.u64(fields[0]),
    partition: read.u32(fields[1]),
    coding: decodeCoding(fields[2]),
    length: read.u32(fields[3]),
    hash: read.bytes16(fields[4]),
  };
}

export interface UploadRequest {
  bucket: string;
  key: Buffer;
  upload: bigint;
  options: Options;
}

export function encodeUploadRequest(message: UploadRequest): unknown[] {
  return [write.bucketName(message.bucket), message.key, write.u64(message.upload), encodeOptions(message.options)];
}

export interface GetRange {
  bucket: string;
  key: Buffer;
  upload: bigint;
  part: Part;
  offset: number;
  length: number;
  options: Options;
  unverified: boolean;
}

export function encodeGetRange(message: GetRange): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    write.u64(message.upload),
    encodePart(message.part),
    message.offset,
    message.length,
    encodeOptions(message.options),
    message.unverified,
  ];
}

export interface GetVersions {
  bucket: string;
  key: Buffer;
  revision: bigint | null;
  options: Options;
}

export function encodeGetVersions(message: GetVersions): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    message.revision === null ? null : write.u64(message.revision),
    encodeOptions(message.options),
  ];
}

export interface EditVersion {
  bucket: string;
  key: Buffer;
  revision: bigint;
  edit: VersionEdit;
  condition: bigint | null;
  options: Options;
}

export function encodeEditVersion(message: EditVersion): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    write.u64(message.revision),
    encodeVersionEdit(message.edit),
    message.condition === null ? null : write.u64(message.condition),
    encodeOptions(message.options),
  ];
}

export type VersionEdit =
  | { kind: "Remove" }
  | { kind: "Retag"; prefix: string; tags: Tag[] }
  | { kind: "Retain"; retention: Retention | null; bypass: boolean }
  | { kind: "Hold"; hold: boolean }
  | { kind: "RemoveBypassing" };

export function encodeVersionEdit(message: VersionEdit): unknown[] {
  switch (message.kind) {
    case "Remove": return [1];
    case "Retag": return [2, message.prefix, message.tags.map(encodeTag)];
    case "Retain": return [3, message.retention === null ? null : encodeRetention(message.retention), message.bypass];
    case "Hold": return [4, message.hold];
    case "RemoveBypassing": return [5];
  }
}

export interface GetState {
  bucket: string;
  key: Buffer;
  stored: boolean;
  options: Options;
  manifestsThrough: bigint | null;
}

export function encodeGetState(message: GetState): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.key,
    message.stored,
    encodeOptions(message.options),
    message.manifestsThrough === null ? null : write.u64(message.manifestsThrough),
  ];
}

export interface BatchGetState {
  bucket: string;
  keys: Buffer[];
  stored: boolean;
  options: Options;
}

export function encodeBatchGetState(message: BatchGetState): unknown[] {
  return [write.bucketName(message.bucket), message.keys, message.stored, encodeOptions(message.options)];
}

export interface RecentKeys {
  bucket: string;
  prefix: Buffer;
  position: Position | null;
  options: Options;
}

export function encodeRecentKeys(message: RecentKeys): unknown[] {
  return [
    write.bucketName(message.bucket),
    message.prefix,
    message.position === null ? null : encodePosition(message.position),
    encodeOptions(message.options),
  ];
}

export interface Position {
  buffer: bigint;
  offset: bigint;
}

export function encodePosition(message: Position): unknown[] {
  return [write.u64(message.buffer), write.u64(message.offset)];
}

export function decodePosition(raw: unknown): Position {
  const fields = read.array(raw);
  return { buffer: read.u64(fields[0]), offset: read.u64(fields[1]) };
}

export const CatalogListTags = { Buckets: 1, Tokens: 2, GatewayTokens: 3 } as const;

export type CatalogList = keyof typeof CatalogListTags;

export function encodeCatalogList(message: CatalogList): unknown[] {
  return [CatalogListTags[message]];
}

export type NodeGreeting =
  | { kind: "Welcome"; body: Welcome }
  | { kind: "Refused"; error: Failure };

export function decodeNodeGreeting(raw: unknown): NodeGreeting {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 2: return { kind: "Welcome", body: decodeWelcome(fields.slice(1)) };
    case 3: return { kind: "Refused", error: decodeFailure(fields[1]) };
    default: throw new read.MalformedError(`unknown NodeGreeting tag ${tag}`);
  }
}

export interface Welcome {
  protocol: number;
  features: bigint;
  node: string;
  clusterName: string;
  members: string[];
}

export function decodeWelcome(raw: unknown): Welcome {
  const fields = read.array(raw);
  return {
    protocol: read.u16(fields[0]),
    features: read.u64(fields[1]),
    node: read.nodeId(fields[2]),
    clusterName: read.text(fields[3]),
    members: read.list(read.orDefault(fields[4], []), read.nodeId),
  };
}

export const FailureTags = {
  Unavailable: 1,
  AppliedBelowW: 2,
  OutcomeUnknown: 3,
  Overloaded: 4,
  BadContext: 5,
  NoSuchBucket: 6,
  BucketExists: 7,
  InvalidArgument: 8,
  TooLarge: 9,
  TooManySiblings: 10,
  DeadlineExceeded: 11,
  WrongLayout: 12,
  Moved: 13,
  Damaged: 14,
  NotAllowed: 15,
  UnsupportedVersion: 16,
  Uncovered: 17,
  DiskFull: 18,
  Stopping: 19,
  Unauthenticated: 20,
  Forbidden: 21,
  NoSuchToken: 22,
  EarlierAttemptUnknown: 23,
  ClockSkew: 24,
  SessionUnmet: 25,
  LargeValue: 26,
  NoSuchUpload: 27,
  PartsMissing: 28,
  Replaced: 29,
  OldNode: 30,
  ChangeRefused: 31,
  MemoryFull: 32,
  ConditionFailed: 33,
  StaleOperation: 34,
  BucketNotEmpty: 35,
  BucketBeingRemoved: 36,
  NoSuchVersion: 37,
  TooManyVersions: 38,
  NeedsUpload: 39,
  BucketChanged: 45,
  Locked: 46,
  QuotaExceeded: 47,
} as const;

export type Failure =
  | { kind: "Unavailable"; needed: number; got: number; causes: OwnerFailure[] }
  | { kind: "AppliedBelowW"; needed: number; got: number; operation: Buffer; causes: OwnerFailure[] }
  | { kind: "OutcomeUnknown"; operation: Buffer }
  | { kind: "Overloaded"; retryAfterMs: number }
  | { kind: "BadContext"; reason: ContextReason }
  | { kind: "NoSuchBucket" }
  | { kind: "BucketExists" }
  | { kind: "InvalidArgument"; argument: Argument }
  | { kind: "TooLarge"; what: Limit; size: bigint; limit: bigint }
  | { kind: "TooManySiblings" }
  | { kind: "DeadlineExceeded" }
  | { kind: "WrongLayout" }
  | { kind: "Moved" }
  | { kind: "Damaged" }
  | { kind: "NotAllowed" }
  | { kind: "UnsupportedVersion"; min: number; max: number }
  | { kind: "Uncovered"; partitions: number }
  | { kind: "DiskFull" }
  | { kind: "Stopping" }
  | { kind: "Unauthenticated"; reason: AccessRefusal }
  | { kind: "Forbidden"; needed: Needed }
  | { kind: "NoSuchToken" }
  | { kind: "EarlierAttemptUnknown"; operation: Buffer; refusal: Failure }
  | { kind: "ClockSkew"; skewMs: bigint }
  | { kind: "SessionUnmet"; heard: number; of: number; causes: OwnerFailure[] }
  | { kind: "LargeValue" }
  | { kind: "NoSuchUpload" }
  | { kind: "PartsMissing"; numbers: number[] }
  | { kind: "Replaced" }
  | { kind: "OldNode"; node: string }
  | { kind: "ChangeRefused"; reason: ChangeRefusal }
  | { kind: "MemoryFull" }
  | { kind: "ConditionFailed"; revision: bigint }
  | { kind: "StaleOperation"; timeUs: bigint }
  | { kind: "BucketNotEmpty" }
  | { kind: "BucketBeingRemoved"; rule: MergeRule; n: number }
  | { kind: "NoSuchVersion" }
  | { kind: "TooManyVersions" }
  | { kind: "NeedsUpload" }
  | { kind: "BucketChanged" }
  | { kind: "Locked" }
  | { kind: "QuotaExceeded"; what: QuotaKind; limit: bigint }
  | { kind: "Unknown"; tag: number };

export function decodeFailure(raw: unknown): Failure {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return {
      kind: "Unavailable",
      needed: read.u8(fields[1]),
      got: read.u8(fields[2]),
      causes: read.list(fields[3], decodeOwnerFailure),
    };
    case 2: return {
      kind: "AppliedBelowW",
      needed: read.u8(fields[1]),
      got: read.u8(fields[2]),
      operation: read.bytes16(fields[3]),
      causes: read.list(fields[4], decodeOwnerFailure),
    };
    case 3: return { kind: "OutcomeUnknown", operation: read.bytes16(fields[1]) };
    case 4: return { kind: "Overloaded", retryAfterMs: read.u32(fields[1]) };
    case 5: return { kind: "BadContext", reason: decodeContextReason(fields[1]) };
    case 6: return { kind: "NoSuchBucket" };
    case 7: return { kind: "BucketExists" };
    case 8: return { kind: "InvalidArgument", argument: decodeArgument(fields[1]) };
    case 9: return { kind: "TooLarge", what: decodeLimit(fields[1]), size: read.u64(fields[2]), limit: read.u64(fields[3]) };
    case 10: return { kind: "TooManySiblings" };
    case 11: return { kind: "DeadlineExceeded" };
    case 12: return { kind: "WrongLayout" };
    case 13: return { kind: "Moved" };
    case 14: return { kind: "Damaged" };
    case 15: return { kind: "NotAllowed" };
    case 16: return { kind: "UnsupportedVersion", min: read.u16(fields[1]), max: read.u16(fields[2]) };
    case 17: return { kind: "Uncovered", partitions: read.u32(fields[1]) };
    case 18: return { kind: "DiskFull" };
    case 19: return { kind: "Stopping" };
    case 20: return { kind: "Unauthenticated", reason: decodeAccessRefusal(fields[1]) };
    case 21: return { kind: "Forbidden", needed: decodeNeeded(fields[1]) };
    case 22: return { kind: "NoSuchToken" };
    case 23: return { kind: "EarlierAttemptUnknown", operation: read.bytes16(fields[1]), refusal: decodeFailure(fields[2]) };
    case 24: return { kind: "ClockSkew", skewMs: read.u64(fields[1]) };
    case 25: return {
      kind: "SessionUnmet",
      heard: read.u8(fields[1]),
      of: read.u8(fields[2]),
      causes: read.list(fields[3], decodeOwnerFailure),
    };
    case 26: return { kind: "LargeValue" };
    case 27: return { kind: "NoSuchUpload" };
    case 28: return { kind: "PartsMissing", numbers: read.list(fields[1], read.u32) };
    case 29: return { kind: "Replaced" };
    case 30: return { kind: "OldNode", node: read.text(fields[1]) };
    case 31: return { kind: "ChangeRefused", reason: decodeChangeRefusal(fields[1]) };
    case 32: return { kind: "MemoryFull" };
    case 33: return { kind: "ConditionFailed", revision: read.u64(fields[1]) };
    case 34: return { kind: "StaleOperation", timeUs: read.u64(fields[1]) };
    case 35: return { kind: "BucketNotEmpty" };
    case 36: return { kind: "BucketBeingRemoved", rule: decodeMergeRule(fields[1]), n: read.u8(fields[2]) };
    case 37: return { kind: "NoSuchVersion" };
    case 38: return { kind: "TooManyVersions" };
    case 39: return { kind: "NeedsUpload" };
    case 45: return { kind: "BucketChanged" };
    case 46: return { kind: "Locked" };
    case 47: return { kind: "QuotaExceeded", what: decodeQuotaKind(fields[1]), limit: read.u64(fields[2]) };
    default: return { kind: "Unknown", tag };
  }
}

export interface OwnerFailure {
  node: string;
  cause: OwnerCause;
}

export function decodeOwnerFailure(raw: unknown): OwnerFailure {
  const fields = read.array(raw);
  return { node: read.nodeId(fields[0]), cause: decodeOwnerCause(fields[1]) };
}

export const OwnerCauseTags = {
  Unreachable: 1,
  TimedOut: 2,
  Overloaded: 3,
  Damaged: 4,
  Refilling: 5,
  WrongLayout: 6,
  Stopping: 7,
  DiskFull: 8,
  NotAnOwner: 9,
  Oversized: 10,
  ClockSkew: 11,
  DiskError: 12,
  BucketClosed: 15,
  Stalled: 16,
  CatalogLost: 17,
  Undelivered: 18,
} as const;

export type OwnerCause = keyof typeof OwnerCauseTags | number;

export function decodeOwnerCause(raw: unknown): OwnerCause {
  return read.nameOrTag(raw, OwnerCauseTags);
}

export const ContextReasonTags = { Malformed: 1, Version: 2, Tag: 3, Key: 4 } as const;

export type ContextReason = keyof typeof ContextReasonTags | number;

export function decodeContextReason(raw: unknown): ContextReason {
  return read.nameOrTag(raw, ContextReasonTags);
}

export const ArgumentTags = {
  Malformed: 1,
  ReadQuorum: 2,
  WriteQuorum: 3,
  Deadline: 4,
  Class: 5,
  FixedSetting: 6,
  NothingToDelete: 7,
  Empty: 8,
  UnknownRequest: 9,
  Expired: 10,
  Token: 11,
  Rights: 12,
  StrictWriteQuorum: 13,
  TokenLimit: 14,
  Rule: 15,
  FieldKind: 16,
  Field: 17,
  Amount: 18,
  Session: 19,
  Part: 20,
  About: 21,
  Copies: 22,
  RevocationList: 23,
  Condition: 24,
  OperationTime: 25,
  Majority: 26,
  Versioning: 27,
  DefaultBucket: 28,
  TokenTime: 35,
  S3State: 36,
  InlineBytes: 37,
  NoObjectLock: 38,
  ObjectLock: 39,
  Retention: 40,
  LockedExpiry: 41,
  UnfinishedUpgrade: 42,
} as const;

export type Argument = keyof typeof ArgumentTags | number;

export function decodeArgument(raw: unknown): Argument {
  return read.nameOrTag(raw, ArgumentTags);
}

export const LimitTags = {
  Value: 1,
  Batch: 2,
  Page: 3,
  Answer: 4,
  Buckets: 5,
  Tokens: 6,
  Grants: 7,
  Record: 8,
  Mergeable: 9,
  Items: 10,
  Parts: 11,
  TokenBytes: 15,
} as const;

export type Limit = keyof typeof LimitTags | number;

export function decodeLimit(raw: unknown): Limit {
  return read.nameOrTag(raw, LimitTags);
}

export const AccessRefusalTags = { Nothing: 1, Wrong: 2, Expired: 3, Revoked: 4 } as const;

export type AccessRefusal = keyof typeof AccessRefusalTags | number;

export function decodeAccessRefusal(raw: unknown): AccessRefusal {
  return read.nameOrTag(raw, AccessRefusalTags);
}

export type Needed =
  | { kind: "Rights"; bucket: string; rights: number }
  | { kind: "Operator" }
  | { kind: "Unknown"; tag: number };

export function decodeNeeded(raw: unknown): Needed {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "Rights", bucket: read.bucketName(fields[1]), rights: read.u8(fields[2]) };
    case 2: return { kind: "Operator" };
    default: return { kind: "Unknown", tag };
  }
}

export type ChangeRefusal =
  | { kind: "UnderWay" }
  | { kind: "Outdated" }
  | { kind: "NothingToCancel" }
  | { kind: "NoMajority"; needed: number; got: number }
  | { kind: "NoMember"; node: string }
  | { kind: "Running"; node: string }
  | { kind: "BadLayout" }
  | { kind: "TooFewOwners"; bucket: string; needed: number }
  | { kind: "LostOwner"; node: string }
  | { kind: "NobodyLeft" }
  | { kind: "NotEncrypted"; node: string }
  | { kind: "Unknown"; tag: number };

export function decodeChangeRefusal(raw: unknown): ChangeRefusal {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "UnderWay" };
    case 2: return { kind: "Outdated" };
    case 3: return { kind: "NothingToCancel" };
    case 4: return { kind: "NoMajority", needed: read.u32(fields[1]), got: read.u32(fields[2]) };
    case 5: return { kind: "NoMember", node: read.text(fields[1]) };
    case 6: return { kind: "Running", node: read.text(fields[1]) };
    case 7: return { kind: "BadLayout" };
    case 8: return { kind: "TooFewOwners", bucket: read.text(fields[1]), needed: read.u8(fields[2]) };
    case 9: return { kind: "LostOwner", node: read.text(fields[1]) };
    case 10: return { kind: "NobodyLeft" };
    case 11: return { kind: "NotEncrypted", node: read.text(fields[1]) };
    default: return { kind: "Unknown", tag };
  }
}

export const QuotaKindTags = { Bytes: 1, Versions: 2 } as const;

export type QuotaKind = keyof typeof QuotaKindTags | number;

export function decodeQuotaKind(raw: unknown): QuotaKind {
  return read.nameOrTag(raw, QuotaKindTags);
}

export type Response =
  | { kind: "Error"; error: Failure }
  | { kind: "Done" }
  | { kind: "Put"; body: PutDone }
  | { kind: "Get"; body: GetDone }
  | { kind: "List"; body: ListDone }
  | { kind: "BatchPut"; body: BatchPutDone }
  | { kind: "BatchGet"; body: BatchGetDone }
  | { kind: "Update"; body: UpdateDone }
  | { kind: "Merged"; body: MergedDone }
  | { kind: "InSession"; session: Buffer; response: Response }
  | { kind: "Topology"; body: TopologyDone }
  | { kind: "Buckets"; body: Buckets }
  | { kind: "Placed"; body: Placed }
  | { kind: "Piece"; body: PieceDone }
  | { kind: "Sealed"; body: Sealed }
  | { kind: "Range"; body: RangeDone }
  | { kind: "Versions"; body: KeyVersions }
  | { kind: "Digests"; body: DigestPage }
  | { kind: "State"; body: KeyState }
  | { kind: "BatchState"; body: BatchStateDone }
  | { kind: "Recent"; body: RecentPage };

export function decodeResponse(raw: unknown): Response {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "Error", error: decodeFailure(fields[1]) };
    case 2: return { kind: "Done" };
    case 10: return { kind: "Put", body: decodePutDone(fields.slice(1)) };
    case 11: return { kind: "Get", body: decodeGetDone(fields.slice(1)) };
    case 13: return { kind: "List", body: decodeListDone(fields.slice(1)) };
    case 14: return { kind: "BatchPut", body: decodeBatchPutDone(fields.slice(1)) };
    case 15: return { kind: "BatchGet", body: decodeBatchGetDone(fields.slice(1)) };
    case 16: return { kind: "Update", body: decodeUpdateDone(fields.slice(1)) };
    case 17: return { kind: "Merged", body: decodeMergedDone(fields.slice(1)) };
    case 18: return { kind: "InSession", session: read.bytes(fields[1]), response: decodeResponse(fields[2]) };
    case 20: return { kind: "Topology", body: decodeTopologyDone(fields.slice(1)) };
    case 30: return { kind: "Buckets", body: decodeBuckets(fields.slice(1)) };
    case 51: return { kind: "Placed", body: decodePlaced(fields.slice(1)) };
    case 52: return { kind: "Piece", body: decodePieceDone(fields.slice(1)) };
    case 53: return { kind: "Sealed", body: decodeSealed(fields.slice(1)) };
    case 57: return { kind: "Range", body: decodeRangeDone(fields.slice(1)) };
    case 84: return { kind: "Versions", body: decodeKeyVersions(fields.slice(1)) };
    case 87: return { kind: "Digests", body: decodeDigestPage(fields.slice(1)) };
    case 88: return { kind: "State", body: decodeKeyState(fields.slice(1)) };
    case 89: return { kind: "BatchState", body: decodeBatchStateDone(fields.slice(1)) };
    case 90: return { kind: "Recent", body: decodeRecentPage(fields.slice(1)) };
    default: throw new read.MalformedError(`unknown Response tag ${tag}`);
  }
}

export interface PutDone {
  context: Buffer | null;
  dot: Dot;
  replaced: Dot[];
  ackedOwners: number;
  ackedFallbacks: number;
  needed: number;
  retryChecked: boolean;
  versioning: Versioning | null;
}

export function decodePutDone(raw: unknown): PutDone {
  const fields = read.array(raw);
  return {
    context: read.optional(fields[0], read.bytes),
    dot: decodeDot(fields[1]),
    replaced: read.list(fields[2], decodeDot),
    ackedOwners: read.u8(fields[3]),
    ackedFallbacks: read.u8(fields[4]),
    needed: read.u8(fields[5]),
    retryChecked: read.bool(read.orDefault(fields[6], true)),
    versioning: read.optional(fields[7], decodeVersioning),
  };
}

export interface Dot {
  actor: bigint;
  counter: bigint;
}

export function decodeDot(raw: unknown): Dot {
  const fields = read.array(raw);
  return { actor: read.u64(fields[0]), counter: read.u64(fields[1]) };
}

export interface GetDone {
  values: Value[];
  context: Buffer | null;
  complete: boolean;
  owners: number;
  fallbacks: number;
  needed: number;
}

export function decodeGetDone(raw: unknown): GetDone {
  const fields = read.array(raw);
  return {
    values: read.list(fields[0], decodeValue),
    context: read.optional(fields[1], read.bytes),
    complete: read.bool(fields[2]),
    owners: read.u8(fields[3]),
    fallbacks: read.u8(fields[4]),
    needed: read.u8(fields[5]),
  };
}

export interface Value {
  dot: Dot;
  value: Buffer;
  expiresAtMs: bigint | null;
  large: Manifest | null;
  about: About;
  leftOut: bigint | null;
}

export function decodeValue(raw: unknown): Value {
  const fields = read.array(raw);
  return {
    dot: decodeDot(fields[0]),
    value: read.bytes(fields[1]),
    expiresAtMs: read.optional(fields[2], read.u64),
    large: read.optional(fields[3], decodeManifest),
    about: decodeAbout(read.orDefault(fields[4], [null, null])),
    leftOut: read.optional(fields[5], read.u64),
  };
}

export interface Manifest {
  parts: Part[];
}

export function decodeManifest(raw: unknown): Manifest {
  const fields = read.array(raw);
  return { parts: read.list(fields[0], decodePart) };
}

export interface ListDone {
  items: Item[];
  next: Buffer | null;
  uncovered: number[];
  prefixes: Buffer[];
}

export function decodeListDone(raw: unknown): ListDone {
  const fields = read.array(raw);
  return {
    items: read.list(fields[0], decodeItem),
    next: read.optional(fields[1], read.bytes),
    uncovered: read.list(fields[2], read.u32),
    prefixes: read.list(read.orDefault(fields[3], []), read.bytes),
  };
}

export interface Item {
  key: Buffer;
  siblings: number;
  valueBytes: bigint;
}

export function decodeItem(raw: unknown): Item {
  const fields = read.array(raw);
  return { key: read.bytes(fields[0]), siblings: read.u32(fields[1]), valueBytes: read.u64(fields[2]) };
}

export interface BatchPutDone {
  outcomes: PutOutcome[];
}

export function decodeBatchPutDone(raw: unknown): BatchPutDone {
  const fields = read.array(raw);
  return { outcomes: read.list(fields[0], decodePutOutcome) };
}

export type PutOutcome =
  | { kind: "Done"; body: PutDone }
  | { kind: "Failed"; error: Failure };

export function decodePutOutcome(raw: unknown): PutOutcome {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "Done", body: decodePutDone(fields.slice(1)) };
    case 2: return { kind: "Failed", error: decodeFailure(fields[1]) };
    default: throw new read.MalformedError(`unknown PutOutcome tag ${tag}`);
  }
}

export interface BatchGetDone {
  outcomes: GetOutcome[];
}

export function decodeBatchGetDone(raw: unknown): BatchGetDone {
  const fields = read.array(raw);
  return { outcomes: read.list(fields[0], decodeGetOutcome) };
}

export type GetOutcome =
  | { kind: "Done"; body: GetDone }
  | { kind: "Failed"; error: Failure }
  | { kind: "Merged"; body: MergedDone };

export function decodeGetOutcome(raw: unknown): GetOutcome {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "Done", body: decodeGetDone(fields.slice(1)) };
    case 2: return { kind: "Failed", error: decodeFailure(fields[1]) };
    case 3: return { kind: "Merged", body: decodeMergedDone(fields.slice(1)) };
    default: throw new read.MalformedError(`unknown GetOutcome tag ${tag}`);
  }
}

export interface MergedDone {
  value: Joined | null;
  context: Buffer | null;
  complete: boolean;
  owners: number;
  fallbacks: number;
  needed: number;
  writtenMs: bigint | null;
}

export function decodeMergedDone(raw: unknown): MergedDone {
  const fields = read.array(raw);
  return {
    value: read.optional(fields[0], decodeJoined),
    context: read.optional(fields[1], read.bytes),
    complete: read.bool(fields[2]),
    owners: read.u8(fields[3]),
    fallbacks: read.u8(fields[4]),
    needed: read.u8(fields[5]),
    writtenMs: read.optional(fields[6], read.u64),
  };
}

export type Joined =
  | { kind: "Counter"; negative: boolean; magnitude: bigint }
  | { kind: "Set"; elements: Buffer[] }
  | { kind: "Map"; fields: JoinedField[] }
  | { kind: "Register"; values: Buffer[] }
  | { kind: "Unknown"; tag: number };

export function decodeJoined(raw: unknown): Joined {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 2: return { kind: "Counter", negative: read.bool(fields[1]), magnitude: read.u64(fields[2]) };
    case 3: return { kind: "Set", elements: read.list(fields[1], read.bytes) };
    case 4: return { kind: "Map", fields: read.list(fields[1], decodeJoinedField) };
    case 6: return { kind: "Register", values: read.list(fields[1], read.bytes) };
    default: return { kind: "Unknown", tag };
  }
}

export interface JoinedField {
  name: Buffer;
  value: Joined;
}

export function decodeJoinedField(raw: unknown): JoinedField {
  const fields = read.array(raw);
  return { name: read.bytes(fields[0]), value: decodeJoined(fields[1]) };
}

export interface UpdateDone {
  dot: Dot;
  ackedOwners: number;
  ackedFallbacks: number;
  needed: number;
  retryChecked: boolean;
  value: Joined | null;
}

export function decodeUpdateDone(raw: unknown): UpdateDone {
  const fields = read.array(raw);
  return {
    dot: decodeDot(fields[0]),
    ackedOwners: read.u8(fields[1]),
    ackedFallbacks: read.u8(fields[2]),
    needed: read.u8(fields[3]),
    retryChecked: read.bool(read.orDefault(fields[4], true)),
    value: read.optional(fields[5], decodeJoined),
  };
}

export interface TopologyDone {
  clusterName: string;
  node: string;
  nodes: Node[];
  layoutName: LayoutLabel;
  layout: Buffer;
  partitions: number;
  timeMs: bigint;
}

export function decodeTopologyDone(raw: unknown): TopologyDone {
  const fields = read.array(raw);
  return {
    clusterName: read.text(fields[0]),
    node: read.nodeId(fields[1]),
    nodes: read.list(fields[2], decodeNode),
    layoutName: decodeLayoutLabel(fields[3]),
    layout: read.bytes(fields[4]),
    partitions: read.u32(fields[5]),
    timeMs: read.u64(read.orDefault(fields[6], 0)),
  };
}

export interface Node {
  id: string;
  name: string;
  zone: string;
  weight: number;
  peerAddress: string;
  clientAddress: string;
  adminAddress: string;
  up: boolean;
}

export function decodeNode(raw: unknown): Node {
  const fields = read.array(raw);
  return {
    id: read.nodeId(fields[0]),
    name: read.text(fields[1]),
    zone: read.text(fields[2]),
    weight: read.u16(fields[3]),
    peerAddress: read.text(fields[4]),
    clientAddress: read.text(fields[5]),
    adminAddress: read.text(fields[6]),
    up: read.bool(fields[7]),
  };
}

export interface LayoutLabel {
  lineage: bigint;
  version: bigint;
  hash: Buffer;
}

export function decodeLayoutLabel(raw: unknown): LayoutLabel {
  const fields = read.array(raw);
  return { lineage: read.u64(fields[0]), version: read.u64(fields[1]), hash: read.bytes32(fields[2]) };
}

export interface Buckets {
  buckets: Bucket[];
}

export function decodeBuckets(raw: unknown): Buckets {
  const fields = read.array(raw);
  return { buckets: read.list(fields[0], decodeBucket) };
}

export interface Placed {
  place: PartPlace;
}

export function decodePlaced(raw: unknown): Placed {
  const fields = read.array(raw);
  return { place: decodePartPlace(fields[0]) };
}

export interface PieceDone {
  hash: Buffer;
}

export function decodePieceDone(raw: unknown): PieceDone {
  const fields = read.array(raw);
  return { hash: read.bytes16(fields[0]) };
}

export interface Sealed {
  part: Part;
}

export function decodeSealed(raw: unknown): Sealed {
  const fields = read.array(raw);
  return { part: decodePart(fields[0]) };
}

export interface RangeDone {
  bytes: Buffer;
}

export function decodeRangeDone(raw: unknown): RangeDone {
  const fields = read.array(raw);
  return { bytes: read.bytes(fields[0]) };
}

export interface KeyVersions {
  key: Buffer;
  versions: KeyVersion[];
}

export function decodeKeyVersions(raw: unknown): KeyVersions {
  const fields = read.array(raw);
  return { key: read.bytes(fields[0]), versions: read.list(fields[1], decodeKeyVersion) };
}

export interface KeyVersion {
  value: Value;
  isNull: boolean;
  isMarker: boolean;
  addedMs: bigint;
}

export function decodeKeyVersion(raw: unknown): KeyVersion {
  const fields = read.array(raw);
  return {
    value: decodeValue(fields[0]),
    isNull: read.bool(fields[1]),
    isMarker: read.bool(fields[2]),
    addedMs: read.u64(read.orDefault(fields[3], 0)),
  };
}

export interface DigestPage {
  items: KeyDigest[];
  next: Buffer | null;
  uncovered: number[];
}

export function decodeDigestPage(raw: unknown): DigestPage {
  const fields = read.array(raw);
  return {
    items: read.list(fields[0], decodeKeyDigest),
    next: read.optional(fields[1], read.bytes),
    uncovered: read.list(read.orDefault(fields[2], []), read.u32),
  };
}

export interface KeyDigest {
  key: Buffer;
  digest: Buffer | null;
  valueBytes: bigint;
}

export function decodeKeyDigest(raw: unknown): KeyDigest {
  const fields = read.array(raw);
  return { key: read.bytes(fields[0]), digest: read.optional(fields[1], read.bytes16), valueBytes: read.u64(fields[2]) };
}

export interface KeyState {
  digest: Buffer;
  versions: KeyVersion[];
  merged: Joined | null;
  context: Buffer | null;
  hidesExpiry: boolean;
}

export function decodeKeyState(raw: unknown): KeyState {
  const fields = read.array(raw);
  return {
    digest: read.bytes16(fields[0]),
    versions: read.list(fields[1], decodeKeyVersion),
    merged: read.optional(fields[2], decodeJoined),
    context: read.optional(fields[3], read.bytes),
    hidesExpiry: read.bool(read.orDefault(fields[4], false)),
  };
}

export interface BatchStateDone {
  outcomes: StateOutcome[];
}

export function decodeBatchStateDone(raw: unknown): BatchStateDone {
  const fields = read.array(raw);
  return { outcomes: read.list(fields[0], decodeStateOutcome) };
}

export type StateOutcome =
  | { kind: "Done"; body: KeyState }
  | { kind: "Failed"; error: Failure };

export function decodeStateOutcome(raw: unknown): StateOutcome {
  const fields = read.array(raw);
  const tag = read.u32(fields[0]);
  switch (tag) {
    case 1: return { kind: "Done", body: decodeKeyState(fields.slice(1)) };
    case 2: return { kind: "Failed", error: decodeFailure(fields[1]) };
    default: throw new read.MalformedError(`unknown StateOutcome tag ${tag}`);
  }
}

export interface RecentPage {
  keys: Buffer[];
  position: Position;
  isGap: boolean;
  hasMore: boolean;
}

export function decodeRecentPage(raw: unknown): RecentPage {
  const fields = read.array(raw);
  return {
    keys: read.list(fields[0], read.bytes),
    position: decodePosition(fields[1]),
    isGap: read.bool(fields[2]),
    hasMore: read.bool(fields[3]),
  };
}
