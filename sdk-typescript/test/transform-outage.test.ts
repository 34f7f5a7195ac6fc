/** A transform that cannot unwrap at the moment fails only the attempt. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { type Attempt, JsonCodec, Retryable, TransformingCodec } from "../src/index.js";
import { runHandler } from "../src/testing.js";

async function handler(payload: unknown, attempt: Attempt): Promise<unknown> {
  await attempt.step("read", () => `${String(payload)}ed`);
  return attempt.receive("answer");
}

for (const error of [new Retryable("vault is down"), new Error("no such key")]) {
  const isLasting = !(error instanceof Retryable);
  const unwrap = (payload: Uint8Array): Uint8Array => {
    if (new TextDecoder().decode(payload) === '"sealed"') {
      throw error;
    }
    return payload;
  };
  const codec = new TransformingCodec(new JsonCodec(), [
    { name: "vault", wrap: (payload) => payload, unwrap },
  ]);
  for (const [place, payload, fake, isPermanent] of [
    ["the payload", "sealed", {}, isLasting],
    ["a recorded step", "", { steps: { read: "sealed" } }, isLasting],
    ["a signal", "", { waits: { answer: "sealed" } }, isLasting],
    ["a new step", "seal", {}, true], // A retry would repeat its effect.
  ] as const) {
    it(`'${error.message}' at ${place} fails the ${isPermanent ? "task" : "attempt"}`, async () => {
      const outcome = await runHandler(handler, payload, { ...fake, codec });
      assert.ok(outcome.failure?.includes(error.message), outcome.failure);
      assert.equal(outcome.isPermanent, isPermanent);
    });
  }
}
