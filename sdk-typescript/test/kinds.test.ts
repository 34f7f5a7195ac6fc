/** Tests what a definition declares, and whether its tasks ask for their kind's defaults. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { type } from "arktype";
import * as v from "valibot";
import { z } from "zod";

import { defineTask, plain, type Schema } from "../src/index.js";
import { KindInfo } from "../src/gen/cronoq/v1/kinds.js";
import { readKind, writeKind } from "../src/transport/kinds.js";

function declared(payload: Schema): Record<string, unknown> | undefined {
  const text = writeKind(defineTask("k", { payload })).payloadSchema;
  return text === undefined ? undefined : (JSON.parse(text) as Record<string, unknown>);
}

describe("a declaration", () => {
  it("is read with every digit of its schema", () => {
    const declaration = { payloadSchema: '{"enum":[1,9007199254740993]}' };
    const { payloadSchema } = readKind(KindInfo.fromPartial({ declaration }));
    assert.deepEqual(payloadSchema, { enum: [1, 9007199254740993n] });
  });

  it("leaves out the schemas on request, and nothing else", () => {
    const rest = { description: "Ships.", retries: 2 };
    const options = { ...rest, payload: z.string(), result: z.int(), declareSchemas: false };
    assert.deepEqual(writeKind(defineTask("k", options)), writeKind(defineTask("k", rest)));
    assert.throws(() => defineTask("k", { declareSchemas: "no" as never }), /declareSchemas/);
  });

  it("states the JSON forms of 64-bit integers, times and bytes", () => {
    for (const schema of [
      z.object({ id: z.bigint(), at: z.date(), label: z.instanceof(Uint8Array).optional() }),
      type({ id: "bigint", at: "Date", "label?": "TypedArray.Uint8" }),
    ]) {
      assert.deepEqual(declared(schema)?.["properties"], {
        id: { type: "integer", format: "int64" },
        at: { type: "string", format: "date-time" },
        label: { type: "string", contentEncoding: "base64" },
      });
    }
  });

  it("states a time only for text that a caller's instant can write and read", () => {
    const format = (schema: Schema): unknown => declared(schema)?.["format"];
    assert.equal(format(z.iso.datetime()), "date-time");
    assert.equal(format(z.iso.datetime({ offset: true })), "date-time");
    for (const schema of [
      z.iso.datetime({ precision: 0 }),
      z.iso.datetime({ precision: 3 }),
      z.iso.datetime({ local: true }),
      type("string.date.iso"),
    ]) {
      assert.deepEqual([declared(schema)?.["type"], format(schema)], ["string", undefined]);
    }
  });

  it("describes what a schema accepts, and null for nothing", () => {
    assert.equal(declared(z.string().transform(Number))?.["type"], "string");
    assert.equal(declared(z.void())?.["type"], "null");
  });

  it("allows null for an optional result or item, since undefined is sent as that", () => {
    const text = z.string().optional();
    const anyOf = [{ type: "string" }, { type: "null" }];
    for (const result of [text, text.readonly(), text.transform(String)]) {
      const { resultSchema = "" } = writeKind(defineTask("k", { result }));
      assert.deepEqual((JSON.parse(resultSchema) as { anyOf?: unknown[] }).anyOf?.[1], anyOf[1]);
    }
    assert.deepEqual(declared(z.array(text))?.["items"], { anyOf });
    assert.deepEqual(declared(z.tuple([text, z.string()]))?.["prefixItems"], [{ anyOf }, anyOf[0]]);
    assert.deepEqual(declared(z.object({ text }))?.["properties"], { text: anyOf[0] });
  });

  it("gives a loose record's values a type only if it checks all of them", () => {
    for (const keys of [z.string().regex(/^n/), z.enum(["n"])]) {
      const schema = declared(z.looseRecord(keys, z.number()));
      assert.deepEqual(schema?.["additionalProperties"], { "x-cronoq-undescribed": true });
      assert.equal(schema["patternProperties"] ?? schema["propertyNames"], undefined);
    }
    const checked = declared(z.looseRecord(z.string(), z.number()));
    assert.deepEqual(checked?.["additionalProperties"], { type: "number" });
  });

  it("gives no type to the items of an array that ends in others", () => {
    const schema = declared(type(["...", "string[]", "number"]));
    assert.deepEqual(schema?.["items"], { "x-cronoq-undescribed": true });
  });

  it("tells any object from an empty one", () => {
    assert.deepEqual(declared(type("object[]"))?.["items"], { type: "object" });
    assert.equal(declared(type({ "+": "reject" }))?.["additionalProperties"], false);
    assert.deepEqual(declared(z.object({}))?.["properties"], {});
  });

  it("allows any value where the library gives no schema, to replace a stored one", () => {
    for (const schema of [plain<number>(), v.string(), z.unknown(), { parse: Number }]) {
      assert.deepEqual(declared(schema), {});
    }
    assert.equal(writeKind(defineTask("k", { payload: z.string() })).resultSchema, "{}");
    assert.equal(writeKind(defineTask("k")).resultSchema, undefined);
  });

  it("has options only if one can be declared, and only then do its tasks skip the defaults", () => {
    const generated = defineTask("k", { pool: "shop", tenant: "acme", tags: {} });
    assert.equal(writeKind(generated).options, undefined);
    assert.equal(generated.spec(1, { timeoutMs: 5 }).skipKindDefaults, undefined);
    const delayed = defineTask("k", { pool: "shop", delayMs: 0 });
    assert.deepEqual(
      [writeKind(delayed).options?.delayS, writeKind(delayed).options?.pool],
      [0, ""],
    );
    assert.equal(delayed.spec(1).skipKindDefaults, true);
  });
});
