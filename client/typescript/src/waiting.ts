// Waits that an AbortSignal or a time limit can end.

import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";
import { AbortError, KvorumError } from "./errors.ts";

/** Calls `expire` after `ms`. If the event loop was blocked for most of it, an answer had no chance, so the time is granted once more. */
export function timeLimit(ms: number, expire: () => void): NodeJS.Timeout {
  const before = performance.eventLoopUtilization();
  let isExtended = false;
  const timer = setTimeout(() => {
    const hasWaited = performance.eventLoopUtilization(before).idle >= ms / 10;
    if (isExtended || hasWaited) return expire();
    isExtended = true;
    timer.refresh();
  }, ms);
  return timer;
}

/** Settles like `promise`, or rejects as soon as the signal is aborted. The work behind the promise continues. */
export async function unlessAborted<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (signal === undefined) return await promise;
  const { promise: first, resolve, reject } = Promise.withResolvers<T>();
  const abort = () => reject(new AbortError(signal));
  promise.then(resolve, reject);
  if (signal.aborted) abort();
  signal.addEventListener("abort", abort);
  try {
    return await first;
  } finally {
    signal.removeEventListener("abort", abort);
  }
}

/** Settles like `promise`, or returns undefined after `ms`. The work behind the promise continues. */
export async function within<T>(ms: number, promise: Promise<T>): Promise<T | undefined> {
  const { promise: first, resolve, reject } = Promise.withResolvers<T | undefined>();
  const timer = timeLimit(ms, () => resolve(undefined));
  promise.then(resolve, reject);
  try {
    return await first;
  } finally {
    clearTimeout(timer);
  }
}

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  const { promise, resolve } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, Math.max(ms, 0));
  try {
    await unlessAborted(promise, signal);
  } finally {
    clearTimeout(timer);
  }
}

/** Returns an error of this package in place of the result. Any other error is a bug, and is thrown. */
export async function orError<T>(promise: Promise<T>): Promise<T | KvorumError> {
  try {
    return await promise;
  } catch (error) {
    if (error instanceof KvorumError) return error;
    throw error;
  }
}
