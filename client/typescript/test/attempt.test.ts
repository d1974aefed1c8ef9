// The time that an attempt allows for a slow link. The tests pass in the time, and do not wait.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Attempt, type Owner } from "../src/cluster/attempt.ts";
import type { Connection } from "../src/transport/connection.ts";

const OWNER: Owner = { requestFor: () => ({ kind: "Topology" }), onAnswer() {}, onSilence() {} };

/** Sends a request at time 0 into a tunnel, which takes all bytes at once and so shows no progress. */
function sent(unconfirmedBytes: number, isPiece: boolean): Attempt {
  const sender = { takenBytes: unconfirmedBytes, progressAt: 0 };
  const connection = { sentBytes: unconfirmedBytes, unconfirmedBytes, sender, heardAt: 0, send() {}, isReceiving: () => false };
  const attempt = new Attempt(OWNER, connection as unknown as Connection, 0, 60_000);
  attempt.send(isPiece);
  return attempt;
}

test("a piece gets the time that all unconfirmed bytes take at 2 Mbit/s", () => {
  const attempt = sent(3_000_000, true);
  assert.deepEqual([attempt.allowForLink(11_999, Infinity), attempt.isSilent(11_999)], [true, false]);
  assert.deepEqual([attempt.allowForLink(12_000, Infinity), attempt.isSilent(12_000)], [false, true]);
});

test("another request behind those bytes gets two seconds", () => {
  const attempt = sent(3_000_000, false);
  assert.deepEqual([attempt.allowForLink(1999, Infinity), attempt.allowForLink(2000, Infinity)], [true, false]);
});
