import assert from "node:assert/strict";
import { it } from "node:test";

import { z } from "zod";

import { defineTask, JsonCodec, MsgpackCodec, PayloadError } from "../src/index.js";
import { encodePayload } from "../src/payloads/outgoing.js";
import { standardOf, validatePayload } from "../src/payloads/schema.js";

it("does not take for base64 what a pydantic model has written as text", async () => {
  const bytes = z.object({ body: z.instanceof(Uint8Array) });
  const standard = standardOf(bytes) as typeof bytes;
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const { payload, contentType: unmarked } = codec.encode({ body: "abcd" });
    const contentType = `${unmarked};text=body`;
    assert.throws(() => codec.decode(payload, contentType, bytes), PayloadError);
    await assert.rejects(validatePayload(codec, { payload, contentType }, standard), PayloadError);
    const text = z.object({ body: z.string() });
    assert.deepEqual(codec.decode(payload, contentType, text), { body: "abcd" });
    assert.deepEqual(codec.decode(payload, unmarked, bytes), {
      body: Buffer.from("abcd", "base64"),
    });
  }
});

it("reads a payload of text as a string, and never as base64", () => {
  const read = (schema: z.ZodType): unknown =>
    new JsonCodec().decode(Buffer.from("abcd"), "text/plain", schema);
  assert.equal(read(z.string()), "abcd");
  assert.throws(() => read(z.instanceof(Uint8Array)), PayloadError);
});

it("reads base64 beside such text", () => {
  const codec = new JsonCodec();
  const { payload } = codec.encode({ body: ["abcd"], data: "AP8=" });
  const contentType = "application/json;bytes=base64;text=body";
  const bytes = z.instanceof(Uint8Array);
  const mixed = z.object({ body: z.array(z.string()), data: bytes });
  assert.deepEqual(codec.decode(payload, contentType, mixed), {
    body: ["abcd"],
    data: Buffer.from([0, 255]),
  });
  const all = z.object({ body: z.array(bytes), data: bytes });
  assert.throws(() => codec.decode(payload, contentType, all), PayloadError);
});

it("does not take such text for base64 if it is the whole payload", async () => {
  const codec = new JsonCodec();
  const bytes = z.instanceof(Uint8Array);
  const encoded = { ...codec.encode("abcd"), contentType: "application/json;text=*" };
  assert.throws(() => codec.decode(encoded.payload, encoded.contentType, bytes), PayloadError);
  const standard = standardOf(bytes) as typeof bytes;
  await assert.rejects(validatePayload(codec, encoded, standard), PayloadError);
});

it("reads URL-safe base64 only if the sender has written it", () => {
  const read = (contentType: string): unknown =>
    new JsonCodec().decode(Buffer.from('["-_8="]'), contentType, z.array(z.instanceof(Uint8Array)));
  assert.deepEqual(read("application/json;bytes=base64url"), [Buffer.from([251, 255])]);
  assert.throws(() => read("application/json;bytes=base64"), PayloadError);
});

it("does not take for base64 a string that its sender wrote beside bytes", () => {
  const bytes = z.instanceof(Uint8Array);
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const { payload, contentType } = codec.encode(["abcd", "AP8=", ["AAAAAAAA", "éé", "", "abcd"]]);
    const read = (first: z.ZodType, runs: string): unknown[] =>
      codec.decode(
        payload,
        `${contentType};bytes=base64;strings=${runs}`,
        z.tuple([first, bytes, z.unknown()]),
      ) as unknown[];
    assert.deepEqual(read(z.string(), "0+1+1+1").slice(0, 2), ["abcd", Buffer.from([0, 255])]);
    assert.throws(() => read(bytes, "0+1+1+1"), PayloadError);
    // These counts are those of another payload.
    assert.deepEqual(read(z.string(), "1+1")[1], Buffer.from([0, 255]));
  }
});

it("reads binary as a list of numbers, as for an array of bytes from Go", () => {
  const codec = new MsgpackCodec();
  const read = (frame: unknown, schema: z.ZodType): unknown => {
    const { payload, contentType } = codec.encode({ frame });
    return codec.decode(payload, contentType, z.object({ frame: schema }));
  };
  assert.deepEqual(read(Uint8Array.of(1, 255), z.array(z.int())), { frame: [1, 255] });
  assert.throws(() => read(Uint8Array.of(1, 255), z.array(z.string())), PayloadError);
  assert.throws(() => read("abcd", z.array(z.int())), PayloadError);
});

it("sends base64 that a schema took for bytes as binary in MessagePack", () => {
  const codec = new MsgpackCodec();
  const name = z.string().transform((text) => Buffer.from(text));
  const payload = z.object({ pages: z.array(z.instanceof(Uint8Array)), name });
  const spec = defineTask("scan", { payload }).spec({ pages: ["AP8=" as never], name: "abcd" });
  const expected = codec.encode({ pages: [Uint8Array.of(0, 255)], name: "abcd" });
  assert.deepEqual(encodePayload(spec, codec), {
    ...expected,
    payload: Buffer.from(expected.payload),
  });
});

it("converts no field for a union's member that has another tag or lacks a field", () => {
  const codec = new JsonCodec();
  const at = new Date(0);
  const schema = z.union([
    z.object({ tag: z.literal("scan"), value: z.instanceof(Uint8Array) }),
    z.object({ tag: z.literal("time"), value: z.date() }),
    z.object({ tag: z.literal("note"), value: z.unknown(), at: z.date() }),
    z.object({ tag: z.literal(1n), value: z.date() }),
    z.object({ file: z.string(), value: z.instanceof(Uint8Array) }),
  ]);
  const values = [
    { tag: "time", value: at },
    { tag: "note", value: "abcd", at },
    { tag: 1n, value: at },
  ];
  const { payload, contentType } = codec.encode(values);
  assert.deepEqual(codec.decode(payload, contentType, z.array(schema)), values);
});

it("reads an image or nothing with a schema of bytes, and with no other", () => {
  const codec = new JsonCodec();
  const bytes = z.instanceof(Uint8Array);
  for (const [payload, contentType] of [
    [Uint8Array.of(255, 216), "image/jpeg"],
    [Uint8Array.of(), ""],
  ] as const) {
    assert.deepEqual([...(codec.decode(payload, contentType, bytes) as Uint8Array)], [...payload]);
  }
  assert.equal(codec.decode(Uint8Array.of(), "", bytes.optional()), undefined);
  for (const other of [z.unknown(), z.object({})]) {
    assert.throws(() => codec.decode(Uint8Array.of(1), "image/jpeg", other), PayloadError);
  }
});
