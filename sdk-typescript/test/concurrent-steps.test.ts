/** How the outcomes of concurrent steps combine, and the order in which they are replayed. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Cancel, Permanent, Reject, Retryable, Snooze, type StepOptions } from "../src/index.js";
import { runHandler, runTask } from "../src/testing.js";
import { FakeHost } from "../src/testing/fake-host.js";
import { RunningAttempt } from "../src/worker/running-attempt.js";
import { makeLease } from "./scripted-server.js";

describe("a step's Cancel", () => {
  for (const options of [{}, { retries: 3 }]) {
    it(`wins over an earlier failure with ${JSON.stringify(options)}`, async () => {
      for (const earlier of [new Error("down"), new Reject("busy")]) {
        const outcome = await runHandler((_, attempt) =>
          Promise.all([
            attempt.step("flaky", () => Promise.reject(earlier), options),
            attempt.step("check", () => nextTurn().then(() => Promise.reject(new Cancel("gone")))),
          ]),
        );
        assert.equal(outcome.isCancelled, true);
      }
    });
  }
});

describe("the errors of two steps", () => {
  const errors = [
    () => new Error("down"),
    () => new Retryable("429", { retryAfterMs: 5 }),
    () => new Permanent("no"),
    () => new Cancel("gone"),
    () => new Reject("busy"),
    () => new Snooze(9),
  ];
  // Rows and columns are in the order of `errors`. The other SDKs test the same table.
  const endings = [
    "retry     retry:5   retry     cancel    retry     retry:9",
    "retry:5   retry:5   retry:5   cancel    retry:5   retry:9",
    "retry     retry:5   permanent cancel    reject    snooze:9",
    "cancel    cancel    cancel    cancel    cancel    cancel",
    "retry     retry:5   reject    cancel    reject    snooze:9",
    "retry:9   retry:9   snooze:9  cancel    snooze:9  snooze:9",
  ];
  const endingOf = async (early: Error, late: Error, options: object): Promise<string> => {
    const outcome = await runHandler((_, attempt) =>
      Promise.all([
        attempt.step("early", () => Promise.reject(early), options),
        attempt.step("late", () => nextTurn().then(() => Promise.reject(late)), options),
      ]),
    );
    const delay = outcome.retryAfterMs === undefined ? "" : `:${outcome.retryAfterMs}`;
    if (outcome.failure !== undefined) {
      return outcome.isPermanent ? "permanent" : `retry${delay}`;
    }
    if (outcome.snooze !== undefined) {
      return `snooze${delay}`;
    }
    return outcome.isCancelled ? "cancel" : outcome.rejection === undefined ? "?" : "reject";
  };

  for (const options of [{}, { retries: 3 }]) {
    it(`end the attempt alike in either order with ${JSON.stringify(options)}`, async () => {
      const rows = errors.map((early) =>
        Promise.all(errors.map((late) => endingOf(early(), late(), options))),
      );
      assert.deepEqual(
        await Promise.all(rows),
        endings.map((row) => row.split(/ +/)),
      );
    });
  }

  for (const rejecting of [0, 1]) {
    it(`cost only a step's own try if step ${rejecting} rejects`, async () => {
      let runs = 0;
      const outcome = await runTask(
        (_, attempt) => {
          const isFirst = (runs += 1) === 1;
          const call = (n: number) => (): Promise<void> =>
            isFirst
              ? Promise.reject(n === rejecting ? new Reject("busy") : new Error("down"))
              : Promise.resolve();
          const steps = [0, 1].map((n) => attempt.step(`${n}`, call(n), { retries: 1 }));
          return Promise.all(steps).then(() => "done");
        },
        undefined,
        { maxAttempts: 1 },
      );
      assert.equal(outcome.value(), "done");
    });
  }
});

describe("an unencodable result", () => {
  for (const error of [new Error("down"), new Snooze(1), new Reject("busy")]) {
    it(`fails the task after a sibling's ${error.name}`, async () => {
      const outcome = await runHandler((_, attempt) =>
        Promise.all([
          attempt.step("hotel", () => Promise.reject(error), { retries: 3 }),
          attempt.step("charge", () => nextTurn().then(() => Symbol("receipt"))),
        ]),
      );
      assert.match(outcome.failure ?? "", /step 'charge': result not encodable/);
      assert.equal(outcome.isPermanent, true);
    });
  }
});

describe("a step's backoff", () => {
  const after = (initialBackoffMs: number): StepOptions<unknown> => ({
    retry: { maxAttempts: 3, initialBackoffMs },
  });
  const delayOf = async (...calls: [StepOptions<unknown>, Error][]): Promise<unknown> => {
    const outcome = await runHandler((_, attempt) =>
      Promise.all(
        calls.map(([options, error], n) =>
          attempt.step(`${n}`, () => Promise.reject(error), options),
        ),
      ),
    );
    return outcome.retryAfterMs;
  };
  const down = (): Error => new Error("down");
  const busy = new Retryable("429", { retryAfterMs: 2 });

  it("is kept beside another failure", async () => {
    assert.equal(await delayOf([after(1), down()], [after(300_000), down()]), 300_000);
    assert.equal(await delayOf([after(300_000), down()], [{}, down()]), 300_000);
    assert.equal(await delayOf([after(300_000), busy], [after(300_000), down()]), 300_000);
  });

  it("is not replaced by the delay of another step", async () => {
    const keepsBackoff = async (...errors: Error[]): Promise<boolean> => {
      const outcome = await new FakeHost({}).run(
        (_, attempt) =>
          Promise.all(errors.map((error, n) => attempt.step(`${n}`, () => Promise.reject(error)))),
        new RunningAttempt(makeLease(1), 0, Infinity),
      );
      return outcome.type === "failed" && outcome.keepsBackoff === true;
    };
    assert.equal(await keepsBackoff(busy, down()), true);
    assert.equal(await keepsBackoff(down(), busy), true);
    assert.equal(await keepsBackoff(busy, new Retryable("429", { retryAfterMs: 3 })), false);
  });

  it("is left to the server if all steps have the same", async () => {
    assert.equal(await delayOf([after(300_000), down()], [after(300_000), down()]), undefined);
  });

  it("is replaced by the delay that the step asks for", async () => {
    assert.equal(await delayOf([{}, down()], [after(300_000), busy]), 2);
  });
});

describe("steps that await one promise", () => {
  it("each use a try when it is rejected", async () => {
    const tries: string[] = [];
    await runTask((_, attempt) => {
      const connection = tries.length === 0 && nextTurn().then(() => Promise.reject(new Error()));
      const send = (name: string, retries: number): Promise<unknown> =>
        attempt.step(name, () => (tries.push(name), connection), { retries });
      return Promise.allSettled([send("often", 3), send("once", 0)]).then(() => null);
    });
    assert.deepEqual(tries, ["often", "once", "often"]);
  });
});

describe("a step that awaits another step", () => {
  for (const cause of [undefined, new Retryable("busy")]) {
    it(`uses no try for that step's error, caused by ${String(cause)}`, async () => {
      let tries = 0;
      const login = (): unknown =>
        (tries += 1) === 1 ? Promise.reject(new Error("reset", { cause })) : "t";
      const run = await runTask((_, attempt) => {
        const token = attempt.step("token", login);
        return attempt.step("charge", async () => await token, { retries: 0 });
      });
      assert.equal(run.value(), "t");
    });
  }
});

describe("a replay", () => {
  it("throws the failures of steps in their recorded order", async () => {
    const caught = new Set<string>();
    const run = await runTask(async (_, attempt) => {
      await Promise.all([
        attempt.step("late", () => nextTurn().then(() => Promise.reject(new Permanent("late")))),
        attempt.step("early", () => Promise.reject(new Permanent("early"))),
      ]).catch((error: unknown) => caught.add(String(error)));
      await attempt.sleep("pause", 1);
    });
    assert.deepEqual([run.status, [...caught]], ["succeeded", ["StepFailedError: early"]]);
  });
});

describe("a step beside one with its own retries", () => {
  for (const failures of [1, 5]) {
    it(`keeps to the task's attempts if that fails ${failures} times`, async () => {
      const lasts: boolean[] = [];
      await runTask(
        (_, attempt) => {
          const own = (): unknown => lasts.length < failures && Promise.reject(new Error("down"));
          const plain = async (): Promise<void> => {
            await nextTurn();
            lasts.push(attempt.isLast);
            throw new Error("down");
          };
          return Promise.all([attempt.step("own", own, { retries: 5 }), attempt.step("x", plain)]);
        },
        undefined,
        { maxAttempts: 2 },
      );
      assert.deepEqual(lasts, [false, true]);
    });
  }

  it("does not take that one's failed try for the task's last", async () => {
    let isLast: boolean | undefined;
    await runHandler(
      async (_, attempt) => {
        const down = (): Promise<void> => Promise.reject(new Error("down"));
        await attempt.step("own", down, { retries: 1 }).catch(() => (isLast = attempt.isLast));
      },
      undefined,
      { isLast: true },
    );
    assert.equal(isLast, false);
  });
});
