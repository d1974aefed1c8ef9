// Consistent hashing, as in section 12 of the specification: from a key to its partition, and from there to its preference list.

import { decode } from "@msgpack/msgpack";
import { hash16 } from "../blake3.ts";
import * as read from "../wire/read.ts";
import * as write from "../wire/write.ts";

const FORMAT = 1;

/** Room for the longest bucket name with its length, and the longest key. */
const hashed = new Uint8Array(1 + 64 + 4096);

/** The views of `hashed` by their length. Making one costs a tenth of the hash. */
const views: Uint8Array[] = [];

export function keyHash(bucket: string, key: Uint8Array): Uint8Array {
  hashed[0] = bucket.length;
  hashed.set(write.bucketName(bucket), 1);
  hashed.set(key, 1 + bucket.length);
  const length = 1 + bucket.length + key.length;
  return hash16((views[length] ??= hashed.subarray(0, length)));
}

/** The preference lists of one replication class. */
export class Table {
  /** The first this many nodes of a preference list are the owners, and the others are fallbacks. */
  readonly owners: number;
  readonly #width: number;
  readonly #members: string[];
  readonly #cells: Buffer;

  constructor(n: number, members: string[], partitions: number, cells: Buffer) {
    this.owners = Math.min(n, members.length);
    this.#width = Math.min(2 * n, members.length);
    this.#members = members;
    this.#cells = cells;
    if (this.#width === 0 || cells.length !== partitions * this.#width * 2) throw new read.MalformedError("expected a full table");
  }

  /** The node at this rank of a partition's preference list. */
  node(partition: number, rank: number): string {
    return this.#members[this.#cells.readUInt16BE((partition * this.#width + rank) * 2)] ?? "";
  }

  preferenceList(partition: number): string[] {
    return Array.from({ length: this.#width }, (_, rank) => this.node(partition, rank));
  }
}

export class Layout {
  readonly partitions: number;
  readonly members: string[];
  /** By replication class. */
  readonly tables = new Map<number, Table>();

  /** Returns undefined for a layout that this client cannot read. Any node can then be asked, because nodes forward requests. */
  static parse(body: Buffer): Layout | undefined {
    try {
      const fields = read.array(decode(body, { useBigInt64: true }));
      return fields[0] === FORMAT ? new Layout(fields) : undefined;
    } catch {
      return undefined;
    }
  }

  private constructor([, , , partitions, members, tables]: unknown[]) {
    this.partitions = read.u32(partitions);
    if (this.partitions === 0) throw new read.MalformedError("expected partitions");
    this.members = read.list(members, (member) => read.nodeId(read.array(member)[0]));
    for (const [label, cells] of read.list(tables, read.array)) {
      const [replicationClass, n] = read.array(label);
      this.tables.set(read.u8(replicationClass), new Table(read.u8(n), this.members, this.partitions, read.bytes(cells)));
    }
  }

  partitionOf(bucket: string, key: Uint8Array): number {
    const hash = keyHash(bucket, key);
    const top = (hash[0] ?? 0) * 2 ** 24 + (hash[1] ?? 0) * 2 ** 16 + (hash[2] ?? 0) * 2 ** 8 + (hash[3] ?? 0);
    return Math.floor((top / 2 ** 32) * this.partitions);
  }
}
