// The cluster as one node knew it a moment ago. Nodes forward misrouted requests, so a stale topology costs only a hop.

import type { Remembered } from "../config/file.ts";
import type { Bucket, Node, Request, Settings, TopologyDone } from "../wire/messages.ts";
import { Layout, type Table } from "./layout.ts";
import { keyOf, partOf } from "./requests.ts";

/** The node that has reported a topology, and the connection to it. */
export interface Source {
  node: string;
  isPlain: boolean;
  hasCatalog: boolean;
  roundTripMs: number;
}

export class Topology {
  readonly source: Source;
  readonly nodes: Map<string, Node>;
  readonly buckets: Map<string, Settings>;
  readonly layout: Layout | undefined;
  /** Whether the layout is the one with which the cluster was created. */
  readonly hasFirstLayout: boolean;
  readonly #generation: bigint;
  readonly #version: bigint;

  constructor(told: TopologyDone, buckets: Bucket[], source: Source) {
    this.source = source;
    this.nodes = new Map(told.nodes.map((node) => [node.id, node]));
    this.buckets = new Map(buckets.map((bucket) => [bucket.name, bucket.settings]));
    this.layout = Layout.parse(told.layout);
    this.#generation = told.layoutName.lineage;
    this.#version = told.layoutName.version;
    this.hasFirstLayout = this.#version === 1n;
  }

  readonly nameOf = (node: string): string => this.nodes.get(node)?.name ?? node;

  isOlderThan(other: Topology): boolean {
    return this.#generation === other.#generation ? this.#version < other.#version : this.#generation < other.#generation;
  }

  /** The members that own partitions, or all members if the layout cannot be read. */
  get owners(): string[] {
    return this.layout?.members ?? [...this.nodes.keys()];
  }

  /** Whether `other` is from an initial member that has forgotten later owners with its disk. */
  isForgottenIn(other: Topology): boolean {
    return other.hasFirstLayout && !this.hasFirstLayout && !this.owners.every((owner) => other.nodes.has(owner));
  }

  /** Whether this is a first layout from a remembered or former member, which lacks a remembered one. */
  hasForgotten({ members, configured }: Remembered): boolean {
    const isOfThisCluster = [...members, ...configured].some(({ node }) => node === this.source.node);
    return this.hasFirstLayout && isOfThisCluster && members.some(({ node }) => node !== undefined && !this.nodes.has(node));
  }

  /** Whether the node that gave this topology reaches most of the members. */
  get reachesMajority(): boolean {
    return 2 * [...this.nodes.values()].filter((node) => node.up).length > this.nodes.size;
  }

  /** Whether some keys of a bucket have neither W owners nor a majority besides the absent nodes. */
  lacksWriteQuorum(bucket: string, absent: Set<string>): boolean {
    const table = this.#tableOf(bucket);
    if (table === undefined || this.layout === undefined || absent.size === 0) return false;
    const needed = Math.min(this.buckets.get(bucket)?.w ?? Infinity, Math.floor(table.owners / 2) + 1);
    for (let partition = 0; partition < this.layout.partitions; partition++) {
      const owners = table.preferenceList(partition).slice(0, table.owners);
      if (owners.filter((owner) => !absent.has(owner)).length < needed) return true;
    }
    return false;
  }

  /** The first owner of the request's key, if it is up. This is the start of {@link order} without the cost of the list. */
  firstOwner(request: Request): string | undefined {
    const address = keyOf(request);
    const table = address && this.#tableOf(address.bucket);
    if (!address || !table || !this.layout) return undefined;
    const owner = table.node(this.layout.partitionOf(address.bucket, address.key), 0);
    return this.#isUp(owner) ? owner : undefined;
  }

  /** All nodes, in the order in which a request should try them. `spread` rotates those outside the preference list. */
  order(request: Request, spread: number): string[] {
    const address = keyOf(request);
    const table = address && this.#tableOf(address.bucket);
    const preferred = address && table && this.layout ? table.preferenceList(this.layout.partitionOf(address.bucket, address.key)) : [];
    const everyone = [...this.nodes.keys()];
    const shift = (partOf(request) ?? spread) % everyone.length;
    const rotated = [...everyone.slice(shift), ...everyone.slice(0, shift)];
    const ranked = [preferred, rotated].flatMap((nodes) => [...nodes.filter((node) => this.#isUp(node)), ...nodes]);
    return [...new Set(ranked)].filter((node) => this.nodes.has(node));
  }

  #tableOf(bucket: string): Table | undefined {
    const settings = this.buckets.get(bucket);
    return settings && this.layout?.tables.get(settings.class);
  }

  #isUp(node: string): boolean {
    return this.nodes.get(node)?.up ?? false;
  }
}
