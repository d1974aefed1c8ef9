// The config file that `kv cluster init` writes for clients, and the members that `kv` remembers beside it.

import { lstat, realpath, stat } from "node:fs/promises";
import { dirname, isAbsolute, sep } from "node:path";
import { parse, TomlError } from "smol-toml";
import { ArgumentError } from "../errors.ts";
import { type Endpoint, isSameEndpoint, parseEndpoint } from "./endpoint.ts";
import { Identity, type IdentityTexts, type Pem } from "./identity.ts";
import { readText, redacted } from "./text.ts";

export interface ConfigFile {
  path: string;
  cluster: string | undefined;
  endpoints: Endpoint[];
  identity: Identity | undefined;
  /** The defaults for an authority from the options. */
  texts: Omit<IdentityTexts, "ca">;
  tokenFile: string | undefined;
}

const SETTINGS = ["cluster", "endpoints", "ca", "certificate", "key", "revoked", "token_file"];

/** The functions of `node:path` would remove `..` with the name before it, which is wrong if that is a symbolic link. */
function pathIn(directory: string, ...names: string[]): string {
  return [directory, ...names].join(sep);
}

/** The usual path of the user's config file. Relative paths in these variables do not count. */
export function defaultConfigPath({ XDG_CONFIG_HOME = "", HOME = "" }: NodeJS.ProcessEnv): string | undefined {
  if (isAbsolute(XDG_CONFIG_HOME)) return pathIn(XDG_CONFIG_HOME, "kvorum", "config.toml");
  return isAbsolute(HOME) ? pathIn(HOME, ".config", "kvorum", "config.toml") : undefined;
}

export async function isFile(path: string): Promise<boolean> {
  return (await stat(path).catch(() => undefined))?.isFile() ?? false;
}

/** What keeps a path from being read, or undefined if there is certainly nothing. A link on the way may lead to an unmounted volume. */
async function obstacleAt(path: string, mustBeFile: boolean): Promise<string | undefined> {
  try {
    const isLink = (await lstat(path)).isSymbolicLink();
    if (isLink && (await stat(path).catch(() => undefined)) === undefined) return "a link that leads to no file";
    return mustBeFile ? "not a file" : undefined;
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    return code === "ENOENT" || code === "ENOTDIR" ? await obstacleAt(dirname(path), false) : code;
  }
}

/** Fails if the config file may exist, but cannot be read. A local `kv dev` must not take the place of its cluster. */
export async function checkIsAbsent(path: string): Promise<void> {
  const reason = await obstacleAt(path, true);
  if (reason === undefined) return;
  throw new ArgumentError(`${path} cannot be read (${reason}). Fix that, or name the cluster with endpoints or configFile.`);
}

async function readToml(path: string): Promise<Record<string, unknown>> {
  const text = await readText(path);
  try {
    return parse(text);
  } catch (error) {
    // The parser's message quotes the line, which may hold a secret.
    throw new ArgumentError(`${path} is not valid TOML${error instanceof TomlError ? `: see line ${error.line}` : ""}.`);
  }
}

function endpointsIn(list: unknown, path: string): Endpoint[] {
  if (!Array.isArray(list) || !list.every((each) => typeof each === "string"))
    throw new ArgumentError(`${path}: endpoints must be a list, such as ["HOST:PORT"].`);
  try {
    return list.map(parseEndpoint);
  } catch (error) {
    throw new ArgumentError(`${path}: ${(error as Error).message}`);
  }
}

export async function readConfigFile(path: string): Promise<ConfigFile> {
  const table = await readToml(path);
  const unknown = Object.keys(table).find((name) => !SETTINGS.includes(name));
  if (unknown !== undefined) {
    throw new ArgumentError(`${path}: there is no setting "${redacted(unknown)}". The settings are ${SETTINGS.join(", ")}.`);
  }
  const text = (name: string) => {
    const value = table[name];
    if (value === undefined || typeof value === "string") return value;
    throw new ArgumentError(`${path}: ${name} must be text in quotes.`);
  };
  const file = (name: string) => {
    const named = text(name);
    return named === undefined || isAbsolute(named) ? named : pathIn(dirname(path), named);
  };
  const pem = async (name: string): Promise<Pem | undefined> => {
    const origin = file(name);
    return origin === undefined ? undefined : { origin, text: await readText(origin) };
  };
  const [ca, cert, key, crl] = await Promise.all(["ca", "certificate", "key", "revoked"].map(pem));
  if (!ca && (cert ?? key ?? crl)) throw new ArgumentError(`${path}: certificate, key and revoked need the setting ca.`);
  if (!cert !== !key) throw new ArgumentError(`${path}: certificate and key belong together. Give both, or neither.`);
  return {
    path,
    cluster: text("cluster"),
    endpoints: endpointsIn(table.endpoints, path),
    identity: ca && new Identity({ ca, cert, key, crl }),
    texts: { cert, key, crl },
    tokenFile: file("token_file"),
  };
}

/** The content of `config.toml.members`. */
export interface Remembered {
  path: string;
  members: Endpoint[];
  /** The config file's endpoints, which may name former members. */
  configured: Endpoint[];
  /** Whether the cluster has changed its first layout. */
  hasLaterLayout: boolean;
}

/** What `kv` has saved for this file, unless its endpoints were edited since. */
export async function readRemembered({ path: configPath, endpoints, identity }: ConfigFile): Promise<Remembered | undefined> {
  if (identity === undefined) return undefined;
  try {
    const path = `${await realpath(configPath)}.members`;
    const saved = await readToml(path);
    const configured = endpointsIn(saved.configured, path);
    if (configured.length !== endpoints.length || !configured.every((each) => isAmong(endpoints, each))) return undefined;
    const members = endpointsIn(saved.members, path).filter((each) => each.node !== undefined && each.transport === "tls");
    return { path, members, configured, hasLaterLayout: saved.has_later_layout === true };
  } catch {
    // The file is only a cache.
    return undefined;
  }
}

/** The configured and remembered endpoints, in the order to try them. Former members come last. */
export function withRemembered(configured: Endpoint[], members: Endpoint[]): Endpoint[] {
  const isFormer = ({ node }: Endpoint) => node !== undefined && !members.some((member) => member.node === node);
  const added = members.filter((member) => !isAmong(configured, member));
  return [...configured.filter((each) => !isFormer(each)), ...added, ...configured.filter(isFormer)];
}

function isAmong(endpoints: Endpoint[], endpoint: Endpoint): boolean {
  return endpoints.some((each) => isSameEndpoint(each, endpoint));
}
