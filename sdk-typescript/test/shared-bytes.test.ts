/** Bytes that share their memory, as those of one protobuf message do, stay intact. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { type Attempt, type Codec, JsonCodec, TransformingCodec } from "../src/index.js";
import { BYTES_TYPE, decodeOutput, JSON_TYPE } from "../src/payloads/codecs.js";
import { runHandler, runTask } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";

/** A byte stream transfers what is enqueued, too. */
it("a handler that transfers its payload leaves the rest of the message", async () => {
  const message = Uint8Array.of(1, 2, 3);
  const transfer = (payload: Uint8Array<ArrayBuffer>, attempt: Attempt): unknown => {
    assert.equal(payload, attempt.payload);
    return [...structuredClone(payload, { transfer: [payload.buffer] })];
  };
  assert.deepEqual((await runHandler(transfer, message.subarray(1))).value(), [2, 3]);
  assert.equal(message.length, 3);
});

/** Concurrent waits for a task decode the same part of a message. */
it("a reader that changes an output leaves it for the next", () => {
  const output = Buffer.from("-abc").subarray(1);
  const read = (): Buffer => decodeOutput(new JsonCodec(), output, BYTES_TYPE, undefined) as Buffer;
  read().fill(0);
  assert.equal(read().toString(), "abc");
});

/** A result is decoded before it is recorded, which would store it decrypted. */
it("a transform that unwraps in place leaves a step's record wrapped", async () => {
  const codec = new TransformingCodec(new JsonCodec(), [
    { name: "mirror", wrap: (bytes) => bytes.toReversed(), unwrap: (bytes) => bytes.reverse() },
  ]);
  const outcome = await runHandler((_, attempt) => attempt.step("a", () => "abc"), 0, { codec });
  assert.deepEqual(outcome.steps, { a: "abc" });
});

/** MessagePack's `encodeSharedRef` does so. */
it("a codec that reuses its buffer gives each task its own output", async () => {
  const payload = Buffer.alloc(1);
  const codec: Codec = {
    encode: (digit) => ({ payload: payload.fill(String(digit)), contentType: JSON_TYPE }),
    decode: (bytes) => Number(bytes.toString()),
  };
  const first = await runHandler(() => 1, 0, { codec });
  const second = await runHandler(() => 2, 0, { codec });
  assert.deepEqual([first.value(), second.value()], [1, 2]);
});

/** `postMessage` turns a Buffer into a Uint8Array, whose text would be "99,118". */
it("a thread gets a step's bytes as a Buffer in every attempt", async () => {
  const handler = threadHandler(new URL("./bytes-thread.js", import.meta.url));
  const first = await runHandler(handler);
  const replay = await runHandler(handler, undefined, { steps: first.steps });
  assert.deepEqual([first.value(), replay.value()], ["cv", "cv"]);
});

/** The caller may send the same bytes again. */
it("a transform that wraps in place leaves the caller's bytes", () => {
  const reverse = (bytes: Uint8Array): Uint8Array => bytes.reverse();
  const codec = new TransformingCodec(new JsonCodec(), [
    { name: "mirror", wrap: reverse, unwrap: reverse },
  ]);
  const bytes = Buffer.from("abc");
  assert.deepEqual([codec.encode(bytes).payload, bytes].map(String), ["cba", "abc"]);
});

/** A decompressor in WebAssembly may return a view of its memory. */
it("a transform that reuses its buffer gives each reader its own bytes", () => {
  const reused = Buffer.alloc(1);
  const codec = new TransformingCodec(new JsonCodec(), [
    { name: "same", wrap: (bytes) => bytes, unwrap: (bytes) => reused.fill(bytes) },
  ]);
  const read = (text: string): unknown =>
    codec.decode(Buffer.from(text), `${BYTES_TYPE};transform=same`);
  assert.deepEqual([read("a"), read("b")].map(String), ["a", "b"]);
});

/** As a server does. The step's result is too long for the pool of `Buffer`. */
it("runTask replays the original bytes to a handler that changes them", async () => {
  const original = (): Buffer => Buffer.alloc(Buffer.poolSize, 1);
  const run = await runTask(async (payload: Buffer, attempt) => {
    const result = await attempt.step("read", original);
    const seen = [payload[0], result[0]];
    payload.fill(2);
    result.fill(2);
    await attempt.sleep("pause", 1);
    return seen;
  }, original());
  assert.deepEqual(run.value(), [1, 1]);
  assert.deepEqual(run.steps, { read: original() });
});
