// A node on a loopback port whose answers a test scripts. It is the only member of its cluster.

import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { setTimeout } from "node:timers/promises";
import { encode } from "@msgpack/msgpack";
import { decodeBody, encodeBody, FrameReader, FrameWriter } from "../src/wire/frames.ts";

export interface Received {
  tag: number;
  /** The fields after the request id. */
  fields: unknown[];
  answer: (choice: unknown[]) => void;
}

export const TAGS = { put: 10, get: 11, delete: 12, batchPut: 14, begin: 50, place: 51, piece: 52, seal: 53, finish: 55, range: 57 };

export const putDone = (revision = 1) => [10, null, [7, revision], [], 2, 0, 2];
export const getDone = (...values: unknown[]) => [11, values, null, true, 2, 0, 2];
export const failed = (...error: unknown[]) => [1, error];

const ID = Buffer.alloc(16, 1);

/** One partition, which this node owns. */
const LAYOUT = encode([1, 1, 1, 1, [[ID, "", 1]], [[[0, 3], Buffer.alloc(2)]]]);

/** The bucket `default` has siblings, and `locks` the rule consensus. */
const BUCKETS = Object.entries({ default: 1, locks: 7 }).map(([name, rule]) => [Buffer.from(name), [0, [rule], null, null, null]]);

export class FakeNode implements AsyncDisposable {
  /** The data requests so far. */
  readonly received: Received[] = [];
  readonly #sockets = new Set<Socket>();
  readonly #server = createServer((socket) => this.#serve(socket));
  readonly #script: (request: Received) => void;
  #pace: { bytes: number; everyMs: number } | undefined;

  static async start(script: (request: Received) => void): Promise<FakeNode> {
    const node = new FakeNode(script);
    await once(node.#server.listen(0, "127.0.0.1"), "listening");
    return node;
  }

  private constructor(script: (request: Received) => void) {
    this.#script = script;
  }

  get endpoint(): string {
    return `127.0.0.1:${(this.#server.address() as AddressInfo).port}`;
  }

  get connections(): number {
    return this.#sockets.size;
  }

  get tags(): number[] {
    return this.received.map(({ tag }) => tag);
  }

  /** From now on, answers are sent in slices with a pause after each. */
  slowDown(pace: { bytes: number; everyMs: number }): void {
    this.#pace = pace;
  }

  async #send(socket: Socket, bytes: Buffer): Promise<void> {
    if (this.#pace === undefined) return void socket.write(bytes);
    for (let at = 0; at < bytes.length && !socket.destroyed; at += this.#pace.bytes) {
      socket.write(bytes.subarray(at, at + this.#pace.bytes));
      await setTimeout(this.#pace.everyMs);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const socket of this.#sockets) socket.destroy();
    await this.#server[Symbol.asyncDispose]();
  }

  #serve(socket: Socket): void {
    const writer = new FrameWriter((bytes) => void this.#send(socket, bytes));
    const reader = new FrameReader((body) => {
      const { requestId, choice } = decodeBody(body);
      const [tag, ...fields] = choice as [number, ...unknown[]];
      const answer = (response: unknown[]) => writer.push(encodeBody(requestId, response));
      if (requestId === 0) return answer([2, 1, 0xffff, ID, "fake"]);
      if (tag === 20)
        return answer([20, "fake", ID, [[ID, "n1", "", 1, "", this.endpoint, "", true]], [1, 1, Buffer.alloc(32)], LAYOUT, 1]);
      if (tag === 45) return answer([30, BUCKETS]);
      this.received.push({ tag, fields, answer });
      this.#script({ tag, fields, answer });
    });
    this.#sockets.add(socket);
    socket.on("data", (chunk: Buffer) => reader.push(chunk)).on("error", () => {});
  }
}
