// Keeps the topology current, even in an idle client, so that the client survives the replacement of every node.
//
// A refresh asks the members of the newest layout, and then the endpoints, until one answers. If that answer may be stale, it also asks
// the others. It waits for them only briefly, but still uses their answers when they come.

import { addAbortListener } from "node:events";
import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";
import { addressOf, type Endpoint } from "../config/endpoint.ts";
import type { Settings } from "../config/settings.ts";
import { redacted } from "../config/text.ts";
import { ConnectionError, KvorumError, RequestError } from "../errors.ts";
import type { Connection } from "../transport/connection.ts";
import { CONNECT_MS, dial, unreachable } from "../transport/dial.ts";
import { CATALOG } from "../transport/features.ts";
import { orError, within } from "../waiting.ts";
import type { Request } from "../wire/messages.ts";
import type { Pool, Purpose } from "./pool.ts";
import { bodyOf } from "./requests.ts";
import { Survey } from "./survey.ts";
import { Topology } from "./topology.ts";

/** The age at which the topology is fetched again. */
const REFRESH_MS = 30_000;

/** The same for a topology that no majority has confirmed, as long as requests are routed by it. */
const PROVISIONAL_MS = 1000;

/** The shortest time between two fetches, because failures must not add load. */
const PAUSE_MS = 200;

/** How long a refresh waits for one member while others could answer, and for a better answer than the first. */
const PATIENCE_MS = 500;

/** How long an endpoint may take before the next one is tried as well. */
const STAGGER_MS = 250;

/** The round trips until a new connection yields a topology: one for TCP, two for TLS, the greeting and the request. */
const ROUND_TRIPS = 5;

/** A member's id, or an endpoint. */
type Contact = string | Endpoint;

export class Membership {
  readonly #settings: Settings;
  readonly #pool: Pool;
  /** The unanswered questions. They may outlast their refresh, and the next one shares them. */
  readonly #questions = new Map<Contact, Promise<Topology | ConnectionError>>();
  #cluster: string | undefined;
  #current: Topology | undefined;
  /** The running or last survey. */
  #survey = new Survey(undefined);
  #fetchedAt = -Infinity;
  /** From then on, a request starts a refresh in the background. */
  #suspectAt = Infinity;
  #refreshing: Promise<unknown> | undefined;
  #timer: NodeJS.Timeout | undefined;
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

  /** The topology with the newest layout seen, which lists all known members. */
  get newest(): Topology {
    return this.#survey.newest ?? this.topology;
  }

  /** Advances the round-robin counter for requests that any node can serve. */
  nextSpread(): number {
    return this.#spread++;
  }

  /** Makes the next request refresh the topology in the background. */
  doubt(): void {
    this.#suspectAt = -Infinity;
  }

