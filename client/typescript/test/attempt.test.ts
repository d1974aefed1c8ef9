// The time that an attempt allows for a slow link. The tests pass in the time, and do not wait.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Attempt, type Owner, type Traffic } from "../src/cluster/attempt.ts";
import type { Connection } from "../src/transport/connection.ts";

const OWNER: Owner = { requestFor: () => ({ kind: "Topology" }), onAnswer() {}, onSilence() {} };

const QUIET: Traffic = { isLinkBusy: false, isPatient: false, stallMs: 2000 };

/** Sends a request at time 0 into a tunnel, which takes all bytes at once and so shows no progress. */
function sent(unconfirmedBytes: number, isPiece: boolean): Attempt {
  const sender = { takenBytes: unconfirmedBytes, progressAt: 0 };
  const connection = { sender, confirmedBytes: 0, confirmedAt: 0, heardAt: 0, roundTripMs: 0, send() {} };
  const attempt = new Attempt(OWNER, connection as unknown as Connection, 0, 60_000);
  attempt.endByte = unconfirmedBytes;
  attempt.send(isPiece);
  return attempt;
}

test("a piece gets the time that all unconfirmed bytes take at 2 Mbit/s", () => {
  const attempt = sent(3_000_000, true);
  assert.deepEqual([attempt.allowForLink(11_999, Infinity, QUIET), attempt.isSilent(11_999)], [true, false]);
  assert.deepEqual([attempt.allowForLink(12_000, Infinity, QUIET), attempt.isSilent(12_000)], [false, true]);
});

test("another request behind those bytes gets two seconds", () => {
  const attempt = sent(3_000_000, false);
  assert.deepEqual([attempt.allowForLink(1999, Infinity, QUIET), attempt.allowForLink(2000, Infinity, QUIET)], [true, false]);
});

test("the answers to earlier requests show that a backlog is moving", () => {
  const attempt = sent(500_000, false);
  Object.assign(attempt.connection, { confirmedBytes: 200_000, confirmedAt: 3000 });
  assert.deepEqual([attempt.allowForLink(4999, Infinity, QUIET), attempt.allowForLink(5000, Infinity, QUIET)], [true, false]);
});

test("a connection may stall for a while if large answers on others fill the link", () => {
  const busy = { ...QUIET, isLinkBusy: true };
  assert.deepEqual(
    [sent(100, false).allowForLink(1999, Infinity, busy), sent(100, false).allowForLink(2000, Infinity, busy)],
    [true, false],
  );
});

test("a distant node is not silent within its round trip", () => {
  const attempt = sent(100, false);
  attempt.connection.roundTripMs = 700;
  assert.deepEqual([attempt.isSilent(999), attempt.isSilent(1000)], [false, true]);
});
