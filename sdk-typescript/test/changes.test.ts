/** `changed` and superseded subtasks under the test driver, which imitates the server. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { type Attempt, SubtaskFailedError } from "../src/index.js";
import { runTask } from "../src/testing.js";

describe("runTask", () => {
  it("makes a change false after a step was tried", async () => {
    const handler = async (_: unknown, attempt: Attempt): Promise<boolean> => {
      if (attempt.number === 1) {
        await attempt.step("charge", () => Promise.reject(new Error("down")));
      }
      return await attempt.changed("audit added", { before: "charge" });
    };
    assert.equal((await runTask(handler, undefined)).value(), false);
  });

  it("keeps the winner of a race when a deploy adds a guard to its branch", async () => {
    const winners: string[] = [];
    const handler = async (_: unknown, attempt: Attempt): Promise<void> => {
      const guarded = async (): Promise<string> => {
        if (winners.length > 0) {
          assert.equal(await attempt.changed("check added", { before: "a" }), false);
        }
        return await attempt.step("a", () => "a");
      };
      const a = guarded();
      const b = attempt.step("b", () => new Promise<string>((end) => setImmediate(end, "b")));
      winners.push(await Promise.race([a, b]));
      await b;
      await attempt.sleep("first", 1000);
      await attempt.sleep("second", 1000);
    };
    assert.equal((await runTask(handler, undefined)).status, "succeeded");
    assert.match(winners.join(""), /^a{3,}$/);
  });

  it("fails a task whose code predates a change", async () => {
    const handler = async (_: unknown, attempt: Attempt): Promise<void> => {
      if (attempt.number === 1) {
        await attempt.changed("audit added", { before: "charge" });
      }
      await attempt.step("charge", () => assert.fail());
    };
    const { message, status } = await runTask(handler, undefined);
    assert.equal(status, "failed");
    assert.match(message, /audit added/);
  });

  it("lets a scripted subtask be superseded", async () => {
    const handler = async (_: unknown, attempt: Attempt): Promise<boolean> => {
      const [part] = await attempt.allSettled([attempt.subtask("part")]);
      return part.status === "rejected" && (part.reason as SubtaskFailedError).supersededBy === 9n;
    };
    const subtasks = { part: new SubtaskFailedError("", "", "cancelled", 0n, 9n) };
    assert.equal((await runTask(handler, undefined, { subtasks })).value(), true);
  });
});
