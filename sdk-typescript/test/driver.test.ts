/** `runTask`, and through it the calls that span several attempts. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { describe, it } from "node:test";
import { setTimeout as delay } from "node:timers/promises";
import { runInNewContext } from "node:vm";

import { z } from "zod";

import {
  type Attempt,
  defineTask,
  Permanent,
  ReceiveTimeoutError,
  Retryable,
  Snooze,
  StepFailedError,
} from "../src/index.js";
import { runHandler, runTask, type TaskRun, type TaskScript } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";

const DAY = 86_400_000;

function execute(handler: (attempt: Attempt) => unknown, script?: TaskScript): Promise<TaskRun> {
  return runTask((_, attempt) => handler(attempt), undefined, script);
}

describe("runTask", () => {
  it("passes progress to later attempts, but not to the replay after a step", async () => {
    const run = await execute(async (attempt) => {
      if (attempt.number === 1) {
        attempt.progress(0.5);
      }
      if (attempt.number < 3) {
        throw new Retryable("again");
      }
      await attempt.step("rest", () => {
        attempt.progress(1);
      });
      return attempt.lastProgress?.fraction;
    });
    assert.equal(run.value(), 0.5);
  });

  it("does not let the replay after a step report earlier progress again", async () => {
    const run = await execute(async (attempt) => {
      attempt.progress(0);
      await attempt.step("work", () => {
        attempt.progress(1);
      });
      await attempt.step("more", () => 0);
      await attempt.sleep("pause", 1);
      return attempt.lastProgress?.fraction;
    });
    assert.equal(run.value(), 1);
  });

  it("takes a scripted error class for an error, not for a function", async () => {
    for (const [given, status] of [
      [Error, "dead_lettered"],
      [TypeError, "dead_lettered"],
      [Permanent, "failed"],
    ] as const) {
      const step = await execute((attempt) => attempt.step("a", () => 1), { steps: { a: given } });
      assert.equal(step.status, status);
      const starter = await execute((attempt) => attempt.subtask("a", 1), {
        subtasks: { a: given },
      });
      assert.match(starter.message, new RegExp(status));
    }
  });

  it("calls the methods of a class instance that scripts steps or subtasks", async () => {
    class Fakes {
      [name: string]: unknown;
      readonly #price = 7;
      price(): number {
        return this.#price;
      }
    }
    const run = await execute(
      async (attempt) => [
        await attempt.step("price", () => 1),
        await attempt.step("constructor", () => 2),
        await attempt.step("toString", () => 3),
        await attempt.subtask("price", null, { name: "other" }),
      ],
      { steps: new Fakes(), subtasks: new Fakes() },
    );
    assert.deepEqual(run.value(), [7, 2, 3, 7]);
  });

  it("follows snoozes within their bound", async () => {
    for (const [count, status] of [
      [1000, "succeeded"],
      [1001, "dead_lettered"],
    ] as const) {
      const run = await execute(
        (attempt) => {
          if (attempt.number <= count) {
            throw new Snooze(DAY, "429");
          }
        },
        { maxAttempts: 1 },
      );
      assert.deepEqual([run.status, run.snoozes], [status, Array(count).fill(DAY)]);
    }
  });

  it("lets a snooze hide no failure that is thrown with it", async () => {
    const snooze = new Snooze(DAY, "429");
    const endWith = (...others: unknown[]): ReturnType<typeof runHandler> =>
      runHandler(() => Promise.reject(new AggregateError([snooze, ...others])));
    const harmless: unknown[] = [
      new Error("calling", { cause: snooze }),
      AbortSignal.abort().reason,
    ];
    assert.notEqual((await endWith(...harmless)).snooze, undefined);
    const circular = new Error("broken");
    circular.cause = circular;
    for (const other of [new Error("broken"), circular, new Retryable("broken"), "broken"]) {
      const outcome = await endWith(other);
      assert.equal(outcome.snooze, undefined);
      assert.match(outcome.failure ?? "", /broken/);
    }
  });

  it("counts a rejection without a reason as a failure beside a snooze", async () => {
    for (const reason of [undefined, null]) {
      const joined = new AggregateError([new Snooze(DAY), reason]);
      assert.equal((await runHandler(() => Promise.reject(joined))).snooze, undefined);
    }
  });

  it("examines every member of a large group", async () => {
    const snoozes = Array.from({ length: 10_000 }, () => new Snooze(DAY));
    const endWith = (other: Error): ReturnType<typeof runHandler> =>
      runHandler(() => Promise.reject(new AggregateError([...snoozes, other])));
    assert.equal((await endWith(new Error("broken"))).snooze, undefined);
    assert.ok((await endWith(new Error("row", { cause: new Permanent("bad") }))).isPermanent);
  });

  it("uses a step's try for an error whose cause is a revoked proxy", async () => {
    const { proxy, revoke } = Proxy.revocable({}, {});
    revoke();
    const outcome = await runHandler((_, attempt) =>
      attempt.step("a", () => Promise.reject(new Error("draft", { cause: proxy })), { retries: 0 }),
    );
    assert.ok(outcome.isPermanent);
    assert.match(outcome.failure ?? "", /draft/);
  });

  it("takes the longest of several snoozes", async () => {
    const snoozes = [new Snooze(1, "a"), new Snooze(DAY, "b"), new Snooze(2, "c")];
    const joined = await runHandler(() => Promise.reject(new AggregateError(snoozes)));
    const inSteps = await runHandler((_, attempt) =>
      Promise.all(snoozes.map((one) => attempt.step(one.message, () => Promise.reject(one)))),
    );
    assert.deepEqual([joined.retryAfterMs, inSteps.retryAfterMs], [DAY, DAY]);
  });

  it("lets a failure wait for the longest delay beside it", async () => {
    const after = (retryAfterMs: number): Error => new Retryable("busy", { retryAfterMs });
    for (const errors of [
      [new Error("down"), new Snooze(DAY)],
      [after(1), after(DAY), new Snooze(2)],
    ]) {
      const joined = await runHandler(() => Promise.reject(new AggregateError(errors)));
      const inSteps = await runHandler((_, attempt) =>
        Promise.all(errors.map((one, n) => attempt.step(`${n}`, () => Promise.reject(one)))),
      );
      assert.deepEqual([joined.retryAfterMs, inSteps.retryAfterMs], [DAY, DAY]);
    }
  });

  it("lets a handler answer the error of a step with a snooze", async () => {
    const run = await execute(
      async (attempt) => {
        try {
          await attempt.step("call", () => (attempt.number === 1 ? assert.fail("429") : 1));
        } catch {
          throw new Snooze(DAY);
        }
      },
      { maxAttempts: 1 },
    );
    assert.deepEqual([run.status, run.snoozes], ["succeeded", [DAY]]);
  });

  it("lets a snooze hide no failure of another step", async () => {
    const outcome = await runHandler(async (_, attempt) => {
      let release = (): void => undefined;
      const snoozed = new Promise<void>((resolve) => (release = resolve));
      await Promise.all([
        attempt.step("b", () => snoozed.then(() => delay(0)).then(() => assert.fail("broken"))),
        attempt.step("a", () => {
          release();
          throw new Snooze(DAY);
        }),
      ]);
    });
    assert.equal(outcome.snooze, undefined);
    assert.match(outcome.failure ?? "", /broken/);
  });

  it("runs steps once, ends waits, and keeps each line once", async () => {
    let calls = 0;
    const run = await execute(
      async (attempt) => {
        attempt.log("start");
        await attempt.step("a", () => attempt.emit(++calls));
        attempt.log("between");
        await attempt.sleep("nap", 3 * DAY);
        const parts = await attempt.all([attempt.receive("go"), attempt.subtask("double", 4)]);
        const last = await attempt.step("b", () => assert.fail());
        attempt.log("end");
        return [...parts, last];
      },
      { steps: { b: "given" }, signals: { go: [1] }, subtasks: { double: (n: number) => 2 * n } },
    );
    assert.deepEqual([run.value(), run.elapsedMs, run.chunks], [[1, 8, "given"], 3 * DAY, [1]]);
    assert.equal(run.logs.map(({ text }) => text).join(), "start,between,end");
    assert.deepEqual(run.subtasks, [{ name: "double", kind: "double", payload: 4 }]);
  });

  it("ends the log of a failed attempt with its error, as a worker does", async () => {
    const run = await execute((attempt) => {
      attempt.log("start");
      return Promise.reject(new Permanent("declined"));
    });
    assert.deepEqual(
      run.logs.map(({ level }) => level),
      ["info", "error"],
    );
    assert.match(run.logs[1]?.text ?? "", /declined/);
  });

  it("exposes a variable that only a step's function sets", async () => {
    const handler = async (attempt: Attempt): Promise<string> => {
      let payment = "lost";
      await attempt.step("charge", () => (payment = "paid"));
      return payment;
    };
    assert.equal((await execute(handler)).value(), "lost");
    assert.equal((await execute(handler, { replay: false })).value(), "paid");
  });

  it("reports what the script names in vain, and a wait that never ends", async () => {
    const script = { steps: { chrage: 1 }, signals: { go: [1] }, subtasks: { ship: 1 } };
    await assert.rejects(
      execute(() => 1, script),
      /never used: steps.chrage, subtasks.ship, signals.go/,
    );
    const run = await execute((attempt) => attempt.receive("go"));
    assert.deepEqual([run.status, run.waitingFor], ["blocked", ["go"]]);
    assert.throws(() => run.value(), /blocked: waits for go/);
  });

  const naps = (attempt: Attempt, round: number, count: number): Promise<unknown> =>
    attempt.all(Array.from({ length: count }, (_, n) => attempt.sleep(`${round}-${n}`, 1)));
  const excesses: [RegExp, (attempt: Attempt, round: number) => unknown][] = [
    [/max_waits/, (attempt) => naps(attempt, 0, 1001)],
    [/max_journal_rows/, (attempt, round) => naps(attempt, round, 1000)],
    [/max_journal_bytes/, (attempt, round) => attempt.step(`${round}`, () => Buffer.alloc(3e6))],
    [/too large/, (attempt) => attempt.step("a", () => Buffer.alloc(5e6))],
    [/more than a year/, (attempt) => attempt.sleep("nap", 400 * DAY)],
  ];
  for (const [says, call] of excesses) {
    it(`enforces the server's limits: ${says.source}`, async () => {
      const run = await execute(async (attempt) => {
        for (let round = 0; round < 6; round += 1) {
          await call(attempt, round);
        }
      });
      assert.equal(run.status, "failed");
      assert.match(run.message, says);
    });
  }

  it("renews the attempts with each recorded step, and knows the last", async () => {
    const seen: string[] = [];
    const run = await execute(async (attempt) => {
      for (const name of ["a", "b", "c", "broken"]) {
        await attempt.step(name, () => {
          const isAgain = seen.includes(name);
          seen.push(attempt.isLast ? `${name}!` : name);
          assert.ok(isAgain && name !== "broken");
        });
      }
    });
    assert.deepEqual(
      [run.status, seen.join()],
      ["dead_lettered", "a,a,b,b,c,c,broken,broken,broken!"],
    );
  });

  it("keeps a default of a restart's payload for all later attempts", async () => {
    let drawn = 0;
    const payload = z.object({ page: z.number(), batch: z.number().default(() => (drawn += 1)) });
    const batches: number[] = [];
    await runTask(
      defineTask("scan", { payload }),
      async ({ batch, page }, attempt) => {
        if (page === 0) {
          await attempt.restart({ page: { toJSON: () => 1 } });
        }
        batches.push(batch);
        await attempt.sleep("nap", 1);
      },
      { page: 0 },
    );
    assert.deepEqual(batches, [batches[0], batches[0]]);
  });

  it("warns once of a restart with its own spec, but not of data of that shape", async (context) => {
    const { mock } = context.mock.method(process, "emitWarning", () => undefined);
    const account = defineTask("account");
    const data = { kind: "account", payload: 2 };
    for (const [next, warnings] of [
      [data, 0],
      [account.spec(2), 1],
    ] as const) {
      const run = await runTask(account, (_, attempt) => attempt.restart(next), 1, {
        maxRestarts: 2,
      });
      assert.deepEqual([run.restarts, mock.callCount()], [[data, data], warnings]);
    }
  });

  it("follows restarts, which drop compensations and change idempotency keys", async () => {
    const keys = new Set<string>();
    const handler = async (n: number, attempt: Attempt): Promise<void> => {
      await attempt.step("tick", () => keys.add(attempt.idempotencyKey("tick")).size);
      await attempt.compensate("undo", { kind: "undo", payload: n });
      await attempt.compensate("mail", { kind: "mail" });
      await (n < 2 ? attempt.restart(n + 1) : Promise.reject(new Permanent()));
    };
    const run = await runTask(handler, 0);
    assert.deepEqual([run.status, run.restarts, keys.size], ["failed", [1, 2], 3]);
    assert.deepEqual(
      run.compensations.map(({ payload }) => payload),
      [undefined, 2],
    );
    assert.equal(
      (await runTask(handler, -Number.MAX_SAFE_INTEGER, { maxRestarts: 2 })).status,
      "ready",
    );
  });

  it("runs a handler in a thread, whose step retries and restarts reach the worker", async () => {
    const inThread = threadHandler(new URL("./thread-handler.js", import.meta.url), { threads: 1 });
    const run = await runTask(inThread, { act: "tries" }, { maxAttempts: 1 });
    assert.deepEqual([run.message, run.restarts], ["never", [{ act: "permanent" }]]);
  });
});

describe("a step with options", () => {
  it("uses its own tries, and then lets the handler fall back", async () => {
    const lasts: boolean[] = [];
    const flaky = (attempt: Attempt): never => {
      lasts.push(attempt.isLast);
      throw new RangeError("busy");
    };
    const run = await execute(
      (attempt) =>
        attempt
          .step("card", () => flaky(attempt), { retries: 4 })
          .catch((error: unknown) => error instanceof StepFailedError && error.errorType),
      { maxAttempts: 1 },
    );
    assert.deepEqual([run.value(), lasts], ["RangeError", [false, false, false, false, true]]);
  });

  it("gets a signal only with a timeout, and names the timeout in its failure", async () => {
    const run = await execute(async (attempt) => {
      const count: number = await attempt.step("plain", (...args: unknown[]) => args.length);
      const options = { timeoutMs: 1, retries: 0 };
      await attempt.step("slow", (signal) => delay(DAY, count, { signal }), options);
    });
    assert.equal(run.steps["plain"], 0);
    assert.match(run.message, /^step 'slow' timed out after 1 ms; caused by AbortError/);
  });

  it("keeps the delay of an error that follows its timeout", async () => {
    let thrown: unknown;
    const late = async (signal: AbortSignal): Promise<void> => {
      await Promise.allSettled([delay(DAY, 0, { signal })]);
      throw new Retryable("503", { retryAfterMs: 4000 });
    };
    await execute(async (attempt) => {
      await attempt
        .step("slow", late, { timeoutMs: 1 })
        .catch((error: unknown) => (thrown = error));
    });
    assert.ok(thrown instanceof Retryable);
    assert.match(thrown.message, /timed out/);
    assert.equal(thrown.retryAfterMs, 4000);
  });

  for (const options of [
    { retry: {} },
    { retries: 1, retry: { maxAttempts: 2 } },
    { timeoutMs: 0 },
  ]) {
    it(`is refused with ${JSON.stringify(options)}`, async () => {
      const run = await execute((attempt) => attempt.step("a", () => 1, options));
      assert.deepEqual([run.status, run.steps], ["failed", {}]);
    });
  }
});

describe("first", () => {
  const approval = async (attempt: Attempt): Promise<string[]> => {
    const answers: string[] = [];
    for (let round = 0; round < 2; round += 1) {
      const winner = await attempt.first(`round-${round}`, [
        attempt.sleep("late", DAY),
        attempt.receive("by", { as: z.string() }),
      ]);
      answers.push(winner.index === 1 ? winner.value.toUpperCase() : winner.name);
    }
    return answers;
  };

  it("types its value by the winner's index", async () => {
    const run = await execute(approval, { signals: { by: [new ReceiveTimeoutError(), "sales"] } });
    assert.deepEqual([run.value(), run.elapsedMs], [["late", "SALES"], DAY]);
    const outcome = await runHandler((_, attempt) => approval(attempt), 0, { waits: { by: "a" } });
    assert.deepEqual(outcome.value(), ["A", "A"]);
  });

  it("does not submit a subtask again that is awaited afterwards", async () => {
    const run = await execute(
      async (attempt) => {
        const [quick, slow] = [attempt.subtask("quick"), attempt.subtask("slow")];
        await attempt.first("race", [slow, quick]);
        await attempt.emit(await quick);
        await slow;
      },
      { subtasks: { quick: 7 } },
    );
    assert.deepEqual([run.chunks, run.subtasks.length], [[7], 2]);
    assert.match(run.message, /'slow' is awaited after it lost/);
  });

  it("gives a reused receive the signal of its latest win", async () => {
    const run = await execute(
      async (attempt) => {
        const next = attempt.receive("by");
        await attempt.first("one", [next]);
        const earlier = await next;
        await attempt.first("two", [next]);
        return [earlier, await next];
      },
      { signals: { by: ["sales", "legal"] } },
    );
    assert.deepEqual(run.value(), ["sales", "legal"]);
  });

  it("begins a winning receive or sleep again in a later all", async () => {
    const run = await execute(
      async (attempt) => {
        const [approval, pause] = [attempt.receive("by"), attempt.sleep("pause", DAY)];
        const winner = await attempt.first("race", [approval, pause]);
        await attempt.first("rest", [pause]);
        const [second] = await attempt.all([approval, pause]);
        return [winner.value, second];
      },
      { signals: { by: [1, 3] } },
    );
    assert.deepEqual([run.value(), run.elapsedMs], [[1, 3], 2 * DAY]);
  });

  it("does not submit its winner again in a later all", async () => {
    const run = await execute(
      async (attempt) => {
        const quick = attempt.subtask("quick");
        await attempt.first("race", [quick, attempt.sleep("late", DAY)]);
        const [value] = await attempt.all([quick, attempt.sleep("rest", DAY)]);
        return value;
      },
      { subtasks: { quick: 7 } },
    );
    assert.deepEqual([run.value(), run.subtasks.length], [7, 1]);
  });
});

it("a restart does not erase the failure of a step that still ran", async () => {
  for (const error of [new Permanent("declined"), new Error("reset")]) {
    const run = await execute((attempt) => {
      void attempt.step("card", () => delay(1).then(() => Promise.reject(error)));
      return attempt.restart();
    });
    assert.deepEqual([run.restarts, run.message.endsWith(error.message)], [[], true]);
  }
});

describe("the fencing token", () => {
  it("rises with each attempt", async () => {
    const tokens: bigint[] = [];
    await runTask((_: unknown, attempt: Attempt) => {
      tokens.push(attempt.fencingToken);
      throw new Error("down");
    }, undefined);
    assert.deepEqual(tokens, [1n, 2n, 3n]);
  });
});

/** Under Jest, the errors of Node's own modules are of another realm. */
it("fails a step that is scripted with an error of another realm", async () => {
  const steps = { read: runInNewContext('new Error("no such file")') as unknown };
  const handler = (_: unknown, attempt: Attempt) => attempt.step("read", () => 1);
  assert.equal((await runTask(handler, undefined, { steps })).status, "dead_lettered");
  assert.equal((await runHandler(handler, undefined, { steps })).failure, "no such file");
});

