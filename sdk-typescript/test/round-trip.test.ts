/** A spec that was read from the server is sent again as it is stored. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { JsonCodec, type Transform, TransformingCodec, ZlibTransform } from "../src/index.js";
import { signalType } from "../src/payloads/codecs.js";
import { readSpec, writeSpec } from "../src/transport/convert.js";

/** Changes every payload, as encryption does. */
const marking: Transform = {
  name: "mark",
  wrap: (payload) => Buffer.concat([Buffer.from("!"), payload]),
  unwrap: (payload) => payload.subarray(1),
};

it("a payload is transformed once, and the transform is named", () => {
  const codec = new TransformingCodec(new JsonCodec(), [marking]);
  const stored = writeSpec({ payload: Buffer.from("a,b"), contentType: "text/csv" }, codec);
  for (const { payload, contentType } of [stored, writeSpec(readSpec(stored), codec)]) {
    assert.deepEqual(
      [Buffer.from(payload).toString(), contentType],
      ["!a,b", "text/csv;transform=mark"],
    );
  }
});

it("a copied task tells no payload from empty bytes", () => {
  const codec = new JsonCodec();
  for (const payload of [undefined, Buffer.alloc(0)]) {
    const stored = writeSpec({ payload }, codec);
    assert.equal(writeSpec(readSpec(stored), codec).contentType, stored.contentType);
  }
});

/** A clone, as `postMessage` makes too, keeps neither identity nor symbols. */
it("a cloned spec tells no payload from empty bytes", () => {
  const codec = new JsonCodec();
  const clone = structuredClone(readSpec(writeSpec({}, codec)));
  assert.deepEqual(clone.payload, new Uint8Array());
  assert.equal(writeSpec(clone, codec, true).contentType, "");
  for (const payload of [Buffer.alloc(0), new Uint8Array(), Buffer.from("a").subarray(1)]) {
    assert.equal(writeSpec({ ...clone, payload }, codec).contentType, "application/octet-stream");
  }
});

it("a new value is not labelled with the format of the old one", () => {
  const codec = new JsonCodec();
  const contentType = "application/msgpack;form=plain";
  const read = readSpec(writeSpec({ payload: Buffer.of(1), contentType }, codec));
  assert.equal(writeSpec(read, codec).contentType, contentType);
  assert.equal(writeSpec({ ...read, payload: 7 }, codec).contentType, "application/json");
});

it("a signal with its own type names its transforms once", () => {
  for (const given of ["text/csv", "text/csv;transform=mark"]) {
    assert.equal(signalType(given, "application/json;transform=mark"), "text/csv;transform=mark");
  }
});

it("a signal whose type names an older key names the new one", () => {
  const [old, applied] = ["application/json;transform=old", ";transform=mark"];
  assert.equal(signalType(old, `application/octet-stream${applied}`), old + applied);
  assert.equal(signalType(old, `application/json${applied}`), `application/json${applied}`);
});

it("the old format is recognized in any spelling", () => {
  const spec = { payload: 7, contentType: "Application/MsgPack ;a=b" };
  assert.equal(writeSpec(spec, new JsonCodec()).contentType, "application/json");
});

it("a new value is not sent with the counts of the old one", () => {
  const contentType = "application/json;bytes=base64;strings=1+1";
  const sent = writeSpec({ payload: ["abcd", 1e18], contentType }, new JsonCodec());
  assert.equal(sent.contentType, "application/json;bytes=base64;floats=1");
});

it("a signal keeps the caller's own layers, and ambiguous bytes warn once", (t) => {
  const { mock } = t.mock.method(process, "emitWarning", () => undefined);
  const [json, raw, mark] = ["application/json", "application/octet-stream", ";transform=mark"];
  const [packed, reference] = [`${json};transform=zlib`, `${json};transform=ref`];
  assert.equal(signalType(reference, json), reference);
  assert.equal(signalType(packed + mark, json + mark), json + mark);
  assert.equal(signalType(undefined, raw + mark), raw + mark);
  assert.equal(signalType(packed, raw), packed);
  assert.equal(mock.callCount(), 0);
  for (const given of [json + mark, packed + mark]) {
    assert.equal(signalType(given, raw + mark), given);
    assert.equal(mock.callCount(), 1);
  }
});

it("a nested codec reads its own output", () => {
  const inner = new TransformingCodec(new JsonCodec(), [new ZlibTransform()]);
  for (const name of ["mark", "zlib"]) {
    const codec = new TransformingCodec(inner, [{ ...marking, name }]);
    for (const text of ["a", "a".repeat(2000)]) {
      const { payload, contentType } = codec.encode(text);
      assert.equal(codec.decode(payload, contentType), text);
    }
  }
});

it("a value that replaces stored bytes warns of their content type", (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  const codec = new JsonCodec();
  const read = readSpec(writeSpec({ payload: Buffer.from("x") }, codec));
  writeSpec(read, codec);
  assert.equal(warn.mock.callCount(), 0);
  writeSpec({ ...read, payload: { a: 1 } }, codec);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /clear the content type/);
});
