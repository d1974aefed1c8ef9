// Object Lock: retention and legal holds on versions, as in section 22 of the specification.

import { ArgumentError } from "./errors.ts";
import type * as wire from "./wire/messages.ts";

/** Who can end a retention early: in governance mode a token with the right `unlock`, and in compliance mode nobody. */
export type RetentionMode = "governance" | "compliance";

/** Protects a version until a time in milliseconds since 1970. */
export interface Retention<Time = number | bigint> {
  mode: RetentionMode;
  untilMs: Time;
}

/** The retention of new versions that do not name their own. */
export interface DefaultRetention<Time = number | bigint> {
  mode: RetentionMode;
  durationMs: Time;
}

/** @internal */
export function toMode(retention: { mode: RetentionMode }): wire.RetentionMode {
  // Programs in JavaScript can pass anything.
  const mode: unknown = (retention as typeof retention | null)?.mode;
  if (mode === "governance") return "Governance";
  if (mode === "compliance") return "Compliance";
  throw new ArgumentError('A retention has the mode "governance" or "compliance".');
}

/** @internal */
export function modeOf({ mode }: { mode: wire.RetentionMode }): RetentionMode {
  return mode === "Governance" ? "governance" : "compliance";
}
