// How a connection chooses its transport, and how long it may take.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { mkdtempDisposableSync, readFileSync } from "node:fs";
import { type AddressInfo, connect as connectTcp, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { rootCertificates } from "node:tls";
import { parseEndpoint } from "../src/config/endpoint.ts";
import { connect } from "../src/index.ts";
import { dial } from "../src/transport/dial.ts";
import { FakeNode } from "./fake-node.ts";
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
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(dns, "lookup", (_host: string, _options: object, answer: (error: null, found: dns.LookupAddress[]) => void) => {
    setImmediate(() => {
      t.mock.timers.tick(10_000);
      answer(null, [{ address: "127.0.0.1", family: 4 }]);
    });
  });
  const endpoint = { ...parseEndpoint(node.endpoint), host: "localhost" };
  const connection = await dial(endpoint, { identity: undefined, token: "" }, new AbortController().signal);
  connection.close();
  assert.equal(connection.cluster, "fake");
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