/** A server computes the deadline when it admits the task. */
it("gives an attempt the deadline of its definition, unless the script has one", async () => {
  const task = defineTask("due", { deadlineInMs: DAY });
  const daysLeft = (_: unknown, { deadline }: Attempt) =>
    deadline && Math.round((deadline.getTime() - Date.now()) / DAY);
  assert.equal((await runTask(task, daysLeft, undefined)).value(), 1);
  const deadline = new Date(Date.now() + 2 * DAY);
  assert.equal((await runTask(task, daysLeft, undefined, { deadline })).value(), 2);
});

/** A replay in between would leave it waiting forever. */
it("lets a running step wait for a later step of another branch", async () => {
  let runs = 0;
  const run = await execute((attempt) => {
    runs += 1;
    let open: (value: number) => void;
    const gate = new Promise<number>((resolve) => (open = resolve));
    const opening = async () => {
      await attempt.step("first", () => 1);
      attempt.log("between");
      await attempt.step("opens", () => {
        open(1);
      });
    };
    return Promise.all([attempt.step("waits", () => gate), opening()]);
  });
  assert.deepEqual([run.status, runs, run.logs.length], ["succeeded", 2, 1]);
});

/** A test runner's setup file fakes them that early. */
it("limits the wait for a replay if timers were faked before the import", () => {
  const module = new URL("../src/steps/delivery.js", import.meta.url).href;
  const program = `
    (await import("node:test")).mock.timers.enable();
    const { Delivery } = await import(${JSON.stringify(module)});
    await new Delivery({}).awaitReplay();`;
  execFileSync(process.execPath, ["--no-warnings", "--input-type=module", "--eval", program]);
});

/** Otherwise a step could rely on a variable that an earlier step has set. */
it("replays a branch between its steps while another runs", async () => {
  const run = await execute((attempt) => {
    let hasRun = false;
    let open: (value: number) => void;
    const gate = new Promise<number>((resolve) => (open = resolve));
    const branch = async () => {
      await attempt.step("write", () => (hasRun = true));
      open(1);
      return attempt.step("read", () => hasRun);
    };
    return Promise.all([attempt.step("slow", () => gate), branch()]);
  });
  assert.deepEqual(run.value(), [1, false]);
});

it("gives a handler a signal that is aborted already", async () => {
  let isAborted = false;
  const handler = (_: unknown, attempt: Attempt): void => {
    isAborted = attempt.signal.aborted;
  };
  await runHandler(handler, null, { signal: AbortSignal.abort() });
  assert.ok(isAborted);
});
