/** What is particular to TypeScript in steps and feeds; the conformance suite covers the rest. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import type { Span, SpanOptions, Tracer } from "@opentelemetry/api";
import { z } from "zod";

import { FeedWriter } from "../src/feeds/writer.js";
import {
  type Attempt,
  captureConsole,
  logStream,
  MsgpackCodec,
  Permanent,
  ReceiveTimeoutError,
  SubtaskFailedError,
} from "../src/index.js";
import { tracing } from "../src/opentelemetry.js";
import { type FakeAttempt, type HandlerOutcome, runHandler } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";
import { RunningAttempt } from "../src/worker/running-attempt.js";
import { makeLease } from "./scripted-server.js";

const inThread = threadHandler(new URL("./thread-handler.js", import.meta.url), { threads: 1 });

function execute(
  handler: (attempt: Attempt) => unknown,
  fake?: FakeAttempt,
): Promise<HandlerOutcome> {
  return runHandler((_, attempt) => handler(attempt), undefined, fake);
}

describe("steps", () => {
  it("return the decoded record, and replay from an outcome's steps", async () => {
    let calls = 0;
    const handler = async (attempt: Attempt): Promise<unknown> => [
      typeof (await attempt.step("plain", () => new Date(++calls))),
      (await attempt.step("parsed", () => new Date(++calls), { as: z.coerce.date() })).getTime(),
      await attempt.step("bad", () => Promise.reject(new Permanent(`${++calls}`))).catch(String),
    ];
    const first = await execute(handler);
    assert.deepEqual(first.value(), ["string", 2, "StepFailedError: 3"]);
    assert.deepEqual((await execute(handler, { steps: first.steps })).value(), first.value());
  });

  /** The `toString` of a plain `Uint8Array` would give "99,118". */
  it("return MessagePack's bytes as a Buffer in every attempt", async () => {
    const codec = new MsgpackCodec();
    const handler = async (attempt: Attempt): Promise<string> => {
      const read = (): { file: Buffer } => ({ file: Buffer.from("cv") });
      return (await attempt.step<{ file: Buffer }>("read", read)).file.toString();
    };
    const first = await execute(handler, { codec });
    const replay = await execute(handler, { codec, steps: first.steps });
    assert.deepEqual([first.value(), replay.value()], ["cv", "cv"]);
  });

  it("may reject before they are awaited", async () => {
    const outcome = await execute(async (attempt) => {
      const slow = attempt.step("slow", () => nextTurn(1));
      const bad = attempt.step("bad", () => Promise.reject(new Error("early")));
      return [await slow, await bad];
    });
    assert.deepEqual([outcome.failure, outcome.steps], ["Error: early", { slow: 1 }]);
  });

  it("that a stop prevented are not hidden by a catch", async () => {
    const stop = new AbortController();
    const outcome = await execute(
      (attempt) => {
        stop.abort();
        return attempt.step("a", () => 1).catch(() => "fallback");
      },
      { signal: stop.signal },
    );
    assert.deepEqual([outcome.output, outcome.steps], [undefined, {}]);
  });

  it("have spans when they run, also in a thread; a suspension is no error", async () => {
    const heard: string[] = [];
    const tracer = {
      startActiveSpan: (
        name: string,
        options: SpanOptions,
        _: unknown,
        call: (span: Span) => unknown,
      ) => {
        const label = (options.attributes?.["cronoq.step"] ?? name) as string;
        return call(
          new Proxy({} as Span, {
            get: (_span, method) => () => heard.push(`${label} ${String(method)}`),
          }),
        );
      },
    } as unknown as Tracer;
    const interceptors = [tracing({ tracer })];
    await execute((attempt) => attempt.step("a", () => 1), { interceptors });
    const { steps, waitingFor } = await runHandler(inThread, { act: "steps" }, { interceptors });
    assert.deepEqual(waitingFor, ["go"]);
    await runHandler(inThread, { act: "steps" }, { interceptors, steps });
    const end = "cronoq.attempt end";
    assert.deepEqual(heard, ["a end", end, "count end", "large end", end, end]);
  });
});

