// How a connection chooses its transport, and how long it may take.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import dns from "node:dns";
import { once } from "node:events";
import { mkdtempDisposableSync, readFileSync } from "node:fs";
import { type AddressInfo, connect as connectTcp, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { rootCertificates } from "node:tls";
import { parseEndpoint } from "../src/config/endpoint.ts";
import { connect, createOperationId, Session } from "../src/index.ts";
import { CONNECT_MS, dial } from "../src/transport/dial.ts";
import { kvBinary } from "./dev-cluster.ts";
import { FakeNode, getDone } from "./fake-node.ts";
import { startSecureNode } from "./secure-node.ts";

test("a node with TLS behind a local tunnel never gets the token in plaintext, even if its certificate is refused", async () => {
  using scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
  await using node = await startSecureNode(scratch.path);
  const sent: Buffer[] = [];
  await using tunnel = createServer((near) => {
    const far = connectTcp(parseEndpoint(node.endpoint));
    near.on("data", (chunk: Buffer) => sent.push(chunk));
    near.on("error", () => far.destroy()).pipe(far);
    far.on("error", () => near.destroy()).pipe(near);
  });
  await once(tunnel.listen(0, "127.0.0.1"), "listening");
  const options = { endpoints: `127.0.0.1:${(tunnel.address() as AddressInfo).port}`, token: node.token };
  await (await connect({ ...options, tls: { ca: readFileSync(join(node.client, "authority.pem")) } })).close();
  await assert.rejects(connect({ ...options, tls: { ca: rootCertificates[0] ?? "" } }), /is this cluster's authority.pem/);
  assert.ok(sent.length > 0 && !Buffer.concat(sent).includes(node.token));
  await assert.rejects(connect(node.endpoint), /If it uses TLS, pass the option tls.*neither KVORUM_TOKEN/);
});

test("a slow lookup does not use up the time of the connection", async (t) => {
  await using node = await FakeNode.start(() => {});
  t.mock.method(dns, "lookup", (_host: string, _options: object, answer: (error: null, found: dns.LookupAddress[]) => void) => {
    setTimeout(() => answer(null, [{ address: "127.0.0.1", family: 4 }]), CONNECT_MS + 100);
  });
  const endpoint = { ...parseEndpoint(node.endpoint), host: "localhost" };
  const connection = await dial(endpoint, { identity: undefined, token: "" }, new AbortController().signal);
  connection.close();
  assert.equal(connection.cluster, "fake");
});

test("connecting may take longer than the limit of one step", async () => {
  using scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
  await using node = await startSecureNode(scratch.path);
  await using distant = createServer((near) => {
    const far = connectTcp(parseEndpoint(node.endpoint));
    far.on("data", (chunk: Buffer) => setTimeout(() => near.write(chunk), 700));
    far.on("error", () => near.destroy()).on("close", () => near.destroy());
    near.on("error", () => far.destroy()).pipe(far);
  });
  await once(distant.listen(0, "127.0.0.1"), "listening");
  const endpoints = `tls://127.0.0.1:${(distant.address() as AddressInfo).port}`;
  await (await connect({ endpoints, token: node.token, tls: { ca: readFileSync(join(node.client, "authority.pem")) } })).close();
});

test("an HTTP port gets a hint", async () => {
  await using server = createServer((socket) =>
    socket
      .on("error", () => {})
      .resume()
      .end("HTTP/1.1 400 Bad Request\r\n\r\n"),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  const endpoints = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  for (const tls of [undefined, { ca: rootCertificates[0] ?? "" }]) await assert.rejects(connect({ endpoints, tls }), /not its HTTP port/);
});

test("a blocked event loop does not use up the time of the connection", async () => {
  await using node = await FakeNode.start(() => {});
  const dialling = dial(parseEndpoint(node.endpoint), { identity: undefined, token: "" }, new AbortController().signal);
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, CONNECT_MS + 50);
  const connection = await dialling;
  connection.close();
  assert.equal(connection.cluster, "fake");
});

test("a certificate of another authority is an error of authentication, and the config file's is the default", async () => {
  using scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
  await using node = await startSecureNode(scratch.path);
  const other = join(scratch.path, "other");
  execFileSync(kvBinary(), ["cluster", "init", "--node=n1=127.0.0.1:7400", `--out=${other}`], { stdio: "ignore" });
  const ca = readFileSync(join(node.client, "authority.pem"));
  const [cert, key] = ["client.pem", "client.key"].map((name) => readFileSync(join(other, "client", name)));
  const expected = { name: "UnauthenticatedError", reason: "Wrong", message: /client certificate/ };
  await assert.rejects(connect({ endpoints: node.endpoint, tls: { ca, cert, key } }), expected);
  await (await connect({ configFile: join(node.client, "config.toml"), tls: { ca } })).close();
});

test("a client that has used TLS does not try plaintext during an outage", async () => {
  using scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
  await using node = await startSecureNode(scratch.path);
  const sent: Buffer[] = [];
  await using tunnel = createServer((near) => {
    const far = connectTcp(parseEndpoint(node.endpoint));
    near.once("data", (chunk: Buffer) => {
      sent.push(chunk);
      far.write(chunk);
      near.pipe(far).pipe(near);
      if (far.destroyed) near.destroy();
    });
    near.on("error", () => far.destroy());
    far.on("error", () => {}).on("close", () => near.bytesRead > 0 && near.destroy());
  });
  await once(tunnel.listen(0, "127.0.0.1"), "listening");
  const endpoints = `127.0.0.1:${(tunnel.address() as AddressInfo).port}`;
  await using client = await connect({ endpoints, token: node.token, tls: { ca: readFileSync(join(node.client, "authority.pem")) } });
  await node[Symbol.asyncDispose]();
  while (sent.length < 3) await assert.rejects(client.bucket().get("k", { timeoutMs: 300 }));
  assert.ok(!Buffer.concat(sent).includes(node.token));
});

test("the memory behind a value holds no secret", async () => {
  await using node = await FakeNode.start(({ answer }) => answer(getDone([[7, 1], Buffer.from("v")])));
  await using client = await connect(node.endpoint);
  // Node.js cuts small buffers from one pool, the token's and the private key's too.
  const secret = Buffer.from("a secret of the program");
  const [value] = (await client.bucket().get("k")).values;
  assert.ok(value && !Buffer.from(value.buffer).includes(secret));
});

test("neither does that of a session's token, a watch's state or an error's operation id", async () => {
  await using node = await FakeNode.start(({ answer }) => answer([18, Buffer.from("token"), getDone()]));
  await using client = await connect(node.endpoint);
  const [bucket, session] = [client.bucket(), new Session()];
  await bucket.get("k", { session });
  const aborted = bucket.put("k", "v", { operationId: createOperationId(), signal: AbortSignal.abort() });
  const error = (await aborted.catch((error: unknown) => error)) as { operationId: Buffer };
  for (const bytes of [session.token, new Session(session.token).token, bucket.watch().state(), error.operationId]) {
    assert.notEqual(bytes.buffer, Buffer.from("from the pool").buffer);
  }
});
