/** Bytes that share their memory, as those of one protobuf message do, stay intact. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { type Attempt, type Codec, JsonCodec, TransformingCodec } from "../src/index.js";
import { BYTES_TYPE, decodeOutput, JSON_TYPE } from "../src/payloads/codecs.js";
import { runHandler } from "../src/testing.js";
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
