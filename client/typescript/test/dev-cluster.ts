// Runs `kv dev` for tests and benchmarks. The variable KV names the binary.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";

export interface DevCluster extends AsyncDisposable {
  endpoints: string[];
}

export function kvBinary(): string {
  if (!process.env.KV) throw new Error("Set KV to the path of the kv binary.");
  return process.env.KV;
}

export async function startCluster(): Promise<DevCluster> {
  const options = ["--nodes", "3", "--port-base", "0", "--json", "--log-level", "error"];
  const child = spawn(kvBinary(), ["dev", ...options], { stdio: ["ignore", "pipe", "ignore"] });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill());
  const stop = async () => {
    child.kill();
    await exited;
  };
  for await (const line of createInterface({ input: child.stdout })) {
    return { endpoints: (JSON.parse(line) as DevCluster).endpoints, [Symbol.asyncDispose]: stop };
  }
  throw new Error("kv dev has ended before it was ready.");
}
