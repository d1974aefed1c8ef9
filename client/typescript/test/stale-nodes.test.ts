// Nodes that answer, but must not be believed: they are cut off, were removed, or have lost their disk.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Cluster } from "../src/cluster/cluster.ts";
import { parseEndpoint } from "../src/config/endpoint.ts";
import { resolveSettings } from "../src/config/settings.ts";
import { type Client, connect } from "../src/index.ts";
import { AccessRefusalTags, FailureTags } from "../src/wire/messages.ts";
import { failed, FakeNode, getDone, putDone, type Received, TAGS, WATCH_TAGS } from "./fake-node.ts";

const UNAVAILABLE = [FailureTags.Unavailable, 2, 1, []];
const WRONG = [FailureTags.Unauthenticated, [AccessRefusalTags.Wrong]];
const REVOKED = [FailureTags.Unauthenticated, [AccessRefusalTags.Revoked]];

/** Three members with the second layout. A get returns the name of the node, unless the test scripts another answer. */
async function startNodes(script: (name: string, request: Received) => unknown[] | undefined = () => undefined) {
  const start = (name: string) => FakeNode.start((request) => request.answer(script(name, request) ?? usualAnswer(name, request)));
  const [n1, n2, n3] = await Promise.all([start("n1"), start("n2"), start("n3")]);
  const members = [n1, n2, n3];
  const stack = new AsyncDisposableStack();
  for (const node of members) stack.use(node).view = { version: 2, members };
  return { n1, n2, n3, members, endpoints: members.map(({ endpoint }) => endpoint), [Symbol.asyncDispose]: () => stack.disposeAsync() };
}

function usualAnswer(name: string, { tag }: Received): unknown[] {
  if (tag === WATCH_TAGS.poll) return [tag, [], [1, 1], false, false];
  if (tag === WATCH_TAGS.digests) return [tag, [], null];
  return getDone([[7, 1], Buffer.from(name)]);
}

function stop(...nodes: FakeNode[]): void {
  for (const node of nodes) {
    node.isDown = true;
    node.disconnect();
  }
}

async function servedBy(client: Client): Promise<string> {
  return (await client.bucket().get("k", { timeoutMs: 1000 })).values.join();
}

/** Repeats a get until this node serves it. Without a refresh by the client, that would take until the one after 30 seconds. */
async function awaitNode(client: Client, name: string): Promise<void> {
  const signal = AbortSignal.timeout(25_000);
  while ((await servedBy(client).catch(() => "")) !== name) signal.throwIfAborted();
}

test("a first layout is refused if its node has forgotten remembered members", async () => {
  await using nodes = await startNodes();
  const { n1, n2, members } = nodes;
  n1.view = { version: 1, members: [n1] };
  const endpointOf = ({ id, endpoint }: FakeNode) => parseEndpoint(`${id.toString("hex")}@${endpoint}`);
  const open = async (remembered: FakeNode[], hasLaterLayout: boolean, configured: FakeNode[] = []) => {
    const settings = await resolveSettings({ endpoints: n1.endpoint }, {});
    const path = "config.toml.members";
    settings.remembered = { path, members: remembered.map(endpointOf), configured: configured.map(endpointOf), hasLaterLayout };
    await (await Cluster.connect(settings, undefined)).close();
  };
  await assert.rejects(open(members, true), { name: "ConnectionError", message: /n1 may have lost its data.*delete config.toml.members/ });
  await open(members, false);
  await open([n1], true);
  await open([n2], true);
  await assert.rejects(open([n2], true, [n1]), { message: /n1 may have lost its data/ }, "it was replaced");
});

test("a first layout is not used while a slow endpoint may know a later one", async () => {
  await using nodes = await startNodes();
  const { n1, n2 } = nodes;
  n1.view = { version: 1, members: [n1] };
  n2.view = { version: 2, members: [n2, n1] };
  n2.delayMs = 400;
  const cluster = await Cluster.connect(await resolveSettings({ endpoints: [n1.endpoint, n2.endpoint] }, {}), undefined);
  await cluster.close();
  assert.equal(cluster.topology.nodes.size, 2);
});

test("a client leaves an endpoint without a majority for another that it does not list", async () => {
  await using nodes = await startNodes();
  const { n1, n2, n3 } = nodes;
  n1.view = { version: 2, members: [n1, n2], isCutOff: true };
  n3.view = { version: 3, members: [n3] };
  stop(n2, n3);
  await using client = await connect([n1.endpoint, n3.endpoint]);
  assert.equal(await servedBy(client), "n1");
  n3.isDown = false;
  await awaitNode(client, "n3");
});

