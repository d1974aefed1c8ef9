// Chooses among the topologies that several nodes report during one refresh. It touches no socket and no clock.
//
// A node that answers may be cut off, may have been removed, or may have lost its disk. So the newest layout wins, and within one layout
// a node that reaches a majority.

import type { Topology } from "./topology.ts";

export class Survey {
  /** The topology with the newest layout that the client has ever seen. */
  newest: Topology | undefined;
  /** The best answer of this survey that the client may route by. It lists no node that `newest` lacks. */
  best: Topology | undefined;

  constructor(newest: Topology | undefined) {
    this.newest = newest;
  }

  /** Whether the best answer has the newest layout, and comes from a node that reaches a majority. */
  get isConfirmed(): boolean {
    return this.best !== undefined && this.best === this.newest && this.best.reachesMajority;
  }

  offer(told: Topology): void {
    const { newest } = this;
    if (newest === undefined || this.#replaces(told, newest)) this.newest = this.best = told;
    // An outdated layout is better than none, because it comes with the current buckets and tells which members are up.
    else if (told.nodes.keys().every((node) => newest.nodes.has(node)) && !newest.isForgottenIn(told)) this.best ??= told;
  }

  #replaces(told: Topology, newest: Topology): boolean {
    // Each start of `kv dev` creates another cluster, whose layouts cannot be compared with the earlier ones.
    const isOtherCluster = told.source.isPlain && !told.nodes.keys().some((node) => newest.nodes.has(node));
    if (isOtherCluster) return told.reachesMajority && !this.isConfirmed;
    if (told.isOlderThan(newest)) return false;
    if (newest.isOlderThan(told)) return true;
    // A node that is declared lost leaves the member list before the layout changes.
    if (!told.reachesMajority) return this.best !== newest && newest.nodes.has(told.source.node);
    return !this.isConfirmed || (told.source.hasCatalog && !newest.source.hasCatalog);
  }
}
