// The calls on the keys of one bucket. Each checks its arguments, and leaves routing and retries to the cluster.

import { performance } from "node:perf_hooks";
import type { Readable } from "node:stream";
import * as check from "./arguments.ts";
import { getBatch, putBatch, toBatch } from "./batch.ts";
import type { Cluster } from "./cluster/cluster.ts";
import { unexpected } from "./cluster/requests.ts";
import { type Change, type ChangeResult, type ReadResult, toChangeResult, toOperation, toReadResult } from "./crdt.ts";
import { ArgumentError, ConditionFailedError, NoSuchKeyError, SiblingsError } from "./errors.ts";
import { advised, errorOf, failureOf } from "./failures.ts";
import { inlined, type Location, piecesOf, streamOf } from "./large/download.ts";
import { INLINE_BYTES } from "./large/pieces.ts";
import { bytesSource, type Source, sourceOf, type UploadSource } from "./large/source.ts";
import { inlineBytes, store } from "./large/upload.ts";
import { Lease } from "./lease.ts";
import type { Retention } from "./lock.ts";
import type * as options from "./options.ts";
import type { Bytes } from "./options.ts";
import { EMPTY, toGetResult, toPage, toVersion, toWriteResult } from "./results.ts";
import type { GetResult, HistoryEntry, ListedKey, Outcome, Page, Version, WriteResult } from "./results.ts";
import { sleep, unlessAborted } from "./waiting.ts";
import { Watch } from "./watch/watch.ts";
import type { KeyVersion, Put, Request, VersionEdit } from "./wire/messages.ts";

const LIST = `${check.CALL} prefix after pageSize quorum`;

const NAMES = {
  call: check.optionNames(check.CALL),
  quorum: check.optionNames(check.QUORUM),
  get: check.optionNames(check.QUORUM, "allowLarge"),
  version: check.optionNames(check.CALL, "allowLarge"),
  write: check.optionNames(check.WRITE),
  editVersion: check.optionNames(check.WRITE, "bypassGovernance"),
  put: check.optionNames(check.WRITE, check.REPLACE, check.VALUE),
  delete: check.optionNames(check.WRITE, "context ifRevision"),
  merge: check.optionNames(check.QUORUM, check.VALUE),
  list: check.optionNames(LIST),
  pages: check.optionNames(LIST, "delimiter partial"),
  download: check.optionNames(check.QUORUM, "version start end"),
  watch: check.optionNames("prefix state signal"),
  lease: check.optionNames("ttlMs wait signal"),
};

/** How long `update` keeps trying while other writes intervene. */
const UPDATE_MS = 30_000;

const FOR_LARGE =
  "merge() and update() cannot read such a value. Use get() with allowLarge, download(), and put() with context or ifRevision.";

const hasManifest = ({ manifest }: Version) => manifest !== null;

/** A named set of keys. Get one from `client.bucket(name)`. */
export class Bucket {
  readonly name: string;
  readonly #cluster: Cluster;

  /** @internal */
  constructor(cluster: Cluster, name: string) {
    this.#cluster = cluster;
    this.name = check.checkBucketName(name);
  }