test("a client does not go back to a removed node while the members are down", async () => {
  await using nodes = await startNodes();
  const { n1, n2, n3 } = nodes;
  n2.view = n3.view = { version: 3, members: [n2, n3] };
  stop(n1);
  await using client = await connect([n2.endpoint, n1.endpoint]);
  stop(n2, n3);
  n1.isDown = false;
  let timesAsked = 0;
  n1.on("topology", () => timesAsked++);
  while (timesAsked < 2) await assert.rejects(servedBy(client));
  assert.deepEqual(n1.received, []);
});

test("in plaintext, a new cluster with its own majority replaces one that is gone", async () => {
  await using nodes = await startNodes();
  const { n1, n2 } = nodes;
  n1.view = { version: 2, members: [n1] };
  n2.view = { version: 1, members: [n2] };
  stop(n2);
  await using client = await connect([n1.endpoint, n2.endpoint]);
  stop(n1);
  n2.isDown = false;
  await awaitNode(client, "n2");
});

test("a batch whose items are all unavailable is sent to another node, and otherwise keeps its outcomes", async () => {
  let refusals = 1;
  await using nodes = await startNodes(() => [TAGS.batchPut, [refusals-- > 0 ? [2, UNAVAILABLE] : [1, ...putDone().slice(1)]]]);
  await using client = await connect(nodes.endpoints);
  const put = (timeoutMs: number) => client.bucket().putMany([{ key: "k", value: "v" }], { timeoutMs });
  assert.equal((await put(60_000))[0]?.status, "fulfilled");
  assert.ok(nodes.members.filter(({ received }) => received.length > 0).length > 1);
  refusals = Infinity;
  const [outcome] = await put(1000);
  assert.equal(outcome?.status, "rejected");
});

/** Starts a watch and a wait for a lease, and returns once both are running. */
async function startWaiters(client: Client, members: FakeNode[]) {
  const ends = [Array.fromAsync(client.bucket().watch()), client.bucket("locks").acquireLease("k")].map((call: Promise<unknown>) =>
    call.then(String, (error: Error) => error.name),
  );
  const count = (tag: number) => members.flatMap(({ tags }) => tags).filter((each) => each === tag).length;
  while (count(TAGS.get) < 2 || count(WATCH_TAGS.poll) <= members.length) await Promise.race(members.map((node) => once(node, "request")));
  return ends;
}

/** Resolves once the client has dialled a node for longer than a request with a time limit of 300 ms lasts. */
async function outlastRequests(node: FakeNode): Promise<string> {
  for (let dials = 0; dials < 8; dials++) await once(node, "dial");
  return "still waiting";
}

test("a wrong token ends a watch and a wait for a lease only if a majority says so", async () => {
  await using nodes = await startNodes();
  const { n1, n2, n3, members } = nodes;
  await using client = await connect({ endpoints: nodes.endpoints, timeoutMs: 300 });
  const ends = await startWaiters(client, members);
  stop(n1, n2, n3);
  Object.assign(n1, { isDown: false, refusal: WRONG });
  assert.equal(await Promise.race([...ends, outlastRequests(n3)]), "still waiting");
  Object.assign(n2, { isDown: false, refusal: WRONG });
  assert.deepEqual(await Promise.all(ends), ["UnauthenticatedError", "UnauthenticatedError"]);
});

test("a missing bucket ends a watch and a wait for a lease only if a majority says so", async () => {
  let isMissing = false;
  await using nodes = await startNodes(() => (isMissing ? failed(FailureTags.NoSuchBucket) : undefined));
  const { n2, n3, members } = nodes;
  await using client = await connect({ endpoints: nodes.endpoints, timeoutMs: 300 });
  const ends = await startWaiters(client, members);
  stop(n2, n3);
  isMissing = true;
  assert.equal(await Promise.race([...ends, outlastRequests(n3)]), "still waiting");
  n2.isDown = false;
  assert.deepEqual(await Promise.all(ends), ["NoSuchBucketError", "NoSuchBucketError"]);
});

test("one member that knows of a revocation outweighs one that is cut off", async () => {
  await using nodes = await startNodes((_, { tag }) => (tag === TAGS.get ? failed(...UNAVAILABLE) : undefined));
  const { n1, n2, n3, members } = nodes;
  n1.view = { version: 2, members, isCutOff: true };
  n2.refusal = REVOKED;
  stop(n3);
  await using client = await connect(nodes.endpoints);
  await assert.rejects(client.bucket().get("k"), { name: "UnauthenticatedError", reason: "Revoked" });
  await assert.rejects(Array.fromAsync(client.bucket().watch()), { name: "UnauthenticatedError", reason: "Revoked" });
});
