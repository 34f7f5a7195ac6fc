/** A transform that is down at the moment fails only the attempt. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { type Attempt, JsonCodec, Retryable, TransformingCodec } from "../src/index.js";
import { runHandler } from "../src/testing.js";

async function handler(payload: unknown, attempt: Attempt): Promise<unknown> {
  if (payload === "subtask") {
    await attempt.subtask("sub", "new");
  } else if (payload === "compensation") {
    await attempt.compensate("undo", { kind: "sub", payload: "new" });
  } else if (payload === "restart") {
    await attempt.restart("new");
  }
  await attempt.step("read", () => `${String(payload)}ed`);
  return attempt.receive("answer");
}

for (const error of [new Retryable("vault is down"), new Error("no such key")]) {
  const isLasting = !(error instanceof Retryable);
  const failingAt =
    (text: string) =>
    (payload: Uint8Array): Uint8Array => {
      if (new TextDecoder().decode(payload) === `"${text}"`) {
        throw error;
      }
      return payload;
    };
  const codec = new TransformingCodec(new JsonCodec(), [
    { name: "vault", wrap: failingAt("new"), unwrap: failingAt("sealed") },
  ]);
  for (const [place, payload, fake, isPermanent] of [
    ["the payload", "sealed", {}, isLasting],
    ["a recorded step", "", { steps: { read: "sealed" } }, isLasting],
    ["a signal", "", { waits: { answer: "sealed" } }, isLasting],
    ["a subtask", "subtask", {}, isLasting],
    ["a compensation", "compensation", {}, isLasting],
    ["a restart", "restart", {}, isLasting],
    ["a new step", "seal", {}, true], // A retry would repeat its effect.
  ] as const) {
    it(`'${error.message}' at ${place} fails the ${isPermanent ? "task" : "attempt"}`, async () => {
      const outcome = await runHandler(handler, payload, { ...fake, codec });
      assert.ok(outcome.failure?.includes(error.message), outcome.failure);
      assert.equal(outcome.isPermanent, isPermanent);
    });
  }
}