describe("waits", () => {
  it("may be awaited twice", async () => {
    const outcome = await execute(
      async (attempt) => {
        const wait = attempt.receive("go");
        return [await wait, await wait];
      },
      { waits: { go: 7 } },
    );
    assert.deepEqual(outcome.value(), [7, 7]);
  });

  it("for subtasks may be collected across steps, of which one may fail", async () => {
    const handler = async (attempt: Attempt): Promise<unknown> => {
      const first = attempt.subtask("a");
      const isPacked = await attempt.step("pack", () => true).catch(() => false);
      return isPacked && (await attempt.all([first, attempt.subtask("b")]));
    };
    assert.deepEqual((await execute(handler)).waitingFor, ["a", "b"]);
    assert.equal((await execute(handler, { steps: { pack: new Error() } })).value(), false);
  });

  it("throw the errors that a test gives", async () => {
    const waits = { go: new ReceiveTimeoutError(), ship: new SubtaskFailedError("sunk") };
    const outcome = await execute(
      async (attempt) => [
        await attempt.receive("go").catch(String),
        await attempt.subtask("ship").catch(String),
      ],
      { waits },
    );
    assert.deepEqual(outcome.value(), [
      "ReceiveTimeoutError: no signal 'go' in time",
      "SubtaskFailedError: subtask 'ship' failed: sunk",
    ]);
  });

  it("name an undecodable signal in the wording that the server recognizes (WP-54)", async () => {
    const name = `it's "ok"`;
    const outcome = await execute((attempt) => attempt.receive(name, { as: z.number() }), {
      waits: { [name]: "text" },
    });
    assert.match(outcome.failure ?? "", /^the signal for 'it's "ok"' is not decodable: /);
    assert.ok(outcome.isPermanent);
  });

  const misuses: [RegExp, (attempt: Attempt) => unknown][] = [
    [/one wait at a time/, (a) => Promise.race([a.receive("go"), a.sleep("nap", 1)])],
    [/never awaited before step/, (a) => Promise.all([a.receive("go"), a.step("a", () => 1)])],
    [/takes an array/, (a) => a.all([a.step("a", () => 1) as never])],
    [/'go' was never awaited/, (a) => void a.receive("go")],
    [
      /never awaited before wait/,
      (a) => {
        void a.sleep("nap", 1);
        return a.subtask("ship");
      },
    ],
    [/'ship' was never awaited/, (a) => void a.subtask("ship")],
    [/pass a function/, (a) => a.step("a", Promise.resolve() as never)],
    [/NaN is not a number of milliseconds/, (a) => a.sleep("nap", NaN)],
    [/did you mean timeoutMs/, (a) => a.receive("go", { timeout: 1 } as never)],
  ];
  for (const [says, handler] of misuses) {
    it(`fail the task when misused: ${says.source}`, async () => {
      const outcome = await execute(handler);
      assert.match(outcome.failure ?? "", says);
      assert.ok(outcome.isPermanent);
    });
  }
});

describe("feeds", () => {
  it("capture the lines of concurrent attempts apart, until that is undone", async (t) => {
    const printed = t.mock.method(console, "warn", () => undefined);
    const restore = captureConsole();
    captureConsole();
    const stream = logStream(null);
    const handler = async (n: unknown): Promise<void> => {
      await nextTurn();
      console.warn("n=%d", n);
      stream.write('{"level":50}\n');
    };
    const running = [1, 2].map((n) => runHandler(handler, n));
    console.warn("outside");
    const outcomes = await Promise.all(running);
    restore();
    const json = { level: "error", text: '{"level":50}' };
    assert.deepEqual(
      outcomes.map(({ logs }) => logs),
      [1, 2].map((n) => [{ level: "warning", text: `n=${n}` }, json]),
    );
    assert.deepEqual((await runHandler(handler, 3)).logs, [json]);
    assert.equal(printed.mock.callCount(), 4);
  });

  /** Node calls a listener in the async context of whoever aborts: here, another attempt. */
  it("capture the lines of an abort listener for its own attempt", async () => {
    const stream = logStream(null);
    const ending = new AbortController();
    const { logs } = await runHandler(
      async (_, attempt) => {
        attempt.signal.addEventListener("abort", () => stream.write("cleaning up"));
        await runHandler(() => {
          ending.abort();
        }, null);
      },
      null,
      { signal: ending.signal },
    );
    assert.deepEqual(logs, [{ level: "info", text: "cleaning up" }]);
  });

  it("make emit wait for a silent server once, for 5 s", async (t) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    const writer = new FeedWriter();
    writer.connected(() => undefined, true);
    const run = new RunningAttempt(makeLease(1), 0, Infinity);
    let emitted = 0;
    void (async () => {
      for (; emitted < 50; emitted += 1) {
        await writer.emit(run, { payload: Buffer.alloc(64 * 1024), contentType: "" });
      }
    })();
    await nextTurn();
    assert.equal(emitted, 4);
    t.mock.timers.tick(5000);
    await nextTurn();
    assert.equal(emitted, 50);
  });
});
