// Keeps the topology current, even in an idle client, so that the client survives the replacement of every node.
//
// A removed node may report a stale member list. So the members of the newest layout seen are asked first, and the endpoints last.

import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";
import { addressOf, type Endpoint } from "../config/endpoint.ts";
import type { Settings } from "../config/settings.ts";
import { redacted } from "../config/text.ts";
import { ConnectionError, KvorumError, RequestError, TimeoutError } from "../errors.ts";
import type { Connection } from "../transport/connection.ts";
import { CONNECT_MS, dial, unreachable } from "../transport/dial.ts";
import { CATALOG } from "../transport/features.ts";
import { orError, within } from "../waiting.ts";
import type { Request } from "../wire/messages.ts";
import type { Pool, Purpose } from "./pool.ts";
import { bodyOf } from "./requests.ts";
import { Topology } from "./topology.ts";

/** The age at which the topology is fetched again. */
const REFRESH_MS = 30_000;

/** The shortest time between two fetches, because failures must not add load. */
const PAUSE_MS = 200;

/** How long one node may take to send the topology while others could send it. */
const PATIENCE_MS = 500;

/** How long an endpoint may take before the next one is tried as well. */
const STAGGER_MS = 250;

/** More than a slow link carries while a node is given time to send the topology. */
const BACKLOG_BYTES = 128 * 1024;

export class Membership {
  readonly #settings: Settings;
  readonly #pool: Pool;
  #cluster: string | undefined;
  #current: Topology | undefined;
  #newest: Topology | undefined;
  #fetchedAt = -Infinity;
  #refreshing: Promise<void> | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isDoubted = false;
  /** A tunnel whose node is down looks like a port without TLS, and must not get the token in plaintext. */
  #usesTls = false;
  #spread = Math.floor(Math.random() * 1024);

