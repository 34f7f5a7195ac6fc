/** Checks that errors say what to change. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { z } from "zod";

import { JsonCodec, outboxText } from "../src/index.js";

it("names every field that a schema refuses, on one line", () => {
  const schema = z.object({ id: z.number("no id"), items: z.array(z.string("no name")) });
  const payload = Buffer.from('{"items": [1]}');
  assert.throws(() => new JsonCodec().decode(payload, "application/json", schema), {
    message: "payload does not match its schema: id: no id; items.0: no name",
  });
});

it("lists the values of an enum", () => {
  assert.throws(() => outboxText({ kind: "a", priority: "urgent" as never }), {
    message: /'urgent' is not one of critical, high, normal, low$/,
  });
});
