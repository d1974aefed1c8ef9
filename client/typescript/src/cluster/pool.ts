// One connection for each node, opened when it is first needed. A node that cannot be reached is skipped for a moment.
// The pieces of large values get a second connection, so that small requests, such as a lease's renewals, do not wait behind them.

import { performance } from "node:perf_hooks";
import { addressOf, type Endpoint, parseEndpoint } from "../config/endpoint.ts";
import { ConnectionError } from "../errors.ts";
import { type Connection, SILENCE_MS } from "../transport/connection.ts";
import { type Credentials, dial } from "../transport/dial.ts";
import { within } from "../waiting.ts";
import type { Node } from "../wire/messages.ts";

/** How long an unreachable or silent node is skipped. */
const REST_MS = 500;

/** How long a request waits to reconnect to such a node. A slower connection completes in the background. */
const SECOND_LOOK_MS = 50;

/** What a connection carries. */
export type Purpose = "requests" | "bulk";

interface Link {
  connection: Connection | undefined;
  opening: Promise<Connection | ConnectionError> | undefined;
  /** Why the node could not be used the last time. */
  failure: ConnectionError | undefined;
  restsUntil: number;
}

export class Pool {
  readonly #links = { requests: new Map<string, Link>(), bulk: new Map<string, Link>() };
  readonly #retired = new Set<Connection>();
  /** For each connection to one of the client's endpoints, that endpoint. */
  readonly #seeds = new WeakMap<Connection, Endpoint>();
  readonly #closing = new AbortController();
  readonly #credentials: Credentials;
  /** Members must belong to the same cluster as the endpoint that named them, and use the same transport. */
  #model = { cluster: "", isPlain: false };

  constructor(credentials: Credentials) {
    this.#credentials = credentials;
  }

  /** Aborted when the pool is closed. */
  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  /** Takes over a connection to an endpoint, unless its node already has one. */
  adoptSeed(connection: Connection, seed: Endpoint): void {
    this.#seeds.set(connection, seed);
    this.#adopt(connection, "requests");
  }

  #adopt(connection: Connection, purpose: Purpose): Connection {
    const existing = this.ready(connection.node, purpose);
    if (existing || this.closed.aborted) connection.close();
    this.#model = { cluster: connection.cluster, isPlain: connection.isPlain };
    const link = this.#link(connection.node, purpose);
    link.connection = existing ?? connection;
    link.failure = undefined;
    return link.connection;
  }

  /** The open connection to a node, if there is one. */
  ready(node: string, purpose: Purpose): Connection | undefined {
    const connection = this.#links[purpose].get(node)?.connection;
    return connection?.isOpen ? connection : undefined;
  }

  /** Whether a large answer is arriving on any connection. */
  isReceiving(now: number): boolean {
    return Object.values(this.#links).some((links) => links.values().some(({ connection }) => connection?.isReceiving(now)));
  }

  /** Connects to a member. Unless the caller insists, this waits only briefly, because other nodes can coordinate too. */
  async reach(member: Node, purpose: Purpose, insists: boolean): Promise<Connection | ConnectionError> {
    const link = this.#link(member.id, purpose);
    if (link.connection?.isOpen) return link.connection;
    const failure = insists ? undefined : link.failure;
    if (failure && (link.opening || performance.now() < link.restsUntil)) return failure;
    link.opening ??= this.#open(link, member, purpose).finally(() => (link.opening = undefined));
    const opened = await (insists ? link.opening : within(failure ? SECOND_LOOK_MS : SILENCE_MS, link.opening));
    return opened ?? (link.failure = failure ?? new ConnectionError(`${member.clientAddress}: connecting is taking too long`));
  }

  /** Closes a silent connection, which releases all requests that wait for it. */
  abandon(silent: Connection): void {
    for (const links of Object.values(this.#links)) {
      const link = links.get(silent.node);
      if (link?.connection === silent) this.#rest(link, new ConnectionError(`${silent.node}: the node has stopped responding`));
    }
    silent.close();
  }

  /** Closes the connections to former members, once their requests are answered. */
  keepOnly(isMember: (node: string) => boolean): void {
    for (const links of Object.values(this.#links)) {
      for (const [node, { connection, opening }] of links) {
        if (isMember(node) || opening) continue;
        links.delete(node);
        if (connection) this.#retired.add(connection);
      }
    }
    for (const connection of this.#retired) {
      connection.retire();
      if (!connection.isOpen) this.#retired.delete(connection);
    }
  }

  close(): void {
    this.#closing.abort();
    for (const links of Object.values(this.#links)) {
      for (const { connection } of links.values()) connection?.close();
    }
    for (const connection of this.#retired) connection.close();
  }

  async #open(link: Link, { id, clientAddress }: Node, purpose: Purpose): Promise<Connection | ConnectionError> {
    try {
      const connection = await this.#dial(id, parseEndpoint(clientAddress));
      if (connection.cluster === this.#model.cluster) return this.#adopt(connection, purpose);
      connection.close();
      throw new ConnectionError(`${clientAddress}: the node belongs to the cluster ${connection.cluster}`);
    } catch (error) {
      const failure = error instanceof ConnectionError ? error : new ConnectionError((error as Error).message);
      // An endpoint may have led to the same node meanwhile.
      return this.ready(id, purpose) ?? this.#rest(link, failure);
    }
  }

  /** A second connection first tries the endpoint of the first. That may be a tunnel, and the only way to the node. */
  async #dial(node: string, advertised: Endpoint): Promise<Connection> {
    const transport = this.#model.isPlain ? "plain" : "tls";
    const at = (address: Endpoint) => dial({ ...address, node, transport }, this.#credentials, this.closed);
    const first = this.ready(node, "requests");
    const seed = first && this.#seeds.get(first);
    if (seed === undefined || addressOf(seed) === addressOf(advertised)) return await at(advertised);
    // A load balancer may lead to another node this time.
    return await at(seed).catch(() => at(advertised));
  }

  #rest(link: Link, failure: ConnectionError): ConnectionError {
    link.connection = undefined;
    link.failure = failure;
    link.restsUntil = performance.now() + REST_MS;
    return failure;
  }

  #link(node: string, purpose: Purpose): Link {
    return this.#links[purpose].getOrInsertComputed(node, () => ({
      connection: undefined,
      opening: undefined,
      failure: undefined,
      restsUntil: 0,
    }));
  }
}
