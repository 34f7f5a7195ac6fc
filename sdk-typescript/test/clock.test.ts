/** Tests timeouts that are longer than one timer can hold. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { bounded } from "../src/client/waits.js";

const TIMER_MAX_MS = 2 ** 31 - 1;

for (const timeoutMs of [TIMER_MAX_MS + 10, Infinity]) {
  it(`a wait of ${timeoutMs} ms does not time out early`, async (test) => {
    test.mock.timers.enable({ apis: ["setTimeout"] });
    const hasLive = (): Promise<boolean> => Promise.resolve(true);
    await bounded("task", { timeoutMs }, hasLive, (signal) => {
      const aborted = [TIMER_MAX_MS, 9, 1].map((ms) => {
        test.mock.timers.tick(ms);
        return signal?.aborted;
      });
      assert.deepEqual(aborted, [false, false, timeoutMs < Infinity]);
      return Promise.resolve();
    });
  });
}
