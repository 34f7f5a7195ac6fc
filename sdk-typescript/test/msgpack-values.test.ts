/** Values that the MessagePack library would change or lose. */

import assert from "node:assert/strict";
import { it } from "node:test";
import { runInNewContext } from "node:vm";

import { encode, encodeTimeSpecToTimestamp, EXT_TIMESTAMP, ExtData } from "@msgpack/msgpack";

import { MsgpackCodec } from "../src/index.js";

const codec = new MsgpackCodec();

function read(payload: Uint8Array): unknown {
  return codec.decode(payload, "application/msgpack");
}

function timestamp(sec: number, nsec: number): Uint8Array {
  return encode(new ExtData(EXT_TIMESTAMP, encodeTimeSpecToTimestamp({ sec, nsec })));
}

it("keeps the last instant of a year in that year", (context) => {
  context.mock.method(process, "emitWarning", () => undefined);
  for (const year of [1969, 2026, 9999]) {
    const last = new Date(`${year}-12-31T23:59:59.999Z`);
    assert.deepEqual(read(timestamp(Math.floor(last.getTime() / 1000), 999_999_999)), last);
  }
});

it("refuses a timestamp that no Date can hold", () => {
  assert.throws(() => read(timestamp(2 ** 50, 0)), /range of a Date/);
});

it("writes a Date of another realm", () => {
  const at: unknown = runInNewContext("new Date(5)");
  assert.deepEqual(read(codec.encode({ at }).payload), { at: new Date(5) });
});

it("refuses a map that has a key both as a number and as text", () => {
  assert.throws(() => read(Buffer.from("8201c2a131c3", "hex")), /equal as strings/);
  assert.deepEqual(read(Buffer.from("81019181a131c3", "hex")), { 1: [{ 1: true }] });
});

it("takes the last of a repeated field, as JSON does, also beside numeric keys", () => {
  assert.deepEqual(read(Buffer.from("83a16101a16102a16d8101c3", "hex")), { a: 2, m: { 1: true } });
});

it("writes raw JSON as the value that it stands for", () => {
  const { payload } = codec.encode([JSON.rawJSON("12345678901234567890"), JSON.rawJSON('"a"')]);
  assert.deepEqual(read(payload), [12345678901234567890n, "a"]);
});

it("reads a boolean key as its word, unless the map also has that", () => {
  assert.deepEqual(read(Buffer.from("82c305c206", "hex")), { true: 5, false: 6 });
  assert.throws(() => read(Buffer.from("82c305a47472756506", "hex")), /equal as strings/);
});

it("reads the keys constructor and prototype as own fields, each in its place", () => {
  const value = [{ a: "prototype", constructor: { prototype: { x: 1 }, ninechars: 2 }, z: 3 }];
  const padded = Buffer.concat([Buffer.of(0), codec.encode(value).payload]);
  assert.equal(JSON.stringify(read(padded.subarray(1))), JSON.stringify(value));
  assert.throws(() => read(Buffer.from("\x81\xa9__proto__\xa9prototype", "latin1")), /__proto__/);
  const mixed = Buffer.from("\x83\xa9prototype\x01\xa9prototype\x02\x01\x03", "latin1");
  assert.deepEqual(read(mixed), { prototype: 2, 1: 3 });
});
