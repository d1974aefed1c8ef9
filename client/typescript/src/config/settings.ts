// Finds the cluster as `kv` does: in the options, else in KVORUM_ENDPOINTS, else in the config file, else at the ports of `kv dev`.
//
// Only the first source with endpoints is used. Mixing them would let a forgotten config file send a test's writes to production.

import { checkTimeout, isPlainObject, toList } from "../arguments.ts";
import { ArgumentError } from "../errors.ts";
import { addressOf, type Endpoint, isLoopback, isSameEndpoint, parseEndpoints } from "./endpoint.ts";
import {
  checkIsAbsent,
  type ConfigFile,
  defaultConfigPath,
  isFile,
  readConfigFile,
  readRemembered,
  type Remembered,
  withRemembered,
} from "./file.ts";
import { Identity, type Pem } from "./identity.ts";
import { bare, decodeText, readText, redacted } from "./text.ts";

/** PEM texts, as in `node:tls`. `kv cluster init` writes the files into the directory `client`. */
export interface TlsOptions {
  /** The cluster's certificate authority, `authority.pem`. No other root is trusted. */
  ca: string | Uint8Array;
  /** The client's certificate, `client.pem`. A client with a token needs none. Without either, the config file's is used. */
  cert?: string | Uint8Array | undefined;
  /** Its private key, `client.key`. */
  key?: string | Uint8Array | undefined;
  /** The authority's revocation list, `revoked.pem`. Nodes on it are refused. The default is the config file's list. */
  crl?: string | Uint8Array | undefined;
}

export interface ConnectOptions {
  /** `[ID@]HOST:PORT` of one or more nodes. Without endpoints, the client reads the environment and the config file, as `kv` does. */
  endpoints?: string | readonly string[] | undefined;
  /** The path of a config file, in place of `~/.config/kvorum/config.toml`. It applies to every endpoint. */
  configFile?: string | undefined;
  /** Needed for every address that is not loopback, unless the config file names the certificates. */
  tls?: TlsOptions | undefined;
  /** An access token, as `kv auth create` prints it. */
  token?: string | undefined;
  /** The cluster's name. Nodes of other clusters are refused. */
  cluster?: string | undefined;
  /** The default time limit of a request, retries included: 1 to 60,000. The default is 10,000. It does not limit connecting. */
  timeoutMs?: number | undefined;
  /** Aborts connecting, in which each endpoint has 2 seconds for each step. It has no effect afterwards. */
  signal?: AbortSignal | undefined;
}

/** @internal */
export interface Settings {
  seeds: Endpoint[];
  /** The source of the seeds, for error messages. */
  origin: string;
  /** What `kv` has saved beside the config file. */
  remembered: Remembered | undefined;
  identity: Identity | undefined;
  token: string;
  cluster: string | undefined;
  timeoutMs: number;
}

const OPTIONS = ["endpoints", "configFile", "tls", "token", "cluster", "timeoutMs", "signal"];
const TLS_OPTIONS = ["ca", "cert", "key", "crl"];
const DEV_ORIGIN = "the ports of kv dev";
const DEV_ENDPOINTS = Array.from({ length: 10 }, (_, index) => `127.0.0.1:${7401 + 10 * index}`).join();

function checkToken(text: unknown, origin: string): string {
  const token = typeof text === "string" ? bare(text) : "";
  if (/^kvorum_[0-9a-f]{16}_[0-9a-f]{64}$/.test(token)) return token;
  throw new ArgumentError(`${origin} is not an access token as kv auth create prints it: kvorum_, 16 hex digits, _, 64 hex digits.`);
}

/** A URL, a Set or a promise has no names of its own, so it would pass for empty options, which lead to another cluster. */
function checkNames(given: unknown, owner: string, names: string[]): void {
  if (!isPlainObject(given)) {
    throw new ArgumentError(`The options of ${owner} must be a plain object, with some of ${names.join(", ")}.`);
  }
  const unknown = Object.keys(given).find((name) => !names.includes(name));
  if (unknown !== undefined) throw new ArgumentError(`${owner} has no option "${redacted(unknown)}". Its options are ${names.join(", ")}.`);
}

/** The file's revocation list applies to any node, but its certificate only where its token would. */
function identityOf(tls: TlsOptions, file: ConfigFile | undefined, trusted: ConfigFile | undefined): Identity {
  checkNames(tls, "tls", TLS_OPTIONS);
  const pem = (name: keyof TlsOptions): Pem | undefined => {
    const [given, origin] = [tls[name], `tls.${name}`];
    if (given === undefined) return undefined;
    if (typeof given === "string") return { origin, text: given };
    if (given instanceof Uint8Array) return { origin, text: decodeText(given, origin) };
    throw new ArgumentError(`${origin} must be a string or bytes. Join several PEM texts into one.`);
  };
  const ca = pem("ca");
  if (ca === undefined) throw new ArgumentError("tls.ca is missing. Pass the contents of the cluster's authority.pem.");
  const given = { cert: pem("cert"), key: pem("key") };
  const { cert, key } = (given.cert ?? given.key) ? given : (trusted?.texts ?? given);
  return new Identity({ ca, cert, key, crl: pem("crl") ?? file?.texts.crl });
}

