/** The limit on concurrent fetches. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { Turns } from "../src/util/turns.js";

it("passes a turn on when a call ends, also by failing", async () => {
  const turns = new Turns(2);
  const seen: number[] = [];
  let running = 0;
  const call = async (): Promise<void> => {
    seen.push(++running);
    await Promise.resolve();
    running--;
    throw new Error("failed");
  };
  await Promise.allSettled(Array.from({ length: 5 }, () => turns.run(call)));
  assert.deepEqual([seen.length, Math.max(...seen)], [5, 2]);
});
