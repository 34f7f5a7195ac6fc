/** Under Vitest's jsdom environment, a Buffer is not an instance of the global Uint8Array. */

import assert from "node:assert/strict";
import { it } from "node:test";
import { runInNewContext } from "node:vm";

import { BYTES, JsonCodec, MsgpackCodec } from "../src/payloads/codecs.js";
import { jsonReplacer, serializable } from "../src/util/serializable.js";

it("recognizes bytes of another realm", () => {
  const bytes = runInNewContext("new Uint8Array([97])") as Uint8Array;
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    for (const value of [bytes, bytes.buffer]) {
      const { contentType, payload } = codec.encode(value);
      assert.deepEqual([contentType, ...payload], ["application/octet-stream", 97]);
    }
  }
  assert.equal(BYTES.parse(bytes), bytes);
  assert.equal(JSON.stringify({ bytes }, jsonReplacer), '{"bytes":"YQ=="}');
  assert.equal(JSON.stringify(new Map([[1n, new Set([bytes])]]), jsonReplacer), '{"1":["YQ=="]}');
  assert.equal(JSON.stringify(serializable({ bytes })), '{"bytes":"YQ=="}');
});
