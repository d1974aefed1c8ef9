// Compares this client's CPU time per request with that of node-redis against Redis. The clients take turns, and each figure is a median.
//
// Usage, with redis-server on the PATH:  npm ci --prefix bench && KV=path/to/kv node bench/redis.ts

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createRequire } from "node:module";
import { type AddressInfo, createServer } from "node:net";
import { createInterface } from "node:readline";
import { connect } from "../src/index.ts";
import { startCluster } from "../test/dev-cluster.ts";
import { runLoad } from "../test/load.ts";

const LOAD = { requests: 100_000, inFlight: 64, keys: 10_000 };
const ROUNDS = 3;
const VALUE = Buffer.alloc(256, "v");

/** This client may need at most this many times the CPU time of node-redis. */
const MOST_RATIO = 2;

type Send = (key: string) => Promise<unknown>;

/** The part of node-redis that is used here. Only this program needs the package, so the type check must work without it. */
interface Redis {
  connect(): Promise<Redis>;
  set(key: string, value: Buffer): Promise<unknown>;
  get(key: string): Promise<unknown>;
  destroy(): void;
}

const { createClient } = createRequire(import.meta.url)("redis") as { createClient: (options: object) => Redis };

async function startRedis(): Promise<Disposable & { port: number }> {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const { port } = probe.address() as AddressInfo;
  await probe[Symbol.asyncDispose]();
  const server = spawn("redis-server", ["--bind", "127.0.0.1", "--port", String(port), "--save", ""]);
  process.on("exit", () => server.kill());
  for await (const line of createInterface({ input: server.stdout })) {
    if (line.includes("Ready to accept connections")) return { port, [Symbol.dispose]: () => void server.kill() };
  }
  throw new Error("redis-server has ended before it was ready.");
}

/** The CPU time of this process for each request, in microseconds. It includes the kernel and the garbage collector. */
async function costOf(send: Send): Promise<number> {
  const before = process.cpuUsage();
  await runLoad(LOAD, send);
  const { user, system } = process.cpuUsage(before);
  return (user + system) / LOAD.requests;
}

async function medianCosts(senders: Send[]): Promise<number[]> {
  for (const send of senders) await runLoad({ ...LOAD, requests: 3 * LOAD.keys }, send);
  const costs = senders.map((): number[] => []);
  for (let round = 0; round < ROUNDS; round++) {
    for (const [index, send] of senders.entries()) costs[index]?.push(await costOf(send));
  }
  return costs.map((each) => each.toSorted((one, other) => one - other)[(ROUNDS - 1) / 2] ?? NaN);
}

await using stack = new AsyncDisposableStack();
const { port } = stack.use(await startRedis());
const { endpoints } = stack.use(await startCluster());
const bucket = stack.use(await connect(endpoints)).bucket();
const openRedis = async (options: object) => {
  return stack.adopt(await createClient({ url: `redis://127.0.0.1:${port}`, ...options }).connect(), (client) => client.destroy());
};
// By default node-redis starts a timer for each command. The second client shows its cost without those.
const redises = [await openRedis({}), await openRedis({ commandOptions: { timeout: undefined } })];

const senders: Record<string, Send[]> = {
  put: [(key) => bucket.put(key, VALUE), ...redises.map((redis) => (key: string) => redis.set(key, VALUE))],
  get: [(key) => bucket.get(key), ...redises.map((redis) => (key: string) => redis.get(key))],
};
for (const [kind, sends] of Object.entries(senders)) {
  const [own = NaN, standard = NaN, untimed = NaN] = await medianCosts(sends);
  const compared = (cost: number) => `${cost.toFixed(1)} µs (ratio ${(own / cost).toFixed(2)})`;
  console.log(`${kind}: kvorum ${own.toFixed(1)} µs, node-redis ${compared(standard)}, without its timeouts ${compared(untimed)}`);
  if (!(own <= MOST_RATIO * standard)) process.exitCode = 1;
}