  /** Called for each attempt and poll. */
  refreshIfSuspect(now: number): void {
    if (now >= this.#suspectAt && this.#refreshing === undefined) void this.refresh();
  }

  /** Fetches the topology, unless that has just been done. Concurrent callers share one fetch. After a failure the old topology stays. */
  async refresh(): Promise<void> {
    if (this.#refreshing === undefined && performance.now() - this.#fetchedAt < PAUSE_MS) return;
    this.#refreshing ??= this.#runSurvey().finally(() => (this.#refreshing = undefined));
    await this.#refreshing;
  }

  /** Fetches the first topology from the endpoints. */
  async connect(): Promise<void> {
    const failures = await this.#runSurvey();
    if (this.#current === undefined) throw unreachable(`No endpoint from ${this.#settings.origin} leads to a usable cluster`, failures);
  }

  /** Connects to a member, and checks that it has not forgotten other owners with its disk. */
  async reach(node: string, purpose: Purpose, insists = false): Promise<Connection | ConnectionError> {
    const connection = await this.#open(node, purpose, insists);
    if (connection instanceof ConnectionError || this.ready(node, purpose)) return connection;
    const known = this.newest;
    if (connection.members.length > 0 && !known.owners.every((owner) => connection.members.includes(owner))) {
      const told = await fetchTopology(connection);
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
    return connection && (connection.knowsOwners || this.newest.hasFirstLayout) ? connection : undefined;
  }

  async #open(node: string, purpose: Purpose, insists: boolean): Promise<Connection | ConnectionError> {
    const member = this.newest.nodes.get(node);
    return member ? await this.#pool.reach(member, purpose, insists) : new ConnectionError(`${node}: the node is no longer a member`);
  }

  /** Returns why contacts have failed. */
  async #runSurvey(): Promise<ConnectionError[]> {
    const isConnecting = this.#current === undefined;
    const survey = (this.#survey = new Survey(this.#survey.newest));
    const [answered, settled] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
    const failures: ConnectionError[] = [];
    const asked = new Map<Contact, Promise<void>>();
    const ask = (contact: Contact) =>
      asked.getOrInsertComputed(contact, async () => {
        const told = await this.#ask(contact);
        if (told instanceof ConnectionError) return void failures.push(told);
        if (survey === this.#survey) this.#take(told);
        if (survey.best) answered.resolve();
        if (survey.best && this.#othersToAsk(survey.best).length === 0) settled.resolve();
      });

    this.#suspectAt = Infinity;
    const { seeds, timeoutMs } = this.#settings;
    const staggerMs = Math.min(STAGGER_MS, timeoutMs / (2 * seeds.length));
    const members = survey.newest?.order({ kind: "Topology" }, this.nextSpread()) ?? [];
    for (const contact of [...members, ...seeds]) {
      await within(typeof contact === "string" ? PATIENCE_MS : staggerMs, Promise.race([ask(contact), answered.promise]));
      if (survey.best) break;
    }
    await Promise.race([Promise.all(asked.values()), answered.promise]);

    if (survey.best) {
      for (const contact of this.#othersToAsk(survey.best)) void ask(contact);
      const ended = Promise.race([Promise.all(asked.values()), settled.promise]);
      // An initial member that has lost its disk answers as an empty cluster, so the first request waits for all endpoints.
      if (isConnecting && this.#mayHaveForgotten(survey.best)) await ended;
      else await within(PATIENCE_MS + ROUND_TRIPS * survey.best.source.roundTripMs, ended);
    }
    this.#schedule();
    return failures;
  }

  #take(told: Topology): void {
    this.#survey.offer(told);
    this.#current = this.#survey.best ?? this.#current;
    this.#pool.keepOnly((node) => this.newest.nodes.has(node));
  }

  #schedule(): void {
    this.#fetchedAt = performance.now();
    if (!this.#survey.isConfirmed) this.#suspectAt = Math.min(this.#suspectAt, this.#fetchedAt + PROVISIONAL_MS);
    clearTimeout(this.#timer);
    if (!this.#pool.closed.aborted) this.#timer = setTimeout(() => void this.refresh(), REFRESH_MS).unref();
  }

  /** The contacts that may know better than the source of this topology. */
  #othersToAsk(best: Topology): Contact[] {
    const { newest } = this;
    const members = [...newest.nodes.values()];
    const connected = members.filter(({ id }) => this.#pool.ready(id, "requests"));
    const isNew = (seed: Endpoint) => !connected.some(({ id, clientAddress }) => id === seed.node || clientAddress === addressOf(seed));
    const seeds = () => this.#settings.seeds.filter(isNew);
    const others = (isUp: boolean) => members.filter(({ id, up }) => up === isUp && id !== best.source.node).map(({ id }) => id);
    if (best !== newest) return [...newest.nodes.keys(), ...seeds()];
    // The members that a node without a majority reaches are cut off with it.
    if (!best.reachesMajority) return [...others(false), ...seeds()];
    // A node from before the catalog does not notice that upgraded members have shut it out.
    return [...(best.source.hasCatalog ? [] : others(true)), ...(this.#mayHaveForgotten(best) ? seeds() : [])];
  }

  /** Whether the endpoints suggest that the cluster has grown since this first layout. */
  #mayHaveForgotten({ hasFirstLayout, nodes }: Topology): boolean {
    const { seeds } = this.#settings;
    if (!hasFirstLayout) return false;
    return new Set(seeds.map(addressOf)).size > nodes.size || seeds.some(({ node }) => node !== undefined && !nodes.has(node));
  }

  #ask(contact: Contact): Promise<Topology | ConnectionError> {
    return this.#questions.getOrInsertComputed(contact, () => {
      const told = typeof contact === "string" ? this.#askMember(contact) : this.#askSeed(contact);
      return told.finally(() => this.#questions.delete(contact));
    });
  }

  async #askMember(node: string): Promise<Topology | ConnectionError> {
    // Once there is an answer, a slow connection holds up no other member.
    const connection = await this.#open(node, "requests", this.#survey.best !== undefined);
    if (connection instanceof ConnectionError) return connection;
    const told = await fetchTopology(connection);
    return told instanceof KvorumError ? new ConnectionError(`${this.newest.nameOf(node)}: ${told.message}`) : told;
  }

  async #askSeed(seed: Endpoint): Promise<Topology | ConnectionError> {
    const { closed } = this.#pool;
    const connection = await orError(dial(this.#usesTls ? { ...seed, transport: "tls" } : seed, this.#settings, closed));
    if (connection instanceof KvorumError) return connection as ConnectionError;
    const refuse = (reason: string, refusal?: RequestError) => {
      connection.close();
      return new ConnectionError(`${addressOf(seed)}: ${reason}`, refusal);
    };
    this.#cluster ??= connection.cluster;
    if (connection.cluster !== this.#cluster) {
      return refuse(`the node belongs to the cluster ${connection.cluster}, not ${redacted(this.#cluster)}`);
    }
    this.#usesTls ||= !connection.isPlain;
    const closing = addAbortListener(closed, () => connection.close());
    const told = await fetchTopology(connection).finally(() => closing[Symbol.dispose]());
    if (told instanceof KvorumError) return refuse(told.message, told instanceof RequestError ? told : undefined);
    const { remembered } = this.#settings;
    if (remembered?.hasLaterLayout && told.hasForgotten(remembered)) {
      return refuse(
        `node ${told.nameOf(connection.node)} may have lost its data, because it does not know the members that joined later. ` +
          `Start the other nodes. If they are lost for good, delete ${remembered.path} to use the cluster without their data`,
      );
    }
    this.#pool.adoptSeed(connection, seed);
    return told;
  }
}

async function fetchTopology(connection: Connection): Promise<Topology | KvorumError> {
  const { node, isPlain, roundTripMs } = connection;
  const hasCatalog = connection.supports(CATALOG);
  // The node's own list of buckets needs no majority, and is good enough for routing.
  const list: Request = hasCatalog ? { kind: "LocalList", list: "Buckets" } : { kind: "BucketList" };
  const ask = async () => {
    const [told, listed] = await Promise.all([connection.ask({ kind: "Topology" }, CONNECT_MS), connection.ask(list, CONNECT_MS)]);
    return new Topology(bodyOf(told, "Topology"), bodyOf(listed, "Buckets").buckets, { node, isPlain, hasCatalog, roundTripMs });
  };
  return await orError(ask());
}
