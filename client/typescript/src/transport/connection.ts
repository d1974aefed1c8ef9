// A pipelined connection to one node: a greeting, then requests whose responses arrive in any order.

import type { OnReadOpts, Socket } from "node:net";
import { performance } from "node:perf_hooks";
import { setImmediate } from "node:timers";
import { ArgumentError, ConnectionError, KvorumError, ProtocolError, TimeoutError } from "../errors.ts";
import { errorOf, tooLarge } from "../failures.ts";
import { within } from "../waiting.ts";
import { decodeBody, encodeBody, FRAME_BYTES, FrameReader, FrameWriter } from "../wire/frames.ts";
import { decodeNodeGreeting, decodeResponse, encodeClientGreeting, encodeRequest } from "../wire/messages.ts";
import type { NodeGreeting, Request, Response, Welcome } from "../wire/messages.ts";
import { MalformedError } from "../wire/read.ts";
import { FEATURES, featuresOf } from "./features.ts";
import { InFlight } from "./in-flight.ts";
import { Sender } from "./sender.ts";

/** A connection is silent if it receives nothing for this long while a request waits. */
export const SILENCE_MS = 300;

/** A large frame counts as moving for this long after its last progress. The kernel hides the progress of what it has buffered. */
export const PROGRESS_MS = 2000;

/** The slowest link that is allowed for, in bytes per millisecond: 2 Mbit/s. */
export const SLOW_LINK_RATE = 250;

/** The share of such a link that one of the usual three connections gets. */
const SHARED_LINK_RATE = SLOW_LINK_RATE / 3;

/** A connection is closed if requests are given up after this long without a byte, on top of the time for sending the first. */
const HANG_MS = 1000;

/** A greeting that took longer was held up by something else than distance. */
const LONGEST_ROUND_TRIP_MS = 1000;

export const NO_GREETING = "the connection ended before the greeting";

const PROTOCOL = 1;

/** All sockets read into this buffer. That is much cheaper than their stream interface, which allocates for each read. */
const received = Buffer.allocUnsafeSlow(256 * 1024);

/** One request on a connection. The connection calls `onAnswer` or `onLost` once, unless the exchange is cancelled first. */
export interface Exchange {
  /** Set by the connection when it sends the request. It is 0 until then. */
  requestId: number;
  /** The end of the request's frame among the connection's bytes, which the connection sets too. */
  endByte: number;
  /** By `performance.now()`. */
  readonly begunAt: number;
  /** Called at the moment of sending, so that the request has the current deadline. */
  request(hasWaited: boolean): Request;
  /** An error means that the request could not be encoded, or that its response could not be decoded. */
  onAnswer(answer: Response | KvorumError): void;
  onLost(): void;
}

export class Connection {
  node = "";
  cluster = "";
  /** The members that the node knew when it greeted. */
  members: string[] = [];
  /** The node was found not to have forgotten any owner. That holds until it restarts. */
  knowsOwners = false;
  /** When the last bytes arrived, by `performance.now()`. They may be only part of a response. */
  heardAt = 0;
  /** The time that the greeting took. */
  roundTripMs = 0;
  /** An answer proves the arrival of all bytes up to the end of its request. */
  confirmedBytes = 0;
  /** When `confirmedBytes` last grew. */
  confirmedAt = 0;
  isOpen = true;
  readonly isPlain: boolean;
  readonly socket: Socket;
  readonly sender: Sender;

  readonly #reader = new FrameReader((body) => this.#deliver(body));
  readonly #writer: FrameWriter;
  readonly #sent = new InFlight<Exchange>();
  /** The requests that wait in the client until the node has room. */
  readonly #queued = new Set<Exchange>();
  #greeting: PromiseWithResolvers<NodeGreeting> | undefined;
  /** The bytes of all frames so far. */
  #sentBytes = 0;
  /** When the first request since the last received byte is overdue, even if it was cancelled. */
  #hangsAt = Infinity;
  /** The times of a recently answered request. */
  #sampleBegunAt = -Infinity;
  #sampleAnsweredAt = -Infinity;
  /** The requests that began before this are overtaken. */
  #overtakenBefore = -Infinity;
  #features = 0;
  #isRetired = false;

