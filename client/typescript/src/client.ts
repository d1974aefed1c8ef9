// Connects to a cluster.

import { CALL, checkBucketName, checkOptions, checkSignal, optionNames } from "./arguments.ts";
import { type BucketSettings, type CreateBucketOptions, toBucketSettings, toSettings } from "./bucket-settings.ts";
import { Bucket } from "./bucket.ts";
import { Cluster } from "./cluster/cluster.ts";
import { type ConnectOptions, resolveSettings } from "./config/settings.ts";
import { ArgumentError, KvorumError, ProtocolError } from "./errors.ts";
import { advised, nameBucket } from "./failures.ts";
import type { CallOptions } from "./options.ts";
import { unlessAborted } from "./waiting.ts";
import { orError } from "./waiting.ts";
import type { Request } from "./wire/messages.ts";

const CALL_OPTIONS = optionNames(CALL);
const CREATE_OPTIONS = optionNames(CALL, "rule n r w ttlMs versioning objectLock defaultRetention");

/**
 * Connects to a cluster. One reachable endpoint is enough, because it names the other nodes.
 *
 * Without endpoints, the cluster is found as `kv` finds it: by `KVORUM_ENDPOINTS`, the config file, or the ports of `kv dev`.
 *
 * @throws ConnectionError, which says why each endpoint cannot be used.
 * @throws UnauthenticatedError if the nodes refuse the token or certificate.
 */
export async function connect(target: string | readonly string[] | ConnectOptions = {}): Promise<Client> {
  const options: ConnectOptions = typeof target === "string" || Array.isArray(target) ? { endpoints: target } : (target as ConnectOptions);
  if (typeof options !== "object" || options === null || arguments.length > 1) {
    throw new ArgumentError("connect() takes one argument: endpoints, or options such as { endpoints, token }.");
  }
  checkSignal(options.signal);
  const settings = await unlessAborted(resolveSettings(options, process.env), options.signal);
  return new Client(await Cluster.connect(settings, options.signal));
}

/** The connections to one cluster. Share one client in a program: concurrent calls are pipelined on one connection for each node. */
export class Client implements AsyncDisposable {
  readonly #cluster: Cluster;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** A bucket of this cluster. Only a request finds out whether it exists. The bucket `default` always does. */
  bucket(name = "default"): Bucket {
    return new Bucket(this.#cluster, name);
  }

  /**
   * Creates a bucket, and returns it.
   *
   * @throws BucketExistsError if there is one of this name.
   */
  async createBucket(name: string, options: CreateBucketOptions = {}): Promise<Bucket> {
    checkOptions(options, CREATE_OPTIONS);
    await this.#learn({ kind: "BucketCreate", body: { bucket: { name: checkBucketName(name), settings: toSettings(options) } } }, options);
    return this.bucket(name);
  }

  /**
   * The settings of a bucket.
   *
   * @throws NoSuchBucketError if there is none of this name.
   */
  async describeBucket(name: string, options: CallOptions = {}): Promise<BucketSettings> {
    checkOptions(options, CALL_OPTIONS);
    return await this.#learn({ kind: "BucketShow", body: { name: checkBucketName(name) } }, options);
  }

  /** Closes all connections. Pending calls fail with `ClosedError`, watches end, and leases are lost. The client cannot be used again. */
  async close(): Promise<void> {
    await this.#cluster.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Runs a request that returns one bucket, and routes by its settings from now on. */
  async #learn(request: Request, options: CallOptions): Promise<BucketSettings> {
    const done = await orError(this.#cluster.call(request, "Buckets", options));
    // Creating a bucket has no operation id, so the usual advice does not apply.
    if (done instanceof KvorumError && request.kind === "BucketShow") nameBucket(done, request.body.name);
    if (done instanceof KvorumError) throw advised(done, "Check with describeBucket() whether the bucket was created.");
    const [bucket] = done.buckets;
    if (bucket === undefined) {
      throw Object.assign(new ProtocolError("The node's answer names no bucket."), { notApplied: request.kind === "BucketShow" });
    }
    this.#cluster.topology.buckets.set(bucket.name, bucket.settings);
    return toBucketSettings(bucket);
  }
}
