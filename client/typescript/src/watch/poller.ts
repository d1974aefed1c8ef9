// Polls every member for the keys that it has changed. It works in rounds, so that the notices of one write usually cause one read.

import { performance } from "node:perf_hooks";
import { toOptions } from "../arguments.ts";
import type { Topology } from "../cluster/topology.ts";
import { ConnectionError, KvorumError } from "../errors.ts";
import { isFinalRefusal } from "../failures.ts";
import { orError, sleep, unlessAborted, within } from "../waiting.ts";
import type { Position, RecentPage } from "../wire/messages.ts";
import { textOf } from "./digests.ts";
import { CHANGED_KEYS, type Feed, POLL_MS } from "./feed.ts";

/** A node that has not answered a poll for this long counts as silent. */
const SILENT_MS = 10_000;

const POLLS = Symbol("polls");
const SILENCE = Symbol("silence");

interface Member {
  position: Position | null;
  heardAt: number;
  poll?: Promise<unknown> | undefined;
  /** The answer that no round has taken yet. A late one counts for a later round. */
  answer?: RecentPage | KvorumError | undefined;
  failure?: KvorumError | undefined;
}

export class Poller {
  readonly #feed: Feed;
  readonly #members = new Map<string, Member>();
  #checked: { silent: string; topology: Topology } | undefined;

  constructor(feed: Feed) {
    this.#feed = feed;
  }

  async run(): Promise<never> {
    const feed = this.#feed;
    for (;;) {
      const begunAt = performance.now();
      this.#followMembership();
      const polls = [...this.#members].map(([node, member]) => (member.poll ??= this.#poll(node, member)));
      await within(POLL_MS, unlessAborted(Promise.all(polls), feed.signal));
      const members = [...this.#members.values()];
      const hasMore = members.map((member) => this.#take(member)).includes(true);
      feed.hasPositions = members.every(({ position, failure }) => position ?? failure);
      feed.queue(feed.expiries.takeDue());
      this.#checkFailures(members.flatMap(({ failure }) => failure ?? []));
      this.#checkSilence();
      await sleep(hasMore ? 0 : begunAt + POLL_MS - performance.now(), feed.signal);
    }
  }

  #followMembership(): void {
    const { nodes } = this.#feed.cluster.topology;
    for (const node of this.#members.keys()) {
      if (nodes.has(node)) continue;
      this.#members.delete(node);
      this.#feed.hasGap = true;
    }
    for (const node of nodes.keys()) this.#members.getOrInsert(node, { position: null, heardAt: performance.now() });
  }

  async #poll(node: string, member: Member): Promise<void> {
    const { cluster, bucket, prefix } = this.#feed;
    const body = { bucket, prefix, position: member.position, options: toOptions() };
    member.answer = await orError(cluster.askNode(node, { kind: "RecentKeys", body }, "Recent"));
  }

  /** Queues the keys of a member's answer. Returns whether it has more. */
  #take(member: Member): boolean {
    const [feed, { answer }] = [this.#feed, member];
    if (answer === undefined) return false;
    member.poll = member.answer = undefined;
    member.failure = answer instanceof KvorumError ? answer : undefined;
    if (answer instanceof KvorumError) return false;
    member.position = answer.position;
    member.heardAt = performance.now();
    feed.isRunning = true;
    const keys = answer.keys.map(textOf);
    const isFull = feed.unreadKeys >= CHANGED_KEYS;
    feed.hasGap ||= answer.isGap || (isFull && !keys.every((key) => feed.ready.has(key)));
    if (!isFull) feed.queue(keys);
    return answer.hasMore;
  }

  /** A node that is cut off may serve a deleted bucket, or lack a new one. So the majority decides, unless one node is enough. */
  #checkFailures(failures: KvorumError[]): void {
    const feed = this.#feed;
    const permanent = failures.filter((failure) => feed.isEndedBy(failure));
    const verdict = permanent.find(isFinalRefusal) ?? (feed.cluster.isMajority(permanent.length) ? permanent[0] : undefined);
    if (verdict) throw verdict;
    const [error] = [...permanent, ...failures];
    if (error && failures.length === this.#members.size) feed.delay(POLLS, error);
    else feed.delays.delete(POLLS);
  }

  /** Records a delay if silent nodes may hide changes. That check reads the whole layout, so it is not repeated. */
  #checkSilence(): void {
    const { cluster, bucket, delays } = this.#feed;
    const { topology } = cluster;
    const nodes = [...this.#members].filter(([, { heardAt }]) => performance.now() - heardAt > SILENT_MS).map(([node]) => node);
    const silent = nodes.map(topology.nameOf).join(", ");
    if (this.#checked?.silent === silent && this.#checked.topology === topology) return;
    this.#checked = { silent, topology };
    if (!topology.lacksWriteQuorum(bucket, new Set(nodes))) delays.delete(SILENCE);
    else delays.set(SILENCE, new ConnectionError(`There is no answer from ${silent}, so the changes of some keys are delayed.`));
  }
}
