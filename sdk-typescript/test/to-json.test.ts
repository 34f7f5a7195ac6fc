import assert from "node:assert/strict";
import { it } from "node:test";
import { runInNewContext } from "node:vm";

import { z } from "zod";

import { defineTask, JsonCodec, MsgpackCodec, PayloadError } from "../src/index.js";
import { encodePayload } from "../src/payloads/outgoing.js";
import { decodeValidated } from "../src/payloads/schema.js";

class Upload {
  readonly sha = Buffer.from([1, 2, 3, 4]);
  readonly #encoding: BufferEncoding;

  constructor(encoding: BufferEncoding) {
    this.#encoding = encoding;
  }

  toJSON(): object {
    return { sha: this.sha.toString(this.#encoding) };
  }
}

it("the hex that a toJSON writes is not read as base64", async () => {
  const asBytes = z.object({ sha: z.instanceof(Uint8Array) });
  const asText = z.object({ sha: z.string() });
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const spec = defineTask("store", { payload: asBytes }).spec(new Upload("hex"));
    assert.throws(() => encodePayload(spec, codec), PayloadError);
    const hex = codec.encode([new Upload("hex")]);
    await assert.rejects(async () => decodeValidated(codec, hex, z.array(asBytes)), PayloadError);
    assert.deepEqual(await decodeValidated(codec, hex, z.array(asText)), [{ sha: "01020304" }]);
    assert.deepEqual(await decodeValidated(codec, codec.encode(new Upload("base64")), asBytes), {
      sha: Buffer.from([1, 2, 3, 4]),
    });
  }
});

it("MessagePack follows the toJSON of a subclass of Date or bytes", () => {
  class Day extends Date {
    override toJSON(): string {
      return this.toISOString().slice(0, 10);
    }
  }
  class Key extends Uint8Array {
    toJSON(): string {
      return "[redacted]";
    }
  }
  class Instant extends Date {}
  const codec = new MsgpackCodec();
  const { payload, contentType } = codec.encode([
    new Day(0),
    new Key([1]),
    Object.assign(Buffer.from("secret"), { toJSON: () => "[redacted]" }),
    new Instant(0),
    runInNewContext("new Date(0)"),
  ]);
  assert.deepEqual(codec.decode(payload, contentType), [
    "1970-01-01",
    "[redacted]",
    "[redacted]",
    new Date(0),
    new Date(0),
  ]);
});

it("hex stays marked when a schema's defaults are filled in", () => {
  const payload = z.object({ sha: z.string(), copies: z.number().default(2) });
  const spec = defineTask("store", { payload }).spec(new Upload("hex") as never);
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const encoded = encodePayload(spec, codec);
    assert.match(encoded?.contentType ?? "", /;text=sha$/);
  }
});

it("the hex from the toJSON of bytes themselves is not read as base64", async () => {
  class Hash extends Uint8Array {
    toJSON(): string {
      return Buffer.from(this).toString("hex");
    }
  }
  const sha = new Hash([1, 2, 3, 4]);
  const schema = z.object({ sha: z.instanceof(Uint8Array) });
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const encoded = codec.encode({ sha });
    await assert.rejects(async () => decodeValidated(codec, encoded, schema), PayloadError);
    assert.match(codec.encode([sha]).contentType, /;text=\*$/);
  }
});

it("MessagePack keeps the bytes of a Buffer from the package `buffer`", () => {
  class OtherBuffer extends Uint8Array {
    readUInt8(offset: number): number | undefined {
      return this[offset];
    }

    toJSON(): object {
      return { type: "Buffer", data: [...this] };
    }
  }
  const codec = new MsgpackCodec();
  assert.deepEqual(codec.encode([new OtherBuffer([1])]), codec.encode([Buffer.from([1])]));
});

it("MessagePack refuses an invalid date whose toJSON gives null", () => {
  const date = Object.assign(new Date(Number.NaN), { toJSON: () => null });
  assert.throws(() => new MsgpackCodec().encode([date]), /an invalid Date/);
});
