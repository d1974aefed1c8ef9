// What an operation has learned from its failed attempts: section 9 of the specification. It touches no socket and no clock.
//
// Once a write may have been applied, no later answer proves the opposite, because "not applied" is only about that later attempt. So the
// first doubt is kept, and only a success ends it.

import { type KvorumError, TimeoutError } from "../errors.ts";
import { errorOf, leavesDoubt, type NodeNames, unwrapped } from "../failures.ts";
import type { Argument, Failure, Response } from "../wire/messages.ts";

/** A write fails after this many nodes with full disks: the usual replication factor. */
const FULL_NODES = 3;

const BY_RULE = new Set<Argument>(["Rule", "Condition", "Majority", "Versioning", "Copies"]);

/** How to try again. */
export interface Advice {
  atLeastMs?: number;
  /** Fetch the topology first. */
  refresh?: boolean;
  /** Prefer any other node. */
  elsewhere?: boolean;
}

/** The pause before another attempt: doubling from 20 ms to 1 s, with full jitter. */
export function backoffMs(round: number): number {
  return Math.min(20 * 2 ** Math.max(round - 1, 0), 1000) * Math.random();
}

/** Whether this answer to a retry proves that no attempt was or will be applied. Only consensus buckets send it unwrapped. */
export function settlesRetry(failure: Failure): boolean {
  if (failure.kind === "InvalidArgument") return failure.argument === "NothingToDelete";
  return ["ConditionFailed", "NoSuchVersion", "TooManyVersions", "NeedsUpload", "Locked"].includes(failure.kind);
}

/** Whether a bucket with another merge rule or N might take the request. */
export function needsOtherRule(failure: Failure): boolean {
  return failure.kind === "InvalidArgument" && BY_RULE.has(failure.argument);
}

/** Whether too few fragment holders are available. Holders that are merely overloaded do not count as missing. */
export function lacksHolders(failure: Failure): boolean {
  if (failure.kind !== "Unavailable") return failure.kind === "DiskFull";
  return failure.causes.length === 0 || failure.causes.some(({ cause }) => cause !== "Overloaded");
}

/** The failure that all items of a batch share, if it suggests that the node is cut off from the others. */
export function batchFailure(response: Response): Failure | undefined {
  if (response.kind !== "BatchPut" && response.kind !== "BatchGet" && response.kind !== "BatchState") return undefined;
  const isSuspect = (failure: Failure) =>
    unwrapped(failure).kind === "Unavailable" || (response.kind === "BatchPut" && needsOtherRule(failure));
  const { outcomes } = response.body;
  const [first] = outcomes;
  return first?.kind === "Failed" && outcomes.every((each) => each.kind === "Failed" && isSuspect(each.error)) ? first.error : undefined;
}

export class Retries {
  /** Why an attempt may have been applied. */
  #doubt: Failure | KvorumError | undefined;
  #coordinator: string | undefined;
  #last: Failure | KvorumError | undefined;
  /** The nodes to try last, with the most recent failure at the end. */
  readonly #avoided = new Set<string>();
  readonly #full = new Set<string>();
  #hasMetOtherRule = false;
  readonly #isWrite: boolean;

  constructor(isWrite: boolean) {
    this.#isWrite = isWrite;
  }

  get isInDoubt(): boolean {
    return this.#doubt !== undefined;
  }

  /** A node has answered with an error. Returns undefined to give up. */
  refused(node: string, answer: Failure, knowsBucket: boolean): Advice | undefined {
    // The client tracks earlier attempts itself.
    const failure = unwrapped(answer);
    const last = this.#last;
    // A node that is cut off would blame the healthy ones.
    const saysLess = failure.kind === "Unavailable" && last && "got" in last && last.kind === "Unavailable" && last.got > failure.got;
    if (!saysLess) this.#last = failure;
    if (leavesDoubt(failure)) this.#noteDoubt(node, failure);
    return this.#follow(node, this.#adviceFor(node, failure, knowsBucket));
  }

  /** A request was sent, and no usable answer came. After a lost connection the same node may be tried again, but not after silence. */
  unanswered(node: string, error: KvorumError): Advice {
    this.#last = error;
    this.#noteDoubt(node, error);
    return this.#follow(node, { elsewhere: error instanceof TimeoutError });
  }

  /** Nothing was sent. */
  unsent(error: KvorumError): void {
    this.#last = error;
  }

  /** Reorders the nodes: first the one that may have applied the write, and last those that have failed. */
  rank(order: string[], first: string | undefined): string[] {
    const ranked = new Set([this.#coordinator ?? first ?? "", ...order]).difference(this.#avoided);
    return [...ranked, ...this.#avoided].filter((node) => order.includes(node));
  }

  /** The most informative error so far. */
  verdict(names: NodeNames): KvorumError | undefined {
    const reason = this.#doubt ?? this.#last;
    return reason && "kind" in reason ? errorOf(reason, names) : reason;
  }

  #noteDoubt(node: string, reason: Failure | KvorumError): void {
    if (!this.#isWrite) return;
    this.#coordinator ??= node;
    if (this.#doubt === undefined || ("kind" in reason && reason.kind === "AppliedBelowW")) this.#doubt = reason;
  }

  #follow<Given extends Advice | undefined>(node: string, advice: Given): Given {
    this.#avoided.delete(node);
    if (advice?.elsewhere) this.#avoided.add(node);
    return advice;
  }

  #adviceFor(node: string, failure: Failure, knowsBucket: boolean): Advice | undefined {
    switch (failure.kind) {
      case "Unavailable":
      case "AppliedBelowW":
      case "OutcomeUnknown":
      case "Stopping":
      case "Uncovered":
      case "ClockSkew":
      case "SessionUnmet":
        return { elsewhere: true };
      case "Overloaded":
        return { elsewhere: true, atLeastMs: failure.retryAfterMs };
      case "DeadlineExceeded":
        return {};
      case "WrongLayout":
      case "Moved":
        return { elsewhere: true, refresh: true };
      case "DiskFull":
        return !this.#full.has(node) && this.#full.add(node).size < FULL_NODES ? { elsewhere: true } : undefined;
      case "NoSuchBucket":
        // If the topology lists the bucket, the news may not have reached this node yet. A fresh topology tells whether it was deleted.
        return knowsBucket ? { elsewhere: true, refresh: true } : undefined;
      default:
        if (this.#hasMetOtherRule || !needsOtherRule(failure)) return undefined;
        // A node that is cut off may know only a deleted bucket of this name. A fresh topology puts that node last.
        this.#hasMetOtherRule = true;
        return { refresh: true };
    }
  }
}
