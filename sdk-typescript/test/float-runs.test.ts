/** Numbers and bigints beyond the safe range keep their types from TypeScript to TypeScript. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { z } from "zod";

import { defineTask, JsonCodec, MsgpackCodec } from "../src/index.js";
import { readSpec, writeSpec } from "../src/transport/convert.js";

const NANOSECONDS = 1_790_123_456_789 * 1e6;
const ID = 1_790_123_456_789_012_480n;

for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
  describe(`large numbers in ${codec.constructor.name}`, () => {
    it("keep their types, also beside ids", () => {
      const mixed = { at: [NANOSECONDS, -(2 ** 60), 2 ** 63, 2 ** 40, 1e30], ids: [ID, ID + 1n] };
      for (const sent of [NANOSECONDS, [ID, 2 ** 63], mixed]) {
        const { payload, contentType } = codec.encode(sent);
        assert.deepEqual(codec.decode(payload, contentType), sent);
      }
    });

    it("satisfy their schema", () => {
      const sent = { at: NANOSECONDS, id: ID };
      const { payload, contentType } = codec.encode(sent);
      const schema = z.object({ at: z.number(), id: z.bigint() });
      assert.deepEqual(codec.decode(payload, contentType, schema), sent);
    });

    it("keep their types under a spec's own content type, also in an edited copy", () => {
      const task = defineTask("stamp", { payload: z.number() });
      const stored = writeSpec(
        task.spec(NANOSECONDS, { contentType: codec.encode(1).contentType }),
        codec,
      );
      const copies = [readSpec(stored), { ...readSpec(stored), payload: ID }];
      const arrived = copies
        .map((spec) => writeSpec(spec, codec))
        .map((sent) => codec.decode(sent.payload, sent.contentType));
      assert.deepEqual(arrived, [NANOSECONDS, ID]);
    });

    it("never make a number of an id", () => {
      assert.equal(codec.encode(ID).contentType, codec.encode(1).contentType);
      const { payload, contentType } = codec.encode([ID, Number(ID)]);
      assert.deepEqual(codec.decode(payload, contentType), [ID, ID]);
      assert.deepEqual(codec.decode(payload, `${contentType};floats=2`), [ID, ID]);
    });
  });
}

it("warns once if large numbers and bigints alternate too often to be marked", (t) => {
  const warn = t.mock.method(process, "emitWarning", () => undefined);
  const sent = Array.from({ length: 7 }, (_, n) => [2 ** (54 + n), 3n * 2n ** BigInt(53 + n)]);
  const types = [sent, sent].map((value) => new JsonCodec().encode(value).contentType);
  assert.deepEqual(types, ["application/json", "application/json"]);
  assert.equal(warn.mock.callCount(), 1);
});