  constructor(createSocket: (onread: OnReadOpts) => Socket) {
    const callback = (length: number) => {
      this.heardAt = performance.now();
      this.#hangsAt = Infinity;
      try {
        this.#reader.push(received.subarray(0, length));
      } catch (error) {
        if (!(error instanceof MalformedError)) throw error;
        this.close(new Error(`its answer is malformed: ${error.message}`, { cause: error }));
      }
      return true;
    };
    const socket = createSocket({ buffer: received, callback });
    this.socket = socket;
    this.isPlain = !("encrypted" in socket);
    this.sender = new Sender(socket);
    this.#writer = new FrameWriter((bytes) => this.isOpen && this.sender.write(bytes));
    socket.on("error", (error) => this.close(error));
    socket.on("end", () => this.close());
    socket.on("close", () => this.close());
  }

  /** Exchanges greetings. Rejects with the node's refusal, or with the reason why the connection has ended. */
  async greet(token: string): Promise<Welcome> {
    this.#greeting = Promise.withResolvers();
    const hello = { protocolMin: PROTOCOL, protocolMax: PROTOCOL, features: BigInt(FEATURES), auth: Buffer.from(token) };
    this.#push(encodeBody(0, encodeClientGreeting({ kind: "Hello", body: hello })));
    const begunAt = performance.now();
    const greeting = await this.#greeting.promise;
    this.roundTripMs = Math.min(performance.now() - begunAt, LONGEST_ROUND_TRIP_MS);
    if (greeting.kind === "Refused") throw errorOf(greeting.error);
    const welcome = greeting.body;
    if (welcome.protocol !== PROTOCOL) throw new Error(`it chose protocol version ${welcome.protocol}`);
    this.node = welcome.node;
    this.cluster = welcome.clusterName;
    this.members = welcome.members;
    this.#features = Number(welcome.features & BigInt(FEATURES));
    return welcome;
  }

  /** Whether a large answer is arriving, which may fill the link. */
  isReceiving(now: number): boolean {
    return this.isOpen && this.#reader.isInLargeFrame && now - this.heardAt < PROGRESS_MS;
  }

  /** Whether an unanswered request is held up in the node, and not on the link. */
  isOvertaken(begunAt: number): boolean {
    return begunAt < this.#overtakenBefore;
  }

  /** Whether no request is in flight, and nothing has arrived since `time`. */
  isIdleSince(time: number): boolean {
    return this.#sent.size === 0 && this.heardAt < time;
  }