function endpointsOf(given: string | readonly string[]): Endpoint[] {
  const texts = typeof given === "string" ? [given] : toList(given, "endpoints");
  if (texts.every((text) => typeof text === "string")) return parseEndpoints(texts.join());
  throw new ArgumentError("Each endpoint must be a string, such as HOST:PORT.");
}

async function findFile({ configFile }: ConnectOptions, variables: NodeJS.ProcessEnv): Promise<ConfigFile | undefined> {
  if (typeof configFile === "string") return await readConfigFile(configFile);
  if (configFile !== undefined) throw new ArgumentError("configFile must be a path, as a string.");
  const path = defaultConfigPath(variables);
  return path !== undefined && (await isFile(path)) ? await readConfigFile(path) : undefined;
}

async function findSeeds(options: ConnectOptions, variables: NodeJS.ProcessEnv, file: ConfigFile | undefined, members: Endpoint[]) {
  if (options.endpoints !== undefined) return { seeds: endpointsOf(options.endpoints), origin: "the options" };
  const variable = bare(variables.KVORUM_ENDPOINTS ?? "");
  if (variable !== "") return { seeds: endpointsOfVariable(variable), origin: "KVORUM_ENDPOINTS" };
  if (file?.endpoints.length) return { seeds: withRemembered(file.endpoints, members), origin: file.path };
  const path = defaultConfigPath(variables);
  if (file === undefined && path !== undefined) await checkIsAbsent(path);
  return { seeds: parseEndpoints(DEV_ENDPOINTS), origin: DEV_ORIGIN };
}

function endpointsOfVariable(value: string): Endpoint[] {
  try {
    return parseEndpoints(value);
  } catch (error) {
    if (!(error instanceof ArgumentError)) throw error;
    throw new ArgumentError(`KVORUM_ENDPOINTS: ${error.message}`);
  }
}

/** Adds the node id and the transport that the file lists for the same address. The seed's own transport wins. */
function completed(seed: Endpoint, file: ConfigFile | undefined): Endpoint {
  if (seed.node !== undefined || seed.transport === "plain") return seed;
  const listed = file?.endpoints.find((each) => addressOf(each) === addressOf(seed));
  return listed ? { ...listed, transport: seed.transport ?? listed.transport } : seed;
}

/** The addresses that got a node id from the file, without it. Another member may have taken an address over. */
function withoutAddedIds(given: Endpoint[], seeds: Endpoint[]): Endpoint[] {
  const added = seeds.filter((seed, index) => seed.transport === "tls" && seed.node !== given[index]?.node);
  return added.map((seed) => ({ ...seed, node: undefined }));
}

/** Whether a node may get the file's token: the file lists it, or the file's authority verifies it before anything is sent. */
function isTrusted(seed: Endpoint, file: ConfigFile, usesFileAuthority: boolean): boolean {
  const isVerified = seed.transport === "tls" || (seed.transport === undefined && !isLoopback(seed.host));
  const isListed = file.endpoints.some((listed) => isSameEndpoint(listed, seed) && (isVerified || listed.transport !== "tls"));
  return isListed || (isVerified && usesFileAuthority);
}

/** @internal */
export async function resolveSettings(options: ConnectOptions, environment: NodeJS.ProcessEnv): Promise<Settings> {
  checkNames(options, "connect()", OPTIONS);
  // A program that names its endpoints does not depend on the environment.
  const variables = options.endpoints === undefined ? environment : {};
  const file = await findFile(options, variables);
  const remembered = file && (await readRemembered(file));
  const found = await findSeeds(options, variables, file, remembered?.members ?? []);
  const seeds = found.seeds.map((seed) => completed(seed, file));
  if (seeds.length === 0) throw new ArgumentError(`There is no endpoint in ${found.origin}. Name a node as HOST:PORT.`);
  // The file's own seeds include the members that kv has remembered for it.
  const isForSeeds = (file: ConfigFile) =>
    found.origin === file.path || seeds.every((seed) => isTrusted(seed, file, options.tls === undefined));
  const trusted = file && (options.configFile !== undefined || isForSeeds(file)) ? file : undefined;

  let token = "";
  if (options.token !== undefined) token = checkToken(options.token, "The option token");
  else if (bare(variables.KVORUM_TOKEN ?? "") !== "") token = checkToken(variables.KVORUM_TOKEN, "KVORUM_TOKEN");
  else if (trusted?.tokenFile !== undefined) token = checkToken(await readText(trusted.tokenFile), trusted.tokenFile);
  // Any program might listen on a guessed port.
  if (token !== "" && found.origin === DEV_ORIGIN) {
    throw new ArgumentError("An access token needs an explicit endpoint. Pass one, or set KVORUM_ENDPOINTS.");
  }
  return {
    // With an authority from the options, any node at such an address could belong to another cluster than the file's token.
    seeds: options.tls === undefined ? [...seeds, ...withoutAddedIds(found.seeds, seeds)] : seeds,
    origin: found.origin,
    remembered: found.origin === DEV_ORIGIN ? undefined : remembered,
    identity: options.tls === undefined ? file?.identity : identityOf(options.tls, file, options.token === undefined ? trusted : undefined),
    token,
    cluster: options.cluster ?? trusted?.cluster,
    timeoutMs: checkTimeout(options.timeoutMs ?? 10_000),
  };
}
