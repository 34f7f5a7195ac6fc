import assert from "node:assert/strict";
import { it } from "node:test";

import { type } from "arktype";
import * as v from "valibot";
import { z } from "zod";
import { z as z3 } from "zod/v3";

import { defineTask, JsonCodec, MsgpackCodec, PayloadError } from "../src/index.js";
import { jsonSchemaText } from "../src/payloads/json-schema.js";
import { encodePayload } from "../src/payloads/outgoing.js";
import { decodeValidated, type Schema, standardOf } from "../src/payloads/schema.js";

const AT = new Date("2027-03-01T12:00:00Z");
const EPOCH = new Date(0);

async function arrives(schema: Schema, sent: unknown, expected = sent): Promise<void> {
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const encoded = encodePayload(defineTask("rent", { payload: schema }).spec(sent), codec);
    assert.ok(encoded);
    for (const reader of [schema, standardOf(schema)]) {
      assert.deepEqual(await decodeValidated(codec, encoded, reader), expected);
    }
  }
}

it("does not replace a valid value by its fallback", async () => {
  await arrives(z.object({ at: z.date().catch(EPOCH), id: z.bigint() }), { at: AT, id: 1n });
  await arrives(z.array(z.object({ ids: z.set(z.bigint()) })).catch([]), [{ ids: new Set([5n]) }]);
  await arrives(z.iso.datetime().optional().catch(undefined), AT, AT.toJSON());
  await arrives(
    z.array(z.instanceof(Uint8Array).transform((it) => it[0])).catch([]),
    [Buffer.of(255)],
    [255],
  );
  await arrives(v.object({ at: v.fallback(v.date(), EPOCH) }), { at: AT });
});

it("still replaces an invalid value, and keeps one that fits as it is", async () => {
  await arrives(z.date().catch(EPOCH), "soon", EPOCH);
  await arrives(z.union([z.bigint(), z.number()]).catch(0), 5);
});

it("does not drop a field for a later member of a union", async () => {
  const dated = z.object({ text: z.string(), at: z.date() });
  await arrives(z.union([dated, z.object({ text: z.string() })]), { text: "dent", at: AT });
  await arrives(v.union([v.object({ id: v.bigint() }), v.object({})]), { id: 1n });
  await arrives(z.union([dated, z.looseObject({})]), { at: AT.toJSON() });
});

it("restores the keys of a Map that are numbers", async () => {
  await arrives(z.map(z.int(), z.set(z.date())), new Map([[1, new Set([AT])]]));
  await arrives(z.map(z.bigint(), z.date()), new Map([[2n ** 53n + 1n, AT]]));
  await arrives(v.map(v.number(), v.bigint()), new Map([[1, 2n]]));
  await arrives(z.map(z.string(), z.int()), new Map([["1", 2]]));
  await assert.rejects(arrives(z.map(z.int(), z.int()), { "1": 1, "01": 2 }), PayloadError);
});

it("restores the keys of a Map that are members of an enum", async () => {
  const phases = new Map([[1, AT]]);
  await arrives(z.map(z.enum({ L1: 1, L2: 2 }), z.date()), phases);
  await arrives(z.map(z.literal([1, 2]), z.date()), phases);
  await arrives(z.map(z.enum({ L1: 1 }).or(z.literal("all")), z.date()), phases);
  await arrives(v.map(v.picklist([1, 2]), v.date()), phases);
  await arrives(z.map(z.literal([1, "1"]), z.int()), new Map([["1", 2]]));
});

it("warns of a Map whose order is lost", (t) => {
  const warn = t.mock.method(process, "emitWarning", () => undefined);
  const counts = [
    [1, 2],
    [2, 1],
  ].map((keys) => {
    new JsonCodec().encode(new Map(keys.map((key) => [key, 0])));
    return warn.mock.callCount();
  });
  assert.deepEqual(counts, [0, 1]);
});

it("restores bytes that own their buffer", async () => {
  const schema = z.object({ frame: z.instanceof(Uint8Array) });
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    for (const frame of [Uint8Array.of(1, 2), Buffer.of(1, 2)]) {
      const read = schema.parse(await decodeValidated(codec, codec.encode({ frame }), schema));
      assert.deepEqual([...new Uint8Array(read.frame.buffer)], [1, 2]);
    }
  }
});

it("restores the keys of a Map that are booleans", async () => {
  const counts = z.map(z.boolean(), z.int());
  const both = new Map([
    [true, 5],
    [false, 6],
  ]);
  await arrives(counts, both);
  await arrives(v.map(v.boolean(), v.date()), new Map([[false, AT]]));
  await arrives(z.map(z.string(), z.int()), new Map([["true", 5]]));
  const read = async (json: string): Promise<unknown> =>
    decodeValidated(new JsonCodec(), { payload: Buffer.from(json), contentType: "" }, counts);
  assert.deepEqual(await read('{"1":5,"0":6}'), both);
  await assert.rejects(read('{"1":5,"true":6}'), PayloadError);
  await assert.rejects(read('{"yes":5}'), PayloadError);
});