  supports(features: number): boolean {
    return (features & ~this.#features) === 0;
  }

  /** Sends a request as soon as the node has room for it. The connection must be open. */
  send(exchange: Exchange): void {
    if (this.#sent.isFull) this.#queued.add(exchange);
    else this.#transmit(exchange, false);
  }

  /** Forgets an exchange, and closes the connection if it hangs. A late response to the exchange is dropped. */
  cancel(exchange: Exchange): void {
    // One signal may cancel many requests. Those that wait must not be sent in between, which would leave them in doubt.
    if (this.#sent.take(exchange.requestId)) queueMicrotask(() => this.#useRoom());
    else this.#queued.delete(exchange);
    // If the program has blocked the event loop, the bytes that arrived meanwhile must be read first.
    if (this.#hangs) setImmediate(() => this.#hangs && this.close());
  }

  /** Sends one request without retries, and returns its response. */
  async ask(request: Request, patienceMs: number): Promise<Response> {
    if (!this.supports(featuresOf(request))) return { kind: "Error", error: { kind: "OldNode", node: this.node } };
    const { promise, resolve, reject } = Promise.withResolvers<Response>();
    const exchange: Exchange = {
      requestId: 0,
      endByte: 0,
      begunAt: performance.now(),
      request: () => request,
      onAnswer: (answer) => (answer instanceof KvorumError ? reject(answer) : resolve(answer)),
      onLost: () => reject(new ConnectionError("The connection ended before the answer.")),
    };
    if (this.isOpen) this.send(exchange);
    else exchange.onLost();
    const response = await within(patienceMs, promise);
    if (response !== undefined) return response;
    this.cancel(exchange);
    throw new TimeoutError(`No answer came within ${patienceMs} ms.`);
  }

  /** Closes the connection once no request waits for an answer. */
  retire(): void {
    this.#isRetired = true;
    this.#useRoom();
  }

  /** Closes the connection at once. A graceful end would wait for a node that may never read again. */
  close(reason?: Error): void {
    if (!this.isOpen) return;
    this.isOpen = false;
    this.socket.destroy();
    this.#greeting?.reject(reason ?? new Error(NO_GREETING));
    for (const exchange of this.#sent.drain()) exchange.onLost();
    for (const exchange of this.#queued) exchange.onLost();
    this.#queued.clear();
  }

  get #hangs(): boolean {
    return performance.now() >= this.#hangsAt;
  }

  #transmit(exchange: Exchange, hasWaited: boolean): void {
    const requestId = this.#sent.add(exchange);
    const body = frameOf(requestId, exchange.request(hasWaited));
    if (body instanceof KvorumError) {
      this.#sent.take(requestId);
      exchange.onAnswer(body);
      return;
    }
    this.#push(body);
    exchange.requestId = requestId;
    exchange.endByte = this.#sentBytes;
    if (this.#hangsAt !== Infinity) return;
    const sendingMs = (this.#sentBytes - this.confirmedBytes) / SHARED_LINK_RATE;
    this.#hangsAt = (hasWaited ? performance.now() : exchange.begunAt) + sendingMs + this.roundTripMs + HANG_MS;
  }

  #push(body: Uint8Array): void {
    this.#sentBytes += this.#writer.push(body);
  }

  #useRoom(): void {
    if (this.#queued.size > 0) {
      for (const exchange of this.#queued) {
        if (!this.isOpen || this.#sent.isFull) break;
        this.#queued.delete(exchange);
        this.#transmit(exchange, true);
      }
    }
    if (this.#isRetired && this.#sent.size === 0) this.close();
  }

  #deliver(body: Buffer): void {
    const { requestId, choice } = decodeBody(body);
    if (this.#greeting) {
      this.#greeting.resolve(decodeNodeGreeting(choice));
      this.#greeting = undefined;
      return;
    }
    const exchange = this.#sent.take(requestId);
    if (exchange === undefined) return;
    this.#confirm(exchange);
    exchange.onAnswer(answerIn(choice));
    this.#useRoom();
  }

  #confirm({ endByte, begunAt }: Exchange): void {
    if (endByte > this.confirmedBytes) {
      this.confirmedBytes = endByte;
      this.confirmedAt = this.heardAt;
    }
    if (begunAt < this.#sampleAnsweredAt + SILENCE_MS) return;
    // The node has had the requests before the sample for that long, and their answers would have come before this one.
    this.#overtakenBefore = this.#sampleBegunAt;
    this.#sampleBegunAt = begunAt;
    this.#sampleAnsweredAt = this.heardAt;
  }
}

/** This may run in a timer, where an exception would end the process. */
function frameOf(requestId: number, request: Request): Uint8Array | KvorumError {
  try {
    const body = encodeBody(requestId, encodeRequest(request));
    return body.length > FRAME_BYTES ? tooLarge("Batch", body.length, FRAME_BYTES) : body;
  } catch (cause) {
    return new ArgumentError("The request cannot be encoded. Do not transfer or resize a key or value before its call ends.", { cause });
  }
}

/** The framing is intact if a response cannot be decoded, so only its request fails. */
function answerIn(choice: unknown[]): Response | ProtocolError {
  try {
    return decodeResponse(choice);
  } catch (error) {
    if (!(error instanceof MalformedError)) throw error;
    return new ProtocolError(`The node's answer cannot be read: ${error.message}. Check whether this client needs an upgrade.`);
  }
}
