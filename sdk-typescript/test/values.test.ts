/** Checks both codecs against the table of values that all SDKs share. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { type Codec, JsonCodec, MsgpackCodec, PayloadError } from "../src/index.js";
import { vectorsOf } from "./fuzz.js";

interface Value {
  readonly type: string;
  readonly text?: string;
  readonly keys?: readonly Value[];
  readonly items?: readonly Value[];
}

interface Cell {
  readonly wire: string | null;
  readonly arrives?: Value;
  readonly write?: string;
  readonly typescript?: Partial<Cell>;
}

interface Row {
  readonly name: string;
  readonly value: Value;
  readonly json: Cell;
  readonly msgpack: Cell;
}

function native({ items = [], keys = [], text = "", type }: Value): unknown {
  const values = items.map(native);
  switch (type) {
    case "null":
      return null;
    case "bool":
      return text === "true";
    case "int":
      return Number.isSafeInteger(Number(text)) ? Number(text) : BigInt(text);
    case "float":
      return Number(text);
    case "string":
      return text;
    case "bytes":
      return Buffer.from(text, "hex");
    case "time":
      return new Date(text);
    case "list":
      return values;
    case "set":
      return new Set(values);
    default: {
      const map = new Map(keys.map((key, index) => [native(key) as string, values[index]]));
      return keys.every((key) => key.type === "string") ? Object.fromEntries(map) : map;
    }
  }
}

function roundTrip(codec: Codec, value: unknown): unknown {
  const { contentType, payload } = codec.encode(value);
  return codec.decode(payload, contentType);
}

for (const [name, codec, encoding] of [
  ["json", new JsonCodec(), "utf8"],
  ["msgpack", new MsgpackCodec(), "hex"],
] as const) {
  describe(`values in ${name}`, () => {
    for (const row of vectorsOf("values.json", 20) as readonly Row[]) {
      it(row.name, () => {
        const common = row[name];
        const { arrives = row.value, wire, write } = { ...common, ...common.typescript };
        const encode = (): string =>
          Buffer.from(codec.encode(native(row.value)).payload).toString(encoding);
        if (wire === null || write === "refused") {
          assert.throws(encode, PayloadError);
        } else {
          assert.equal(encode(), wire);
        }
        if (common.wire !== null) {
          const read = codec.decode(Buffer.from(common.wire, encoding), "");
          assert.deepEqual(read, native(arrives));
          if (arrives.type === "int") {
            assert.equal(String(read), arrives.text);
          }
        }
      });
    }

    it("keep the data of built-in objects", () => {
      const sent = [new Map([["a", new Set([1])]]), new RangeError("no"), new URL("file:///a")];
      assert.deepEqual(roundTrip(codec, sent), [
        { a: [1] },
        { name: "RangeError", message: "no" },
        "file:///a",
      ]);
    });

    it("keep large numbers, and digits in strings", () => {
      const sent = ['"9007199254740993\\', 2n ** 53n + 1n, 2n ** 62n, 2 ** 69, 1e300, 0.1 + 0.2];
      assert.deepEqual(roundTrip(codec, sent), sent);
    });

    it("are refused by name where data would be lost", () => {
      for (const total of [Promise.resolve(1), /a/, new Date(NaN), new Map([[{}, 1]])]) {
        assert.throws(() => codec.encode({ total }), /PayloadError: cannot encode .* at 'total'/);
      }
    });
  });
}

it("MessagePack refuses what could not be read back", () => {
  for (const value of [2n ** 64n, -(2n ** 63n) - 1n, "\ud800", JSON.parse('{"__proto__":1}')]) {
    assert.throws(() => new MsgpackCodec().encode(value), PayloadError);
  }
});

it("keeps a U+FEFF at the start of strings and keys of any length", () => {
  const texts = [0, 197, 198, 252, 70_000].map((length) => "\ufeff" + "x".repeat(length));
  const value = texts.map((text) => ({ [text]: [text, "\ufeff" + text, 1] }));
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    const { payload, contentType } = codec.encode(value);
    assert.deepEqual(codec.decode(payload, contentType, undefined), value);
  }
});

it("warns once of an iterable without properties, which may just be empty", (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  const words = new Intl.Segmenter().segment("");
  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    assert.deepEqual(roundTrip(codec, { words }), { words: {} });
  }
  assert.equal(warn.mock.callCount(), 1);
});

it("keeps half an emoji in JSON, and warns once that other languages cannot read it", (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  roundTrip(new JsonCodec(), ["😀", "\\ud83d"]);
  assert.equal(warn.mock.callCount(), 0);
  for (const text of ["\\\ud83d", "\ude00"]) {
    assert.deepEqual(roundTrip(new JsonCodec(), { text }), { text });
    assert.equal(warn.mock.callCount(), 1);
  }
});

it("reads MessagePack that another language has nested beyond the library's default limit", () => {
  const payload = Buffer.from([...Buffer.alloc(250, 0x91), 1]); // Lists of one item each.
  const read = new MsgpackCodec().decode(payload, "application/msgpack");
  assert.equal(JSON.stringify(read), `${"[".repeat(250)}1${"]".repeat(250)}`);
});

it("writes MessagePack up to 256 levels deep", () => {
  const codec = new MsgpackCodec();
  let value: unknown = new Date(0);
  for (let level = 0; level < 256; level += 1) {
    value = { inner: value };
  }
  const { contentType, payload } = codec.encode(value);
  assert.deepEqual(codec.decode(payload, contentType), value);
  assert.throws(() => codec.encode([value]), /over 256 levels/);
});

it("refuses a timestamp with too many nanoseconds", () => {
  const payload = Buffer.from("d7fffffffffc00000000", "hex");
  assert.throws(() => new MsgpackCodec().decode(payload, "application/msgpack"), PayloadError);
});