it("declares no default that is random or comes from the clock", () => {
  let count = 0;
  const next = (): number => (count += 1);
  const schema = z.object({
    id: z.int().default(next).describe("Unique.").nullable(),
    early: z.int().prefault(next),
    caught: z.int().catch(next),
    at: z.date().default(() => new Date()),
    season: z.int().default(() => 1),
    version: z.literal("2027-03").default("2027-03"),
  });
  const text = jsonSchemaText(schema) ?? "";
  assert.deepEqual(text.match(/(?<="default":)[^,}]+/g), ["1", '"2027-03"']);
  assert.equal(jsonSchemaText(schema), text);
});

it("declares no changing default of another library", () => {
  let count = 0;
  const schema = type({
    default: ["number", "=", () => (count += 1)],
    at: ["string", "=", () => AT.toISOString()],
    season: "number = 7",
  });
  const text = jsonSchemaText(schema) ?? "";
  assert.deepEqual(text.match(/(?<="default":)[^,}]+/g), ['{"type":"number"', "7"]);
});

it("declares no default whose content the library loses", () => {
  const ids = z.set(z.int()).default(new Set([1]));
  for (const schema of [z.object({ ids }), type({ at: ["Date", "=", () => AT] })]) {
    assert.equal(jsonSchemaText(schema)?.includes("default"), false);
  }
});

