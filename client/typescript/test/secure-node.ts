// Runs a cluster of one node with TLS.

import { execFile, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { once } from "node:events";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";
import { kvBinary } from "./dev-cluster.ts";

export interface SecureNode extends AsyncDisposable {
  endpoint: string;
  /** The directory with the client's certificates and config file. */
  client: string;
  token: string;
}

const kv = async (...words: string[]) => (await promisify(execFile)(kvBinary(), words)).stdout;

/** Returns undefined if the node exits, as it does if one of its ports is taken. */
async function tryStart(directory: string): Promise<SecureNode | undefined> {
  // These ports are below those of outgoing connections.
  const port = randomInt(10_000, 32_000);
  const [root, endpoint] = [join(directory, `cluster-${port}`), `127.0.0.1:${port + 1}`];
  await kv("cluster", "init", `--node=n1=127.0.0.1:${port}`, "--partitions=64", `--out=${root}`);
  const node = spawn(kvBinary(), ["node", "start", join(root, "n1")], { stdio: "ignore" });
  const exited = once(node, "exit");
  const stop = async () => {
    node.kill("SIGKILL");
    await exited;
  };
  process.on("exit", () => node.kill("SIGKILL"));
  const client = join(root, "client");
  while (node.exitCode === null) {
    const token = await kv("auth", "create", "app", "--bucket=*:read,write", `--config=${join(client, "config.toml")}`).catch(() => "");
    if (token !== "") return { endpoint, client, token: token.trim(), [Symbol.asyncDispose]: stop };
    await setTimeout(100);
  }
  return undefined;
}

export async function startSecureNode(directory: string): Promise<SecureNode> {
  for (let attempt = 0; attempt < 5; attempt++) {
    const node = await tryStart(directory);
    if (node) return node;
  }
  throw new Error("The node does not start.");
}
