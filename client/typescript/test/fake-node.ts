// A node on a loopback port whose answers a test scripts. It is the only member of its cluster, unless the test gives it a view.

import { randomBytes } from "node:crypto";
import { EventEmitter, once } from "node:events";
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

export const WATCH_TAGS = { digests: 87, state: 88, batchState: 89, poll: 90 };

export const putDone = (revision = 1) => [10, null, [7, revision], [], 2, 0, 2];
export const getDone = (...values: unknown[]) => [11, values, null, true, 2, 0, 2];
export const failed = (...error: unknown[]) => [1, error];

/** What a node reports about its cluster. */
export interface View {
  version: number;
  members: FakeNode[];
  /** It reports all other members as down. */
  isCutOff?: boolean;
}

/** One partition, whose preference list is in the order of the members. */
function layoutOf({ version, members }: View): Uint8Array {
  const cells = Buffer.from(members.flatMap((_, index) => [0, index]));
  return encode([1, 1, version, 1, members.map(({ id }) => [id, "", 1]), [[[0, 3], cells]]]);
}

/** The bucket `default` has siblings, and `locks` the rule consensus. */
const BUCKETS = Object.entries({ default: 1, locks: 7 }).map(([name, rule]) => [Buffer.from(name), [0, [rule], null, null, null]]);

/** It emits "dial" for each connection, "topology" and "buckets" when it is asked for those, and "request" for each data request. */
export class FakeNode extends EventEmitter implements AsyncDisposable {
  readonly id = randomBytes(16);
  view: View = { version: 1, members: [this] };
  /** It closes new connections at once. */
  isDown = false;
  /** The error with which it answers greetings. */
  refusal: unknown[] | undefined;
  /** The delay of all answers. */
  delayMs = 0;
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
    super();
    this.setMaxListeners(0);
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

  /** Closes the present connections. */
  disconnect(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  /** The present connections stay open, but nothing passes through them any more. */
  dropSilently(): void {
    for (const socket of this.#sockets) socket.removeAllListeners("data");
  }

  async #send(socket: Socket, bytes: Buffer): Promise<void> {
    if (this.delayMs > 0) await setTimeout(this.delayMs);
    if (this.#pace === undefined) return void socket.write(bytes);
    for (let at = 0; at < bytes.length && !socket.destroyed; at += this.#pace.bytes) {
      socket.write(bytes.subarray(at, at + this.#pace.bytes));
      await setTimeout(this.#pace.everyMs);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.disconnect();
    await this.#server[Symbol.asyncDispose]();
  }

  #topology(): unknown[] {
    const { version, members, isCutOff } = this.view;
    const nodes = members.map((node, index) => [node.id, `n${index + 1}`, "", 1, "", node.endpoint, "", node === this || !isCutOff]);
    this.emit("topology");
    return [20, "fake", this.id, nodes, [1, version, Buffer.alloc(32)], layoutOf(this.view), 1];
  }

  #buckets(): unknown[] {
    this.emit("buckets");
    return [30, BUCKETS];
  }

  #serve(socket: Socket): void {
    this.emit("dial");
    if (this.isDown) return void socket.destroy();
    let sending = Promise.resolve();
    const writer = new FrameWriter((bytes) => {
      sending = sending.then(() => this.#send(socket, bytes));
    });
    const reader = new FrameReader((body) => {
      const { requestId, choice } = decodeBody(body);
      const [tag, ...fields] = choice as [number, ...unknown[]];
      const answer = (response: unknown[]) => writer.push(encodeBody(requestId, response));
      const members = this.view.members.map(({ id }) => id);
      if (requestId === 0) return answer(this.refusal ? [3, this.refusal] : [2, 1, 0xffff, this.id, "fake", members]);
      if (tag === 20) return answer(this.#topology());
      if (tag === 45) return answer(this.#buckets());
      this.received.push({ tag, fields, answer });
      this.#script({ tag, fields, answer });
      this.emit("request");
    });
    this.#sockets.add(socket);
    socket.on("data", (chunk: Buffer) => reader.push(chunk)).on("error", () => {});
  }
}
