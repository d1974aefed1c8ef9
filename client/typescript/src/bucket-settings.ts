// The settings of a bucket, as in section 11 of the specification.

import { checkFlag, checkInteger, optionalU64, toQuorum, toU64 } from "./arguments.ts";
import { ArgumentError } from "./errors.ts";
import { type DefaultRetention, modeOf, toMode } from "./lock.ts";
import type { CallOptions } from "./options.ts";
import type * as wire from "./wire/messages.ts";

const RULES = {
  siblings: "Siblings",
  counter: "Counter",
  set: "Set",
  map: "Map",
  "lossy-lww": "LossyLww",
  register: "Register",
  consensus: "Consensus",
} as const;

/** How a bucket merges concurrent writes. */
export type MergeRule = keyof typeof RULES;

export interface CreateBucketOptions extends CallOptions {
  /** The default is `"siblings"`. It cannot be changed later. */
  rule?: MergeRule | undefined;
  /** The replication factor: 1 to 5. The default is 3. It cannot be changed later. */
  n?: number | undefined;
  /** The default read quorum. Without it, reads use a majority. */
  r?: number | undefined;
  /** The default write quorum. Without it, writes use a majority. */
  w?: number | undefined;
  /** The default time to live of values. */
  ttlMs?: number | bigint | undefined;
  /** Keeps the old versions of each key. It needs the rule `"consensus"`. */
  versioning?: boolean | undefined;
  /** Allows retentions and legal holds. It needs `versioning`, and cannot be turned off. */
  objectLock?: boolean | undefined;
  /** The retention of new versions that do not name their own. It needs `objectLock`. */
  defaultRetention?: DefaultRetention | undefined;
}

export interface BucketSettings {
  name: string;
  rule: MergeRule;
  n: number;
  /** Null means a majority. */
  r: number | null;
  w: number | null;
  ttlMs: bigint | null;
  versioning: "off" | "enabled" | "suspended";
  objectLock: boolean;
  defaultRetention: DefaultRetention<bigint> | null;
}

/** The replication class of three copies. Every other class has the number of its copies. */
const DEFAULT_CLASS = 0;

function toLock({ objectLock, defaultRetention }: CreateBucketOptions): wire.BucketLock | null {
  const hasLock = checkFlag(objectLock, "objectLock");
  if (defaultRetention === undefined) return hasLock ? { defaultRetention: null } : null;
  if (!hasLock) throw new ArgumentError("defaultRetention needs objectLock: true.");
  return { defaultRetention: { mode: toMode(defaultRetention), durationMs: toU64(defaultRetention.durationMs, "durationMs") } };
}

/** @internal */
export function toSettings(given: CreateBucketOptions): wire.Settings {
  const { rule = "siblings", n = 3, r, w, ttlMs, versioning } = given;
  if (!Object.hasOwn(RULES, rule)) throw new ArgumentError(`rule must be one of ${Object.keys(RULES).join(", ")}.`);
  return {
    class: checkInteger(n, "n", 1, 5) === 3 ? DEFAULT_CLASS : n,
    rule: RULES[rule],
    r: toQuorum(r, "r"),
    w: toQuorum(w, "w"),
    ttlMs: optionalU64(ttlMs, "ttlMs") || null,
    state: checkFlag(versioning, "versioning") ? { versioning: "Enabled", createdMs: 0n, isDeleted: false } : null,
    revision: null,
    inlineBytes: null,
    lock: toLock(given),
    hasPolicy: false,
    quota: null,
  };
}

/** @internal */
export function ruleOf(settings: wire.Settings): MergeRule {
  return (Object.keys(RULES) as MergeRule[]).find((rule) => RULES[rule] === settings.rule) ?? "siblings";
}

/** @internal */
export function toBucketSettings({ name, settings }: wire.Bucket): BucketSettings {
  const retention = settings.lock?.defaultRetention;
  return {
    name,
    rule: ruleOf(settings),
    n: settings.class === DEFAULT_CLASS ? 3 : settings.class,
    r: settings.r,
    w: settings.w,
    ttlMs: settings.ttlMs,
    versioning: ({ Off: "off", Enabled: "enabled", Suspended: "suspended" } as const)[settings.state?.versioning ?? "Off"],
    objectLock: settings.lock !== null,
    defaultRetention: retention ? { mode: modeOf(retention), durationMs: retention.durationMs } : null,
  };
}
