/** Python writes the keys of a `dict[datetime, T]` as MessagePack timestamps. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { encode, encodeTimeSpecToTimestamp, EXT_TIMESTAMP, ExtData } from "@msgpack/msgpack";

import { readMsgpack } from "../src/payloads/values.js";

function timestamp(nsec: number): Uint8Array {
  return encode(new ExtData(EXT_TIMESTAMP, encodeTimeSpecToTimestamp({ sec: 60, nsec })));
}

it("reads a timestamp in a key as text with all its digits, and warns only of values", (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => undefined);
  const pairs = [0, 1, 1000, 125_000_000].flatMap((nsec) => [timestamp(nsec), encode(nsec)]);
  assert.deepEqual(readMsgpack(Buffer.concat([Buffer.of(0x84), ...pairs])), {
    "1970-01-01T00:01:00Z": 0,
    "1970-01-01T00:01:00.000000001Z": 1,
    "1970-01-01T00:01:00.000001Z": 1000,
    "1970-01-01T00:01:00.125000Z": 125_000_000,
  });
  assert.equal(mock.callCount(), 0);
  assert.deepEqual(readMsgpack(Buffer.concat([Buffer.of(0x81), timestamp(0), timestamp(1)])), {
    "1970-01-01T00:01:00Z": new Date(60_000),
  });
  assert.equal(mock.callCount(), 1);
});
