import assert from "node:assert/strict";
import { it } from "node:test";

import * as v from "valibot";
import { z } from "zod";

import { JsonCodec, MsgpackCodec } from "../src/index.js";
import { encodeWith } from "../src/payloads/codecs.js";
import { decodeValidated, plain, standardOf } from "../src/payloads/schema.js";

it("warns once when a schema drops the key __proto__", async (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => undefined);
  const record = z.object({ meta: z.record(z.string(), z.unknown()) });
  const read = (text: string, schema: Parameters<typeof standardOf>[0]) =>
    decodeValidated(
      new JsonCodec(),
      { payload: Buffer.from(text), contentType: "application/json" },
      standardOf(schema),
    );
  const text = '{"meta":{"__proto__":{"x":1},"ok":2}}';

  await read('{"meta":{"ok":"__proto__"}}', record);
  await read(text, plain());
  await read(text, z.object({ meta: z.unknown() }));
  await read(text, z.object({ meta: z.map(z.string(), z.unknown()) }));
  assert.equal(mock.callCount(), 0);

  assert.deepEqual(await read(text, record), { meta: { ok: 2 } });
  await read(text, record);
  assert.equal(mock.callCount(), 1);
});

for (const [key, codec, open] of [
  ["constructor", new JsonCodec(), v.record(v.string(), v.number())],
  ["prototype", new MsgpackCodec(), v.looseObject({})],
] as const) {
  it(`warns once when valibot drops the key ${key}, unless it strips all unknown keys`, async (t) => {
    const { mock } = t.mock.method(process, "emitWarning", () => undefined);
    const meta = { [key]: 1, ok: 2 };
    const encoded = encodeWith(codec, { list: [meta], other: meta });
    const read = (schema: Parameters<typeof standardOf>[0]) =>
      decodeValidated(codec, encoded, standardOf(schema));
    const listOf = (item: v.GenericSchema) => v.object({ list: v.optional(v.array(item)) });
    const closed = v.object({ ok: v.number() });

    await read(v.object({}));
    await read(listOf(closed));
    await read(listOf(v.union([closed, open])));
    await read(listOf(v.looseObject({ [key]: v.number() })));
    await read(listOf(v.map(v.string(), v.number())));
    await read(listOf(v.unknown()));
    await read(z.object({ list: z.array(z.record(z.string(), z.number())) }));
    assert.equal(mock.callCount(), 0);

    assert.deepEqual(await read(listOf(open)), { list: [{ ok: 2 }] });
    await read(listOf(open));
    assert.equal(mock.callCount(), 1);
    assert.match(String(mock.calls[0]?.arguments[0]), new RegExp(`dropped the key ${key};`));
  });
}
