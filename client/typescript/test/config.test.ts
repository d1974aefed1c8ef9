import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { cpSync, mkdtempDisposableSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { addressOf, parseEndpoint } from "../src/config/endpoint.ts";
import { type ConnectOptions, resolveSettings } from "../src/config/settings.ts";
import { kvBinary } from "./dev-cluster.ts";

const ID = "ab".repeat(16);
const TOKEN = `kvorum_${"1".repeat(16)}_${"2".repeat(64)}`;

const scratch = mkdtempDisposableSync(join(tmpdir(), "kvorum-"));
after(() => scratch.remove());
const issued = join(scratch.path, "cluster", "client");
execFileSync(kvBinary(), ["cluster", "init", "--node", "n1=127.0.0.1:7400", "--out", join(scratch.path, "cluster")], { stdio: "ignore" });
const pem = (name: string) => readFileSync(join(issued, name), "utf8");

let homes = 0;

/** Makes a config directory with the cluster's certificates and these files. Returns an environment that names it. */
function home(files: Record<string, string | Buffer>): NodeJS.ProcessEnv {
  const path = join(scratch.path, `home-${homes++}`);
  cpSync(issued, join(path, "kvorum"), { recursive: true });
  for (const [name, content] of Object.entries(files)) writeFileSync(join(path, "kvorum", name), content);
  return { XDG_CONFIG_HOME: path };
}

const CONFIG = `cluster = "prod"\nendpoints = ["${ID}@db1:7401"]\nca = "authority.pem"\ntoken_file = "token"\n`;

/** As much of a list as the client reads: two empty sequences, and then one that has the entry of this serial number. */
function revocationList(serial: number): string {
  const der = Buffer.from([0x30, 13, 0x30, 11, 0x30, 0, 0x30, 0, 0x30, 5, 0x30, 3, 2, 1, serial]);
  return `-----BEGIN X509 CRL-----\n${der.toString("base64")}\n-----END X509 CRL-----\n`;
}

async function summary(options: ConnectOptions, environment: NodeJS.ProcessEnv) {
  const { seeds, token, cluster } = await resolveSettings(options, environment);
  return { seeds: seeds.map((seed) => `${seed.node ?? ""}@${addressOf(seed)}`), token, cluster };
}

test("endpoints are parsed in every documented form", () => {
  assert.deepEqual(parseEndpoint("db1:7401"), { host: "db1", port: 7401, node: undefined, transport: undefined });
  assert.deepEqual(parseEndpoint(` "QUIC://${ID.toUpperCase()}@[fd00::1]:1/" `), { host: "fd00::1", port: 1, node: ID, transport: "tls" });
  assert.equal(parseEndpoint(`${ID}@db1:7401`).transport, "tls");
  assert.equal(parseEndpoint(`plain://${ID}@localhost:7401`).transport, "plain");
  assert.deepEqual(parseEndpoint("`/db1:7401/`"), parseEndpoint("db1:7401"));
  for (const text of [
    "１２７.0.0.1:1",
    "[::1%lo]:1",
    "[127.0.0.1]:1",
    "db1",
    "db1:0",
    "db1:65536",
    ":7401",
    "::1:7401",
    "http://db1:7401",
    "n1@db1:7401",
    "db1/a:7401",
  ]) {
    assert.throws(() => parseEndpoint(text), { name: "ArgumentError" }, text);
  }
});

test("only the first source with endpoints is used", async () => {
  const environment = home({ "config.toml": CONFIG, token: `"${TOKEN}"\r\n` });
  const configured = { seeds: [`${ID}@db1:7401`], token: TOKEN, cluster: "prod" };
  assert.deepEqual(await summary({}, environment), configured);
  assert.deepEqual(await summary({}, { ...environment, KVORUM_ENDPOINTS: "db1:7401" }), {
    ...configured,
    seeds: [`${ID}@db1:7401`, "@db1:7401"],
  });
  const named = await summary({ endpoints: "db2:1, db3:1" }, { ...environment, KVORUM_ENDPOINTS: "db1:7401", KVORUM_TOKEN: TOKEN });
  assert.deepEqual(named, { seeds: ["@db2:1", "@db3:1"], token: "", cluster: undefined });
  assert.equal((await summary({}, {})).seeds[0], "@127.0.0.1:7401");
});

test("a token goes neither to an unlisted local node nor to a guessed port", async () => {
  const environment = home({ "config.toml": CONFIG, token: TOKEN });
  for (const local of ["127.0.0.1:7401", `plain://${ID}@127.0.0.1:7401`]) {
    assert.equal((await summary({}, { ...environment, KVORUM_ENDPOINTS: local })).token, "");
  }
  const configFile = join(environment.XDG_CONFIG_HOME ?? "", "kvorum", "config.toml");
  assert.equal((await summary({ endpoints: "127.0.0.1:7401", configFile }, {})).token, TOKEN);
  await assert.rejects(summary({}, { KVORUM_TOKEN: TOKEN }), /needs an explicit endpoint/);
});

test("remembered members count until the endpoints are edited", async () => {
  const other = `${"cd".repeat(16)}@db2:7401`;
  const seeds = async (configured: string) => {
    const members = `configured = ["${configured}"]\nmembers = ["${ID}@db1:7401", "${other}", "db3:7401"]`;
    return (await summary({}, home({ "config.toml": CONFIG, token: TOKEN, "config.toml.members": members }))).seeds;
  };
  assert.deepEqual(await seeds(`${ID}@db1:7401`), [`${ID}@db1:7401`, other]);
  assert.deepEqual(await seeds(`${ID}@db9:7401`), [`${ID}@db1:7401`]);
});

test("a former member is tried last, and a later layout is remembered for any endpoint", async () => {
  const other = `${"cd".repeat(16)}@db2:7401`;
  const members = `configured = ["${ID}@db1:7401"]\nmembers = ["${other}"]\nhas_later_layout = true`;
  const environment = home({ "config.toml": CONFIG, token: TOKEN, "config.toml.members": members });
  assert.deepEqual((await summary({}, environment)).seeds, [other, `${ID}@db1:7401`]);
  const { remembered } = await resolveSettings({}, { ...environment, KVORUM_ENDPOINTS: "db1:7401" });
  assert.deepEqual([remembered?.hasLaterLayout, remembered?.members.length], [true, 1]);
});

test("files are read in every documented encoding", async () => {
  const utf16 = (text: string) => Buffer.from(`\ufeff${text.replaceAll("\n", "\r\n")}`, "utf16le");
  const forms = [
    utf16,
    (text: string) => utf16(text).swap16(),
    (text: string) => `\ufeff${text.replaceAll("\n", "\n  ")}`,
    (text: string) => (text.startsWith("-----") ? JSON.stringify(text) : text),
    (text: string) => (text.startsWith("-----") ? text.replaceAll("\n", " ") : text),
  ];
  for (const form of forms) {
    const files = Object.fromEntries(["config.toml", "authority.pem", "client.pem", "client.key"].map((name) => [name, form(pem(name))]));
    const { identity, cluster } = await resolveSettings({}, home(files));
    assert.deepEqual([identity !== undefined, cluster], [true, "kvorum"]);
  }
});

test("errors name the setting, and show no secret", async () => {
  const [ca, cert, key] = [pem("authority.pem"), pem("client.pem"), pem("client.key")];
  const ofOtherType = generateKeyPairSync("ed448").privateKey.export({ format: "pem", type: "pkcs8" });
  const cases: [ConnectOptions, NodeJS.ProcessEnv, RegExp][] = [
    [{ endpoints: TOKEN }, {}, /port from 1 to 65535/],
    [{ endpoints: `ada:${TOKEN}@db1:7401` }, {}, /node id/],
    [{ endpoints: `${TOKEN}:7401` }, {}, /host is an access token/],
    [{ endpoints: [] }, {}, /no endpoint/],
    [{ endpoints: "http://db1:1" }, {}, /"http:..db1:1" is invalid: the scheme/],
    [{ configFile: new URL("file:///config.toml") as never }, {}, /configFile must be a path/],
    [{ endpoints: ["db1:1", undefined as never] }, {}, /must be a string/],
    [{}, home({ "config.toml": 'endpoints = [["db1:1"]]' }), /endpoints must be a list/],
    [{ endpoints: "db1:1", tls: { ca, revoked: ca } as never }, {}, /tls has no option "revoked".*crl/],
    [{ endpoints: "db1:1", tls: null as never }, {}, /plain object/],
    [{ endpoints: "db1:1", tls: { ca: ca + ca.slice(0, 100) } }, {}, /tls.ca is cut off/],
    [{ endpoints: "db1:1", tls: { ca, crl: revocationList(1) + revocationList(2).slice(0, -23) } }, {}, /tls.crl is cut off/],
    [{ endpoints: "db1:1", tls: { ca, crl: revocationList(1).slice(0, -23) + revocationList(2) } }, {}, /tls.crl is cut off/],
    [{ endpoints: "db1:1", tls: { ca: ca.replaceAll(/^/gm, "# ") } }, {}, /tls.ca is damaged or commented out/],
    [{ endpoints: "db1:1", tls: { ca, crl: [revocationList(1), "other.pem"] as never } }, {}, /tls.crl must be a string or bytes/],
    [{ endpoints: "db1:1", configFile: Buffer.from(key).toString("base64") }, {}, /The key's file cannot be read/],
    [{ endpoint: "db1:1" } as ConnectOptions, {}, /no option "endpoint"/],
    [{}, { KVORUM_ENDPOINTS: "db1:74011" }, /^KVORUM_ENDPOINTS: /],
    [{}, { KVORUM_ENDPOINTS: "db1:1", KVORUM_TOKEN: `${TOKEN}0` }, /KVORUM_TOKEN is not an access token/],
    [{}, home({ "config.toml": `token_file = ${TOKEN}` }), /config.toml is not valid TOML: see line 1/],
    [{}, home({ "config.toml": `token = "${TOKEN}"` }), /no setting "token"/],
    [{}, home({ "config.toml": `endpoints = ["db1:1"]\ntoken_file = "${TOKEN}"` }), /cannot be read/],
    [{}, home({ "config.toml": `ca = "authority.pem"\nkey = """${key}"""` }), /cannot be read/],
    [{ endpoints: "db1:1", tls: { ca: "authority.pem" } }, {}, /tls.ca must contain PEM text/],
    [{ endpoints: "db1:1", tls: { ca, cert } }, {}, /belong together/],
    [{ endpoints: "db1:1", tls: { ca, cert: ca, key } }, {}, /tls.key is not the key/],
    [{ endpoints: "db1:1", tls: { ca, cert, key: ofOtherType } }, {}, /tls.key is not the key/],
    [{ endpoints: "db1:1", tls: { ca, crl: ca.replaceAll("CERTIFICATE", "X509 CRL").replace(/\n.*\n/, "\n") } }, {}, /tls.crl is damaged/],
  ];
  for (const [options, environment, expected] of cases) {
    await assert.rejects(resolveSettings(options, environment), ({ name, message }: Error) => {
      assert.match(message, expected);
      return name === "ArgumentError" && !message.includes("2".repeat(8)) && !message.includes(key.slice(40, 60));
    });
  }
});

test("a mistake in the config file or the options never leads to the ports of kv dev", async () => {
  for (const text of ["", 'ca = "authority.pem"']) {
    await assert.rejects(summary({}, home({ "config.toml": text })), /endpoints must be a list/);
  }
  for (const options of [new URL("tls://db1:1"), new Set(["db1:1"]), Promise.resolve({ endpoints: "db1:1" })]) {
    await assert.rejects(summary(options as never, {}), /plain object/);
  }
  const environment = home({});
  const path = join(environment.XDG_CONFIG_HOME ?? "", "kvorum", "config.toml");
  rmSync(path);
  assert.equal((await summary({}, environment)).seeds[0], "@127.0.0.1:7401");
  symlinkSync("missing.toml", path);
  await assert.rejects(summary({}, environment), /cannot be read \(a link/);
  assert.deepEqual((await summary({}, { ...environment, KVORUM_ENDPOINTS: "db1:1" })).seeds, ["@db1:1"]);
  symlinkSync("unmounted", join(scratch.path, "dangling"));
  await assert.rejects(summary({}, { HOME: join(scratch.path, "dangling") }), /cannot be read \(a link/);
  // A loop stands in for a directory without permission, which would not stop root.
  symlinkSync("loop", join(scratch.path, "loop"));
  await assert.rejects(summary({}, { HOME: join(scratch.path, "loop") }), /cannot be read \(ELOOP/);
});

test("the system resolves .. in a path of the config file, after symbolic links", async () => {
  const real = home({ "config.toml": CONFIG.replace('"token"', '"../kvorum/token"'), token: TOKEN }).XDG_CONFIG_HOME ?? "";
  symlinkSync(join(real, "kvorum"), join(scratch.path, "link"));
  assert.equal((await summary({ configFile: join(scratch.path, "link", "config.toml") }, {})).token, TOKEN);
});

test("the config file's revocation list applies unless the options have their own", async () => {
  const environment = home({ "config.toml": `${CONFIG}revoked = "list.pem"`, token: TOKEN, "list.pem": revocationList(7) });
  const certificate = { serialNumber: "07", subjectaltname: `DNS:${ID}.node.kvorum.internal` } as never;
  const verdict = async (crl?: string) => {
    const { identity } = await resolveSettings({ tls: { ca: pem("authority.pem"), crl } }, environment);
    return identity?.check(certificate, ID)?.message;
  };
  assert.deepEqual([await verdict(), await verdict(revocationList(8))], ["its certificate is revoked", undefined]);
});

test("a revocation list that would be skipped is an error", async () => {
  const [first, second] = [revocationList(1), revocationList(2)];
  const load = (...parts: (string | Buffer)[]) => {
    const crl = Buffer.concat(parts.map((part) => Buffer.from(part)));
    return resolveSettings({ endpoints: "db1:1", tls: { ca: pem("authority.pem"), crl } }, {});
  };
  await load("Revoked in Köln\n", first, pem("authority.pem"), second);
  await assert.rejects(load(first, Buffer.from(second, "utf16le")), /revocation list in tls.crl is damaged/);
  await assert.rejects(load(Buffer.from(`\ufeff${first}`, "utf16le"), second.padEnd(200)), /revocation list in tls.crl is damaged/);
  await assert.rejects(load(first.slice(0, -23), second.slice(25)), /tls.crl is damaged/);
  await assert.rejects(load(first, second.replaceAll("X509 ", "")), /revocation list in tls.crl is damaged/);
  await assert.rejects(load(first, second.replaceAll("-----", "----")), /revocation list in tls.crl is damaged/);
});

test("an endpoint keeps the stricter of its own transport and the config file's", async () => {
  const resolve = async (listed: string, named: string) => {
    const environment = home({ "config.toml": CONFIG.replace(`${ID}@db1:7401`, listed), token: TOKEN });
    const { seeds, token } = await resolveSettings({}, { ...environment, KVORUM_ENDPOINTS: named });
    return [seeds[0]?.transport, token];
  };
  assert.deepEqual(await resolve("tls://127.0.0.1:1", "127.0.0.1:1"), ["tls", TOKEN]);
  assert.deepEqual(await resolve("tls://127.0.0.1:1", "plain://127.0.0.1:1"), ["plain", ""]);
  assert.deepEqual(await resolve(`${ID}@127.0.0.1:1`, `plain://${ID}@127.0.0.1:1`), ["plain", ""]);
  assert.deepEqual(await resolve(`plain://${ID}@127.0.0.1:1`, "tls://127.0.0.1:1"), ["tls", TOKEN]);
});

test("with an authority from the options, only the nodes that the config file lists get its token", async () => {
  const environment = home({ "config.toml": CONFIG, token: TOKEN });
  const options = { tls: { ca: pem("authority.pem") } };
  const unlisted = await summary(options, { ...environment, KVORUM_ENDPOINTS: "staging:7401" });
  assert.deepEqual([unlisted.token, unlisted.cluster], ["", undefined]);
  const listed = await summary(options, { ...environment, KVORUM_ENDPOINTS: "db1:7401" });
  assert.deepEqual([listed.token, listed.seeds], [TOKEN, [`${ID}@db1:7401`]]);
});
