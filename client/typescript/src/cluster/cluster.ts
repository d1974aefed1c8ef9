// The state that all requests of a client share: connections, topology, timers, and the end of all three.

import { performance } from "node:perf_hooks";
import { loadBlake3 } from "../blake3.ts";
import type { Settings } from "../config/settings.ts";
import { ClosedError, ConnectionError, type KvorumError } from "../errors.ts";
import { errorOf, failureOf, isFinalRefusal } from "../failures.ts";
import type { Connection } from "../transport/connection.ts";
import { unreachable } from "../transport/dial.ts";
import { orError, unlessAborted } from "../waiting.ts";
import type { Request } from "../wire/messages.ts";
import { Alarms } from "./alarms.ts";
import { Hedging } from "./hedging.ts";
import { Membership } from "./membership.ts";
import { type Call, Operation } from "./operation.ts";
import { Pool, type Purpose } from "./pool.ts";
import { type Body, bodyOf, type ResponseKind } from "./requests.ts";
import { Throttle } from "./throttle.ts";
import type { Topology } from "./topology.ts";

/** The time limit of a request that only frees something sooner than the cluster would by itself. */
export const CLEANUP_MS = 1000;

/** The ranges of all downloads. A range has up to 4 MiB, and a node buffers 32 MiB for one client. */
const RANGES_IN_FLIGHT = 8;

/** The single reads of all watches. Each may be answered with megabytes. */
export const WATCH_READS_IN_FLIGHT = 16;

export class Cluster {
  readonly timeoutMs: number;
  readonly membership: Membership;
  readonly hedging = new Hedging();
  readonly alarms = new Alarms<Operation<ResponseKind>>();
  readonly ranges = new Throttle(RANGES_IN_FLIGHT);
  readonly watchReads = new Throttle(WATCH_READS_IN_FLIGHT);
  isClosed = false;

  readonly #pool: Pool;
  readonly #closing = new AbortController();
  /** The calls that clean up after themselves when they are interrupted. */
  readonly #tasks = new Set<Promise<unknown>>();

  static async connect(settings: Settings, signal: AbortSignal | undefined): Promise<Cluster> {
    await unlessAborted(loadBlake3(), signal);
    const cluster = new Cluster(settings);
    try {
      await unlessAborted(cluster.membership.connect(), signal);
      return cluster;
    } catch (error) {
      await cluster.close();
      throw error instanceof ConnectionError && error.refusal?.code === "Unauthenticated" ? error.refusal : error;
    }
  }

  private constructor(settings: Settings) {
    this.timeoutMs = settings.timeoutMs;
    this.#pool = new Pool(settings);
    this.membership = new Membership(settings, this.#pool);
  }

  get topology(): Topology {
    return this.membership.topology;
  }

  /** Aborted when the client begins to close. */
  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  /** Runs a request with retries, and returns the fields of its response. */
  call<Kind extends ResponseKind>(request: Request, kind: Kind, call: Call): Promise<Body<Kind>> {
    return new Operation(this, request, kind, call).run();
  }

  /** Runs a request of a task's cleanup. */
  cleanUp<Kind extends ResponseKind>(request: Request, kind: Kind): Promise<Body<Kind> | KvorumError> {
    const operation = new Operation(this, request, kind, { timeoutMs: CLEANUP_MS });
    operation.isCleanup = true;
    return orError(operation.run());
  }

  /** Runs a task that `close` interrupts through the signal, and then waits for. */
  async task<T>(signal: AbortSignal | undefined, run: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const running = run(AbortSignal.any(signal ? [signal, this.closed] : [this.closed]));
    this.#tasks.add(running);
    try {
      return await running;
    } catch (error) {
      if (!this.closed.aborted || (error as Error).cause !== this.closed.reason) throw error;
      const { notApplied, operationId } = error as KvorumError;
      throw Object.assign(new ClosedError(), { notApplied, operationId });
    } finally {
      this.#tasks.delete(running);
    }
  }

  /** Asks one node, without retries. */
  async askNode<Kind extends ResponseKind>(node: string, request: Request, kind: Kind): Promise<Body<Kind>> {
    this.membership.refreshIfSuspect(performance.now());
    const connection = await this.membership.reach(node, "requests", true);
    if (connection instanceof ConnectionError) throw connection.refusal?.code === "Unauthenticated" ? connection.refusal : connection;
    return bodyOf(await connection.ask(request, this.timeoutMs), kind);
  }

  /** The connection to the first of these nodes that can be reached. Any error but a ConnectionError is permanent. */
  async firstReachable(nodes: string[], purpose: Purpose, isWanted: () => boolean): Promise<Connection | KvorumError> {
    const failures: ConnectionError[] = [];
    for (const node of nodes) {
      const reached = await this.membership.reach(node, purpose);
      if (!(reached instanceof ConnectionError) || !isWanted()) return reached;
      this.membership.doubt();
      failures.push(reached);
      if (isFinalRefusal(reached.refusal)) break;
    }
    const error = unreachable("No node could be reached", failures);
    // A node that is stale or has lost its disk refuses a valid token.
    const refusing = failures.filter(({ refusal }) => refusal?.code === "Unauthenticated");
    const refusal = isFinalRefusal(error.refusal) || this.isMajority(refusing.length) ? failureOf(error.refusal) : undefined;
    return refusal ? errorOf(refusal) : error;
  }

  /** Whether this many nodes are a majority of the known members. */
  isMajority(nodes: number): boolean {
    return 2 * nodes > this.membership.newest.nodes.size;
  }

  /** Whether a large answer is arriving on any connection. */
  isReceiving(now: number): boolean {
    return this.#pool.isReceiving(now);
  }

  abandon(silent: Connection): void {
    this.#pool.abandon(silent);
    this.membership.doubt();
  }

  async close(): Promise<void> {
    this.isClosed = true;
    for (const operation of this.alarms.all) {
      if (!operation.isCleanup) operation.fail(new ClosedError());
    }
    this.#closing.abort(new ClosedError());
    await Promise.allSettled(this.#tasks);
    this.alarms.close();
    this.#pool.close();
  }
}
