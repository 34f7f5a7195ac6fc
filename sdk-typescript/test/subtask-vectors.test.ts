/** Checks that `runTask` refuses the options of a subtask that every server refuses. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import type { Attempt } from "../src/index.js";
import { runTask } from "../src/testing.js";
import { vectorsOf } from "./fuzz.js";

interface Vector {
  readonly name: string;
  readonly spec: object;
  readonly refused: string | null;
}

function optionsOf(fields: object): object {
  return Object.fromEntries(Object.entries(fields).map(([name, value]) => optionOf(name, value)));
}

function optionOf(field: string, value: unknown): [string, unknown] {
  const name = field.replace(/_(\w)/g, (_, letter: string) => letter.toUpperCase());
  if (name.endsWith("UnixNs")) {
    return [name.replace("UnixNs", name.startsWith("not") ? "" : "At"), BigInt(value as string)];
  }
  if (name.endsWith("S")) {
    return [name.replace(/S$/, "Ms"), Number(value) * 1000];
  }
  return [name, name === "retry" ? optionsOf(value as object) : value];
}

describe("runTask with the shared options of subtasks", () => {
  const vectors = vectorsOf("subtasks.json", 50) as readonly Vector[];
  // Enums are words here, and the SDK itself refuses an unknown one.
  const held = vectors.filter(({ spec }) => !("priority" in spec || "on_miss" in spec));
  for (const { name, refused, spec } of held) {
    it(name, async () => {
      const task = { kind: "ship", ...optionsOf(spec) };
      const { kind, ...options } = task;
      const calls = [
        (attempt: Attempt) => attempt.compensate("it", task),
        // A server also checks the subtask of a `first` that is decided without it.
        (attempt: Attempt) =>
          attempt.first("race", [
            attempt.sleep("now", 0),
            attempt.subtask(kind, undefined, { ...options, name: "it" }),
          ]),
      ];
      for (const call of calls) {
        const { message, status } = await runTask(async (_payload, attempt) => {
          await call(attempt);
        });
        assert.equal(status, refused === null ? "succeeded" : "failed", message);
        assert.ok(message.includes(refused ?? ""), message);
      }
    });
  }
});
