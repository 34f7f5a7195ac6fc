/** Failure codes and details: what is encoded, and what the test helpers carry. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { type Attempt, Permanent, StepFailedError, SubtaskFailedError } from "../src/index.js";
import { runHandler, runTask } from "../src/testing.js";

const DECLINED = { code: "declined", details: { id: 1790123456789012480n } };

function throwing(error: Error): () => never {
  return () => {
    throw error;
  };
}

describe("failure codes", () => {
  it("tells large numbers from bigints in the details", async () => {
    const details = [1e18, -(2 ** 60), 2 ** 53, 10n ** 18n, 7];
    const outcome = await runHandler(throwing(new Permanent("no", { code: "large", details })));
    assert.deepEqual(outcome.failureInfo, { code: "large", details });
  });

  it("keeps the code when the details are dropped", async () => {
    for (const [details, note] of [
      ["x".repeat(4095), /4097 bytes/],
      [NaN, /cannot be encoded/],
      ["\ud800", /lone surrogate/],
    ] as const) {
      const outcome = await runHandler(
        throwing(new Permanent("no", { code: "🎉".repeat(300), details })),
      );
      assert.deepEqual(outcome.failureInfo, { code: "🎉".repeat(256), details: undefined });
      assert.match(outcome.failure ?? "", note);
    }
  });

  it("does not send a subclass's own fields", async () => {
    class Declined extends Permanent {
      readonly code = 402;
      readonly details = "card number";
    }
    assert.equal((await runHandler(throwing(new Declined("no")))).failureInfo, undefined);
  });

  it("carries those of parents, steps and subtasks through runTask", async () => {
    const declined = new Permanent("no", DECLINED);
    const seen: unknown[] = [];
    const handler = async (_: unknown, attempt: Attempt): Promise<void> => {
      seen.push((await attempt.parentResult(7n)).failure);
      await attempt.step("card", throwing(declined)).catch((error: unknown) => {
        seen.push(error instanceof StepFailedError && error.failure);
      });
      await attempt.subtask("ship");
    };
    const parentFailures = new Map([[7n, DECLINED]]);
    const run = await runTask(handler, undefined, { parentFailures, subtasks: { ship: declined } });
    assert.ok(seen.length >= 4);
    for (const failure of [run.failure, ...seen]) {
      assert.deepEqual(failure, DECLINED);
    }
  });

  it("takes those of a given wait in runHandler", async () => {
    const ship = new SubtaskFailedError("no", "ship", "failed", 9n, undefined, DECLINED);
    const outcome = await runHandler(
      async (_, attempt) => await attempt.subtask("ship"),
      undefined,
      { waits: { ship } },
    );
    assert.equal(
      JSON.stringify(outcome.failureInfo),
      '{"code":"declined","details":{"id":"1790123456789012480"}}',
    );
  });
});