  /**
   * Reads all siblings of a key. A missing key is no error: it has no values.
   *
   * @throws LargeValueError if a value is over 1 MiB and `allowLarge` is not set.
   */
  async get(key: Bytes, given: options.GetOptions = {}): Promise<GetResult> {
    check.checkOptions(given, NAMES.get);
    const found = toGetResult(await this.#cluster.call(this.#getRequest(key, given, false), "Get", given));
    return found.versions.some(hasManifest) ? await this.#completeLarge(check.toKey(key), found, given) : found;
  }

  /** Reads only the metadata of a key's values, whatever their size. */
  async stat(key: Bytes, given: options.QuorumOptions = {}): Promise<Omit<GetResult, "values">> {
    check.checkOptions(given, NAMES.quorum);
    const { values: _, ...found } = toGetResult(await this.#cluster.call(this.#getRequest(key, given, true), "Get", given));
    return found;
  }

  /** Stores a value. By default it replaces the latest versions. A value over 1 MiB takes several requests, as in {@link upload}. */
  async put(key: Bytes, value: Bytes, given: options.PutOptions = {}): Promise<WriteResult> {
    const put = this.#putFields(key, value, given);
    const isSmall = put.value.length <= inlineBytes(this.#cluster, this.name);
    try {
      if (isSmall) return toWriteResult(await this.#cluster.call({ kind: "Put", body: put }, "Put", given));
    } catch (error) {
      if (failureOf(error)?.kind !== "NeedsUpload") throw error;
      // This refusal covers all attempts of this call.
      put.options.retry = given.retry ?? false;
    }
    return toWriteResult(await store(this.#cluster, put, bytesSource(put.value), given, isSmall));
  }

  /**
   * Deletes the latest versions of a key, or exactly those that were read with `context`.
   *
   * @throws InvalidArgumentError with the reason `"NothingToDelete"` if the key has no value.
   */
  async delete(key: Bytes, given: options.DeleteOptions = {}): Promise<WriteResult> {
    const body = check.checkWrite(given, NAMES.delete, () => {
      return { bucket: this.name, key: check.toKey(key), replaces: check.toReplaces(given), options: check.toOptions(given) };
    });
    return toWriteResult(await this.#cluster.call({ kind: "Delete", body }, "Put", given));
  }

  /**
   * Reads all siblings of a key, and replaces them with the value that `combine` returns. A concurrent write is not lost: it remains as
   * a sibling for the next merge. For a missing key, `combine` gets no values.
   *
   * The values may have up to 1 MiB. The new one has the expiry, content type and tags of the options, and not those of the old ones.
   *
   * @throws ConditionFailedError after a concurrent write in a consensus bucket, which has no siblings. Use {@link update} there.
   */
  async merge(key: Bytes, combine: (values: Buffer[]) => Bytes | Promise<Bytes>, given: options.MergeOptions = {}): Promise<WriteResult> {
    check.checkWrite(given, NAMES.merge, () => check.checkFunction(combine, "merge"));
    check.toAbout(given);
    // The caller may reuse its objects while the read runs.
    const write = { ...given, tags: { ...given.tags } };
    const { signal, timeoutMs, r, strict, session } = given;
    const { values, context } = await this.#readOld(key, { signal, timeoutMs, r, strict, session });
    return await this.#writeNew(key, await this.#compute(() => combine(values), signal), { ...write, context });
  }

  /**
   * Replaces a value in a consensus bucket with the result of `compute`, by compare-and-set. If another write intervenes, `compute` is
   * called again, for up to 30 seconds. The content type and tags are kept, and the value gets the bucket's time to live.
   * The old and the new value may have up to 1 MiB.
   */
  async update(
    key: Bytes,
    compute: (value: Buffer | null) => Bytes | Promise<Bytes>,
    given: options.CallOptions = {},
  ): Promise<WriteResult> {
    check.checkWrite(given, NAMES.call, () => check.checkFunction(compute, "update"));
    const endsAt = performance.now() + UPDATE_MS;
    for (let spread = 1; ; spread = Math.min(2 * spread, 4)) {
      const begunAt = performance.now();
      const { versions, revision } = await this.#readOld(key, given);
      const [old] = versions;
      // The S3 gateway's tags describe the old bytes.
      const tags = Object.fromEntries(Object.entries(old?.tags ?? {}).filter(([name]) => !name.startsWith(":")));
      const value = await this.#compute(() => compute(old?.value ?? null), given.signal);
      try {
        return await this.#writeNew(key, value, { ...given, ifRevision: revision, contentType: old?.contentType ?? undefined, tags });
      } catch (error) {
        if (!(error instanceof ConditionFailedError) || performance.now() >= endsAt) throw error;
      }
      // Longer pauses would favour the client that won last.
      await sleep(Math.min((performance.now() - begunAt) * spread, 200) * Math.random(), given.signal);
    }
  }

  /** Stores up to 1,024 values of up to 1 MiB each, and 16 MiB in all. Each succeeds or fails by itself. */
  async putMany(items: Iterable<options.PutItem>, given: options.WriteOptions = {}): Promise<Outcome<WriteResult>[]> {
    const batch = check.checkWrite(given, NAMES.write, () => toBatch(items, given));
    return await putBatch(this.#cluster, this.name, batch);
  }

  /** Reads up to 1,024 keys, and returns their outcomes in order. */
  async getMany(keys: Iterable<Bytes> & object, given: options.GetOptions = {}): Promise<Outcome<GetResult>[]> {
    check.checkOptions(given, NAMES.get);
    return await getBatch(this.#cluster, this.name, keys, given, (outcome, key) => {
      if (outcome.kind === "Merged") throw unexpected("Merged", "Get");
      const found = toGetResult(outcome.body);
      return found.versions.some(hasManifest) ? this.#completeLarge(key, found, given) : found;
    });
  }

  /** Changes a counter, set, register or map. A missing key starts as 0 or empty. */
  async change(key: Bytes, change: Change, given: options.WriteOptions = {}): Promise<ChangeResult> {
    const fields = check.checkWrite(given, NAMES.write, () => {
      return { key: check.toKey(key), change: toOperation(change), options: check.toOptions(given) };
    });
    const body = { bucket: this.name, ...fields, about: check.NO_METADATA, replaces: null };
    return toChangeResult(await this.#cluster.call({ kind: "Update", body }, "Update", given));
  }

  /** Reads a counter, set, register or map. */
  async read(key: Bytes, given: options.QuorumOptions = {}): Promise<ReadResult> {
    check.checkOptions(given, NAMES.quorum);
    return toReadResult(await this.#cluster.call(this.#getRequest(key, given, false), "Merged", given));
  }

  /** Reads up to 1,024 CRDTs, and returns their outcomes in order. */
  async readMany(keys: Iterable<Bytes> & object, given: options.QuorumOptions = {}): Promise<Outcome<ReadResult>[]> {
    check.checkOptions(given, NAMES.quorum);
    return await getBatch(this.#cluster, this.name, keys, given, (outcome) => {
      if (outcome.kind === "Done") throw unexpected("Get", "Merged");
      return toReadResult(outcome.body);
    });
  }

  /** Lists keys in byte order. A listing is not a snapshot, but a key that exists throughout is listed exactly once. */
  async *list(given: options.ListOptions = {}): AsyncGenerator<ListedKey, void> {
    check.checkOptions(given, NAMES.list);
    for await (const page of this.pages(given)) yield* page.keys;
  }

  /** Lists keys page by page, with their common prefixes if there is a `delimiter`. */
  async *pages(given: options.PageOptions = {}): AsyncGenerator<Page, void> {
    check.checkOptions(given, NAMES.pages);
    const fields = {
      bucket: this.name,
      prefix: check.toPrefix(given.prefix, "prefix"),
      delimiter: check.toPrefix(given.delimiter, "delimiter"),
      limit: check.checkInteger(given.pageSize ?? 1000, "pageSize", 0, 0xffff_ffff),
      partial: check.checkFlag(given.partial, "partial"),
      quorum: check.checkFlag(given.quorum, "quorum"),
    };
    let after = given.after === undefined ? null : check.toKeptKey(given.after);
    do {
      const page = await this.#cluster.call({ kind: "List", body: { ...fields, after, options: check.toOptions() } }, "List", given);
      after = page.next;
      yield toPage(page);
    } while (after !== null);
  }

  /** The metadata of a key's versions and delete markers in a consensus bucket, the newest first. */
  async versions(key: Bytes, given: options.CallOptions = {}): Promise<HistoryEntry[]> {
    const versions = await this.#history(check.toKey(key), null, given);
    return versions.map(({ value, isMarker }) => ({ ...toVersion(value), isDeleteMarker: isMarker }));
  }

  /**
   * Reads one version of a key's history.
   *
   * @throws NoSuchVersionError if the key has no such version, or that is a delete marker.
   * @throws LargeValueError if the value is over 1 MiB and `allowLarge` is not set.
   */
  async getVersion(
    key: Bytes,
    revision: bigint,
    given: Pick<options.GetOptions, "signal" | "timeoutMs" | "allowLarge"> = {},
  ): Promise<Version> {
    check.checkOptions(given, NAMES.version);
    const { allowLarge, ...call } = given;
    const [location, wanted] = [this.#locate(check.toKey(key)), check.toU64(revision, "A revision")];
    const found = (await this.#history(location.key, wanted, call)).find(({ value }) => value.dot.counter === wanted);
    if (found === undefined || found.isMarker) throw errorOf({ kind: "NoSuchVersion" });
    const version = await inlined(location, toVersion(found.value), call);
    if (hasManifest(version) && !allowLarge) throw errorOf({ kind: "LargeValue" });
    return version;
  }

  /** Permanently removes a version or delete marker. If it is the newest, the next one becomes current. */
  async deleteVersion(key: Bytes, revision: bigint, given: options.EditVersionOptions = {}): Promise<void> {
    await this.#editVersion(key, revision, given, (bypass) => ({ kind: bypass ? "RemoveBypassing" : "Remove" }));
  }

  /** Sets or removes the retention of a version. It throws `LockedError` if that would weaken a running one. */
  async setRetention(key: Bytes, revision: bigint, retention: Retention | null, given: options.EditVersionOptions = {}): Promise<void> {
    await this.#editVersion(key, revision, given, (bypass) => {
      return { kind: "Retain", retention: retention === null ? null : check.toRetention(retention), bypass };
    });
  }

  /** Places or lifts the legal hold of a version. Lifting it needs the right `unlock`. */
  async setLegalHold(key: Bytes, revision: bigint, hold: boolean, given: options.WriteOptions = {}): Promise<void> {
    await this.#editVersion(key, revision, given, () => {
      // A missing argument must not lift the hold.
      if (typeof hold !== "boolean") throw new ArgumentError("hold must be true or false.");
      return { kind: "Hold", hold };
    });
  }

  async #editVersion(
    key: Bytes,
    revision: bigint,
    given: options.EditVersionOptions,
    editOf: (bypass: boolean) => VersionEdit,
  ): Promise<void> {
    const fields = check.checkWrite(given, NAMES.editVersion, () => {
      const edit = editOf(check.checkFlag(given.bypassGovernance, "bypassGovernance"));
      return { key: check.toKey(key), revision: check.toU64(revision, "A revision"), edit, options: check.toOptions(given) };
    });
    const body = { bucket: this.name, ...fields, condition: null };
    // A consensus bucket gives the guarantees of a session by itself.
    await this.#cluster.call({ kind: "EditVersion", body }, "Put", { signal: given.signal, timeoutMs: given.timeoutMs });
  }

  /** Streams a value of up to 1 TiB into the cluster in bounded memory. It becomes visible once it is completely stored. */
  async upload(key: Bytes, from: UploadSource, given: options.PutOptions = {}): Promise<WriteResult> {
    let source: Source;
    try {
      source = sourceOf(from, given?.retry === true);
    } catch (error) {
      throw check.refusalOf(error, given);
    }
    try {
      return toWriteResult(await store(this.#cluster, this.#putFields(key, EMPTY, given), source, given));
    } finally {
      await source.close();
    }
  }

  /**
   * Streams a value of any size, or a range of it. A whole value is verified by its hashes before the stream ends.
   *
   * The stream fails with `NoSuchKeyError` if the key has no value, and with `SiblingsError` if it has several and no `version` is given.
   */
  download(key: Bytes, given: options.DownloadOptions = {}): Readable {
    check.checkOptions(given, NAMES.download);
    const location = this.#locate(check.toKeptKey(key));
    const { version, start = 0, end = Number.MAX_SAFE_INTEGER, ...read } = given;
    check.checkInteger(start, "start", 0, Number.MAX_SAFE_INTEGER);
    check.checkInteger(end, "end", 0, Number.MAX_SAFE_INTEGER);
    if (start > end) throw new ArgumentError(`start (${start}) is after end (${end}). Both are offsets, and end is not a length.`);
    if (version !== undefined && version?.manifest === undefined) throw new ArgumentError("version must be one of a result's versions.");
    const find = (signal: AbortSignal) => this.#onlyVersion(location.key, { ...read, signal });
    return streamOf(given.signal, async function* (signal) {
      yield* piecesOf(location, version ?? (await find(signal)), { signal, timeoutMs: read.timeoutMs }, start, end);
    });
  }

  /**
   * Delivers every key that begins with the prefix, and then each key's latest state at least once, deletes included.
   *
   * A watch may skip intermediate values and has no order across keys, but never goes back to a replaced value. It retries through node
   * failures, and throws only permanent errors such as `NoSuchBucketError`.
   */
  watch(given: options.WatchOptions = {}): Watch {
    check.checkOptions(given, NAMES.watch);
    return new Watch(this.#cluster, this.name, given);
  }

  /** Waits for the lease with this key, and renews it in the background. The bucket must have the rule consensus, and no versioning. */
  async acquireLease(key: Bytes, given: options.LeaseOptions = {}): Promise<Lease> {
    check.checkOptions(given, NAMES.lease);
    return await Lease.acquire(this.#cluster, this.name, check.toKeptKey(key), given);
  }

  #locate(key: Buffer): Location {
    return { cluster: this.#cluster, bucket: this.name, key };
  }

  #getRequest(key: Bytes, given: options.QuorumOptions, aboutOnly: boolean): Request {
    return { kind: "Get", body: { bucket: this.name, key: check.toKey(key), options: check.toOptions(given), aboutOnly } };
  }

  /** This does what `checkWrite` does, without the cost of a closure for each put. */
  #putFields(key: Bytes, value: Bytes, given: options.PutOptions): Put {
    try {
      check.checkOptions(given, NAMES.put);
      return {
        bucket: this.name,
        key: check.toKey(key),
        value: check.toBuffer(value, "A value"),
        replaces: check.toReplaces(given),
        options: check.toOptions(given),
        expiresAtMs: check.optionalU64(given.expiresAtMs, "expiresAtMs"),
        ttlMs: check.optionalU64(given.ttlMs, "ttlMs"),
        about: check.toAbout(given),
      };
    } catch (error) {
      throw check.refusalOf(error, given);
    }
  }

  /** The read of `merge` and `update`. */
  async #readOld(key: Bytes, given: options.QuorumOptions): Promise<GetResult> {
    try {
      return await this.get(key, given);
    } catch (error) {
      throw advised(error, FOR_LARGE);
    }
  }

  /** Runs the caller's function. An abort or the end of the client does not wait for it. */
  #compute(compute: () => Bytes | Promise<Bytes>, signal: AbortSignal | undefined): Promise<Bytes> {
    return this.#cluster.task(signal, (either) => unlessAborted(Promise.try(compute), either));
  }

  /** The write of `merge` and `update`. They compute a new value each time, so an operation id cannot make their retry safe. */
  async #writeNew(key: Bytes, computed: Bytes, given: options.PutOptions): Promise<WriteResult> {
    const value = check.toBuffer(computed, "The new value");
    if (value.length > INLINE_BYTES) throw new ArgumentError(`The new value has ${value.length} bytes, which is over 1 MiB. ${FOR_LARGE}`);
    try {
      return await this.put(key, value, given);
    } catch (error) {
      throw advised(error, "Read the key to find out before you repeat the call.");
    }
  }

  /** Fetches the small values that are stored like large ones, and refuses large ones that the caller could mistake for empty. */
  async #completeLarge(key: Buffer, first: GetResult, given: options.GetOptions): Promise<GetResult> {
    const endsAt = performance.now() + (given.timeoutMs ?? this.#cluster.timeoutMs);
    for (let found = first; ; found = toGetResult(await this.#cluster.call(this.#getRequest(key, given, false), "Get", given))) {
      try {
        const versions = await Promise.all(found.versions.map((version) => inlined(this.#locate(key), version, given)));
        if (versions.some(hasManifest) && !given.allowLarge) throw errorOf({ kind: "LargeValue" });
        return { ...found, versions, values: versions.map(({ value }) => value) };
      } catch (error) {
        if (failureOf(error)?.kind !== "Replaced" || performance.now() >= endsAt) throw error;
      }
    }
  }

  async #onlyVersion(key: Buffer, given: options.QuorumOptions): Promise<Version> {
    const { versions } = await this.get(key, { ...given, allowLarge: true });
    if (versions[0] === undefined) throw new NoSuchKeyError("The key has no value.");
    if (versions.length === 1) return versions[0];
    throw new SiblingsError(`The key has ${versions.length} siblings. Get it with allowLarge: true, and pass one as the option version.`);
  }

  async #history(key: Buffer, revision: bigint | null, given: options.CallOptions): Promise<KeyVersion[]> {
    check.checkOptions(given, NAMES.call);
    const body = { bucket: this.name, key, revision, options: check.toOptions() };
    return (await this.#cluster.call({ kind: "GetVersions", body }, "Versions", given)).versions;
  }
}