it("declares the items of sets and maps", () => {
  const days = jsonSchemaText(z.map(z.string(), z.set(z.date()))) ?? "";
  assert.match(days, /"additionalProperties":{"type":"array".*"items":{[^{]*"date-time"/);
  const line = z.object({ sku: z.string() }).meta({ id: "SetLine" });
  assert.match(jsonSchemaText(z.set(z.array(line))) ?? "", /"\$defs":{"SetLine":.*"sku"/);
});

it("marks recursive items of a set as undescribed", () => {
  const tree: z.ZodType = z.object({ below: z.set(z.lazy(() => tree)) });
  const list: z.ZodType = z.object({ next: z.lazy(() => list).optional() });
  for (const schema of [tree, z.set(list), z.set(z.array(list))]) {
    assert.match(jsonSchemaText(schema) ?? "", /"items":{"x-cronoq-undescribed":true}/);
  }
});

it("declares a schema whose fallback is a bigint", () => {
  assert.match(jsonSchemaText(z.object({ id: z.bigint().catch(0n) })) ?? "", /int64/);
});

it("keeps a text that another member of a union takes as it is", async () => {
  const dated = z.object({ at: z.date(), count: z.int() });
  const text = z.object({ at: z.string(), tag: z.string() });
  const others = Array.from({ length: 18 }, () => z.object({ count: z.int() }));
  const sent = { at: "2027-03-01", tag: "b" };
  await arrives(z.union([dated, ...others, text]), sent);
  for (const member of [
    text.extend({ tag: z.union([z.literal("a"), z.literal("b")]) }),
    z.preprocess((it) => it, text),
    z.custom(() => true),
  ]) {
    await arrives(z.union([dated, z.object({ count: z.int() }), member]), sent);
  }
});

it("converts nothing for a schema whose own code sees the value first", async () => {
  const sent = { at: "2027-03-01" };
  const atNoon = (it: unknown): unknown => ({ at: new Date(`${(it as typeof sent).at}T12:00Z`) });
  await arrives(z3.preprocess(atNoon, z3.object({ at: z3.date().catch(EPOCH) })), sent, { at: AT });
  await arrives(
    v.lazy((it) => v.object({ at: it === undefined ? v.fallback(v.date(), EPOCH) : v.string() })),
    sent,
  );
});

it("reads an object with a time beside a record that refuses it", async () => {
  const dated = z.object({ at: z.date(), count: z.int(), name: z.string() });
  for (const item of [z.string(), z.number()]) {
    await arrives(z.union([z.record(z.string(), item), dated]), { at: AT, count: 1, name: "lamp" });
  }
});

it("does not build a lazy schema again for each value", async () => {
  let builds = 0;
  const item = z.lazy(() => {
    builds += 1;
    return z.date().catch(EPOCH);
  });
  await arrives(z.array(item), [AT, AT, AT]);
  assert.ok(builds <= 2);
});

for (const [library, schema] of Object.entries({
  zod: z.tuple([z.string()], z.date().catch(EPOCH)),
  valibot: v.tupleWithRest([v.string()], v.fallback(v.date(), EPOCH)),
})) {
  it(`does not replace the rest of a tuple of ${library} by its fallback`, async () => {
    await arrives(schema, ["due", AT]);
  });
}

for (const [library, schema] of Object.entries({
  zod: z.object({ name: z.string() }).catchall(z.date().catch(EPOCH)),
  "zod 3": z3.object({ name: z3.string() }).catchall(z3.date().catch(EPOCH)),
  valibot: v.objectWithRest({ name: v.string() }, v.fallback(v.date(), EPOCH)),
})) {
  it(`does not replace the rest of an object of ${library} by its fallback`, async () => {
    await arrives(schema, { name: AT.toJSON(), due: AT });
  });
}

it("applies a transform once although it changes its input in place", async () => {
  const inCents = (it: { price: number }): object => Object.assign(it, { price: it.price * 100 });
  const later = z.date().transform((it) => new Date(it.setTime(it.getTime() + 1)));
  const order = z.object({ price: z.int(), at: later, count: z.int().default(1) });
  await arrives(
    z.array(z.preprocess(inCents, order)),
    [{ price: 1, at: EPOCH }],
    [{ price: 100, at: new Date(1), count: 1 }],
  );
});

it("restores many values for a schema that stops at its first issue", async () => {
  const schema = v.config(v.array(v.date()), { abortEarly: true });
  await arrives(schema, Array<Date>(20).fill(AT));
});

it("restores values inside the members of a Set", async () => {
  await arrives(z.set(z.object({ at: z.date() })), new Set([{ at: AT }]));
  await arrives(v.set(v.array(v.bigint())), new Set([[1n]]));
  await arrives(z.set(z.instanceof(Date)), new Set([AT]));
});

it("restores a Set of which only some members need another form", async () => {
  await arrives(z.set(z.bigint()), new Set([1n, 10n ** 18n]));
  await arrives(v.set(v.bigint()), new Set([1n, 10n ** 18n]));
  await arrives(z.set(z.union([z.bigint(), z.string()])), new Set([1n, "Oslo"]));
  await arrives(z.set(z.union([z.bigint(), z.date()])), new Set([1n, 10n ** 18n, AT]));
  await arrives(z.set(z.instanceof(Buffer)), new Set([Buffer.of(1)]));
});

it("restores a Buffer for a schema that refuses other bytes", async () => {
  await arrives(z.object({ photo: z.instanceof(Buffer) }), { photo: Buffer.of(1, 2) });
});

it("restores a field that is named like a property of every object", async () => {
  await arrives(z.object({}).catchall(z.date().catch(EPOCH)), { constructor: AT });
});

it("sends defaults although a transform cannot run on its own output", () => {
  const split = (it: { tags: string }): object => Object.assign(it, { tags: it.tags.split(",") });
  const order = z.object({ tags: z.array(z.string()), at: z.date(), count: z.int().default(1) });
  const rent = defineTask("rent", { payload: z.preprocess(split, order) });
  const codec = new JsonCodec();
  const sent = { tags: "a,b", at: AT };
  assert.deepEqual(encodePayload(rent.spec(sent), codec), codec.encode({ ...sent, count: 1 }));
});

it("restores an undefined item, which is sent as null", async () => {
  await arrives(z.array(z.date().optional()), [AT, undefined]);
  await arrives(z.object({ leg: z.tuple([z.string().optional(), z.bigint()]) }), {
    leg: [undefined, 1n],
  });
  await arrives(v.array(v.optional(v.string())), [undefined, "a"]);
});

it("keeps a null item that a union's member takes, and names one that is refused", async () => {
  const seats = z.object({ seats: z.array(z.string().optional()), at: z.date() });
  const nullable = seats.extend({ seats: z.array(z.string().nullable()) });
  await arrives(z.union([seats, nullable]), { seats: [null], at: AT });
  await assert.rejects(arrives(z.array(z.string()), [null]), /received null/);
});

// A rounded default would be wrong, and one after a transform is no valid input.
it("declares a bigint default only if it is an exact input", () => {
  const shown = (cents: z.ZodType): string | undefined =>
    /"default":([^,}]+)/.exec(jsonSchemaText(z.object({ cents })) ?? "")?.[1];
  assert.equal(shown(z.bigint().default(5n)), "5");
  assert.equal(shown(z.int64().prefault(0n).describe("Cents.")), "0");
  assert.equal(shown(z.bigint().default(-(2n ** 60n))), undefined);
  assert.equal(shown(z.string().transform(BigInt).default(5n)), undefined);
});

it("restores values in arktype's unions and zod 3's sets", async () => {
  await arrives(type({ at: "Date | Date[]" }), { at: [AT, EPOCH] });
  const span = type({ from: "Date", to: "Date" }).or({ days: "number" });
  await arrives(type({ span }), { span: { from: EPOCH, to: AT } });
  await arrives(z3.object({ ids: z3.set(z3.bigint()) }), { ids: new Set([1n]) });
});

it("does not pass a default through a check that would change it", async () => {
  await arrives(z.object({ region: z.string().toLowerCase().default("EU") }), {}, { region: "EU" });
});

it("blames only the unknown key of a strict object", async () => {
  const codec = new JsonCodec();
  const encoded = encodePayload(defineTask("rent").spec({ id: 1, at: AT, x: 1 }), codec);
  assert.ok(encoded);
  const schema = z.strictObject({ id: z.bigint(), at: z.date() });
  await assert.rejects(async () => decodeValidated(codec, encoded, schema), /schema: Unrec[^;]*$/);
});