  constructor(settings: Settings, pool: Pool) {
    this.#settings = settings;
    this.#pool = pool;
    this.#cluster = settings.cluster;
    pool.closed.addEventListener("abort", () => clearTimeout(this.#timer));
  }

  get topology(): Topology {
    if (this.#current === undefined) throw new Error("the topology was used before the client had connected");
    return this.#current;
  }

  /** Advances the round-robin counter for requests that any node can serve. */
  nextSpread(): number {
    return this.#spread++;
  }

  /** Makes the next request refresh the topology in the background. */
  doubt(): void {
    this.#isDoubted = true;
  }

  /** Called for each attempt. */
  refreshIfDoubted(): void {
    if (this.#isDoubted) void this.refresh();
  }

  /** Fetches the topology, unless that has just been done. Concurrent callers share one fetch. After a failure the old topology stays. */
  async refresh(): Promise<void> {
    if (this.#refreshing === undefined && performance.now() - this.#fetchedAt < PAUSE_MS) return;
    this.#refreshing ??= this.#askMembers().finally(() => {
      this.#refreshing = undefined;
      this.#schedule();
    });
    await this.#refreshing;
  }

  /** Fetches the topology from the first endpoint that gives it. */
  async connect(): Promise<void> {
    const { seeds, origin, timeoutMs } = this.#settings;
    const failures: ConnectionError[] = [];
    const others = new AbortController();
    const signal = AbortSignal.any([others.signal, this.#pool.closed]);
    const enough = Promise.withResolvers<void>();
    const tries: Promise<void>[] = [];
    let hasTopology = false;
    for (const seed of seeds) {
      const tried = this.#askSeed(seed, signal).then((failure) => {
        if (failure) return void failures.push(failure);
        hasTopology = true;
        // Initial members forget the later ones with their disks. Another endpoint may know them.
        if (this.topology.hasFirstLayout && this.#hasUnknownSeed()) return;
        others.abort();
        enough.resolve();
      });
      tries.push(tried);
      await within(Math.min(STAGGER_MS, timeoutMs / (2 * seeds.length)), Promise.race([tried, enough.promise]));
      if (signal.aborted) break;
    }
    const ended = Promise.race([Promise.all(tries), enough.promise]);
    await (hasTopology ? within(PATIENCE_MS, ended) : ended);
    others.abort();
    if (!hasTopology) throw unreachable(`No endpoint from ${origin} leads to a usable cluster`, failures);
    this.#schedule();
  }

  /** Connects to a member, and checks that it has not forgotten other owners with its disk. */
  async reach(node: string, purpose: Purpose, insists = false): Promise<Connection | ConnectionError> {
    const connection = await this.#open(node, purpose, insists);
    if (connection instanceof ConnectionError || this.ready(node, purpose)) return connection;
    const known = this.topology;
    if (connection.members.length > 0 && !known.owners.every((owner) => connection.members.includes(owner))) {
      const told = await this.#fetch(connection, CONNECT_MS);
      if (told instanceof KvorumError || known.isForgottenIn(told)) {
        return new ConnectionError(`${known.nameOf(node)}: it may have forgotten other members`);
      }
    }
    connection.knowsOwners = true;
    return connection;
  }

  /** The connection that {@link reach} would return, if that needs no wait. */
  ready(node: string, purpose: Purpose): Connection | undefined {
    const connection = this.#pool.ready(node, purpose);
    return connection && (connection.knowsOwners || this.topology.hasFirstLayout) ? connection : undefined;
  }

  async #open(node: string, purpose: Purpose = "requests", insists = false): Promise<Connection | ConnectionError> {
    const member = this.#current?.nodes.get(node) ?? this.#newest?.nodes.get(node);
    return member ? await this.#pool.reach(member, purpose, insists) : new ConnectionError(`${node}: the node is no longer a member`);
  }

  #schedule(): void {
    clearTimeout(this.#timer);
    if (!this.#pool.closed.aborted) this.#timer = setTimeout(() => void this.refresh(), REFRESH_MS).unref();
  }

  #hasUnknownSeed(): boolean {
    const [{ seeds }, { nodes }] = [this.#settings, this.topology];
    return new Set(seeds.map(addressOf)).size > nodes.size || seeds.some(({ node }) => node !== undefined && !nodes.has(node));
  }

  async #askSeed(seed: Endpoint, signal: AbortSignal): Promise<ConnectionError | undefined> {
    const opened = await orError(dial(this.#usesTls ? { ...seed, transport: "tls" } : seed, this.#settings, signal));
    if (opened instanceof KvorumError) return opened as ConnectionError;
    this.#cluster ??= opened.cluster;
    if (opened.cluster !== this.#cluster) {
      opened.close();
      return new ConnectionError(`${addressOf(seed)}: the node belongs to the cluster ${opened.cluster}, not ${redacted(this.#cluster)}`);
    }
    this.#usesTls ||= !opened.isPlain;
    const connection = this.#pool.adoptSeed(opened, seed);
    const told = await this.#fetch(connection, CONNECT_MS);
    if (told instanceof KvorumError) {
      return new ConnectionError(`${addressOf(seed)}: ${told.message}`, told instanceof RequestError ? told : undefined);
    }
    this.#remember(told);
    await this.#preferMajority(told, connection);
    return undefined;
  }

  /** Accepts an outdated layout only if no member has a current one. */
  async #askMembers(): Promise<void> {
    this.#isDoubted = false;
    const newest = this.#newest ?? this.topology;
    let outdated: Topology | undefined;
    for (const node of new Set([...newest.order({ kind: "Topology" }, this.nextSpread()), ...this.topology.nodes.keys()])) {
      const connection = await this.#open(node);
      if (connection instanceof ConnectionError) continue;
      const told = await this.#fetch(connection, PATIENCE_MS);
      if (told instanceof KvorumError) continue;
      if (!told.isOlderThan(newest)) {
        this.#remember(told);
        return await this.#preferMajority(told, connection);
      }
      outdated = told;
    }
    if (outdated) this.#remember(outdated);
    else await orError(this.connect());
    this.#fetchedAt = performance.now();
  }

  async #fetch(connection: Connection, patienceMs: number): Promise<Topology | KvorumError> {
    const begunAt = performance.now();
    // The node's own list of buckets needs no majority, and is good enough for routing.
    const list: Request = connection.supports(CATALOG) ? { kind: "LocalList", list: "Buckets" } : { kind: "BucketList" };
    const ask = async () => {
      const told = bodyOf(await connection.ask({ kind: "Topology" }, patienceMs), "Topology");
      return new Topology(told, bodyOf(await connection.ask(list, patienceMs), "Buckets").buckets);
    };
    const told = await orError(ask());
    // Behind large frames the request may not have arrived. Their own attempts will close a dead connection.
    const isSending = connection.unconfirmedBytes > BACKLOG_BYTES;
    if (told instanceof TimeoutError && connection.heardAt < begunAt && !isSending) this.#pool.abandon(connection);
    return told;
  }

  /**
   * A node that is cut off from the majority may have outdated buckets, so this asks the members that it cannot reach.
   * A node from before the catalog does not notice that upgraded members have shut it out, so this then asks one of those.
   */
  async #preferMajority(known: Topology, source: Connection): Promise<void> {
    const isCutOff = !known.reachesMajority;
    if (!isCutOff && source.supports(CATALOG)) return;
    const askOthers = async () => {
      for (const { id, up } of known.nodes.values()) {
        if (up === isCutOff || id === source.node) continue;
        const connection = await this.#open(id);
        if (connection instanceof ConnectionError || !(isCutOff || connection.supports(CATALOG))) continue;
        const other = await this.#fetch(connection, PATIENCE_MS);
        if (other instanceof Topology && other.reachesMajority && !other.isOlderThan(this.topology)) return this.#remember(other);
      }
    };
    await within(PATIENCE_MS, askOthers());
  }

  #remember(fresh: Topology): void {
    const newest = this.#newest && fresh.isOlderThan(this.#newest) ? this.#newest : fresh;
    const current = newest.isForgottenIn(fresh) ? newest : fresh;
    this.#newest = newest;
    this.#current = current;
    this.#fetchedAt = performance.now();
    this.#pool.keepOnly((node) => current.nodes.has(node) || newest.nodes.has(node));
  }
}
