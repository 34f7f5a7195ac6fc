import assert from "node:assert/strict";
import { it } from "node:test";

import { encode, encodeTimeSpecToTimestamp, EXT_TIMESTAMP, ExtData } from "@msgpack/msgpack";
import { z } from "zod";

import { JsonCodec, MsgpackCodec } from "../src/index.js";

it("warns once if a Date drops digits of a text", (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => undefined);
  const read = (fraction: string, schema: z.ZodType): unknown =>
    new JsonCodec().decode(Buffer.from(`"1970-01-01T00:00:00.${fraction}Z"`), "", schema);
  read("123000", z.date());
  read("123456", z.string());
  assert.throws(() => read("123456", z.number()));
  assert.equal(mock.callCount(), 0);
  assert.deepEqual(read("123456", z.date()), new Date(123));
  read("123457", z.date());
  assert.equal(mock.callCount(), 1);
});

it("warns once if a Date drops digits of a timestamp", (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => undefined);
  const read = (nsec: number): unknown => {
    const timestamp = new ExtData(EXT_TIMESTAMP, encodeTimeSpecToTimestamp({ sec: 0, nsec }));
    return new MsgpackCodec().decode(encode(timestamp), "");
  };
  read(123_000_000);
  assert.equal(mock.callCount(), 0);
  assert.deepEqual(read(123_456_000), new Date(123));
  read(1);
  assert.equal(mock.callCount(), 1);
});
