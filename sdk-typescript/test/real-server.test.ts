/** Runs the README, examples and calls against a real server. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { after, before, describe, it } from "node:test";

import { build } from "esbuild";

import {
  Cancel,
  Client,
  DependencyUnknownError,
  type StatusEvent,
  TaskFailedError,
  TaskHandle,
  Worker,
} from "../src/index.js";
import { CONSOLE } from "../src/logger.js";
import { startTestServer, type TestServer } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";
import { ROOT, runProgram } from "./real-server.js";
import { Deferred, soon } from "./scripted-server.js";

/** Repeats a step until the returned function is called. */
function repeat(step: () => Promise<void>): () => Promise<void> {
  const stop = new AbortController();
  const moving = (async () => {
    while (!stop.signal.aborted) {
      await step();
    }
  })();
  return async () => {
    stop.abort();
    await moving;
  };
}

describe("a real server", () => {
  let server: TestServer;
  let client: Client;
  before(async () => {
    server = await soon(startTestServer());
    client = new Client({ endpoint: server.endpoint });
  });
  after(async () => {
    client.close();
    await server.stop();
  });

  /** Lets backoffs pass, but not while a task runs: a slow worker would lose its lease. */
  async function advanceIfIdle(): Promise<void> {
    const running = client.list({ statuses: ["running"] })[Symbol.asyncIterator]();
    if ((await running.next()).done === true) {
      await server.advance(100);
    }
    await server.settle();
  }

  async function withWorker(worker: Worker, scenario: () => Promise<void>): Promise<void> {
    worker.start();
    await soon(worker.waitReady());
    try {
      await scenario();
    } finally {
      await worker.stop();
    }
  }

  it("accepts the waits of a client whose maxWaitMs exceeds a year", async () => {
    const maxWaitMs = Number.MAX_SAFE_INTEGER;
    await using caller = new Client({ endpoint: server.endpoint, maxWaitMs });
    const { id } = await caller.submit({ kind: "unhandled" });
    await caller.cancel(id);
    assert.equal((await soon(caller.wait(id))).status, "cancelled");
  });

  it("fails a wait that a handler's bug and the still clock would hold for ever", async () => {
    await using own = await soon(startTestServer({ stallMs: 50 }));
    await using caller = new Client({ endpoint: own.endpoint });
    const worker = new Worker({ endpoint: own.endpoint });
    worker.handler("bug", () => Promise.reject(new TypeError("a typo")));
    await withWorker(worker, async () => {
      const task = await caller.submit("bug", 1, { retry: { maxAttempts: 2, jitter: false } });
      await soon(assert.rejects(task.result(), /a typo; its retry waits .* advance/));
    });
  });

  it("keeps the journal, chunks and log of a handler in a thread", async () => {
    const worker = new Worker({ endpoint: server.endpoint });
    worker.handler("threaded", threadHandler(new URL("./thread-handler.js", import.meta.url)));
    await withWorker(worker, async () => {
      // Too large a journal to come with the lease.
      const task = await client.submit("threaded", { act: "steps", n: 300_000 });
      assert.equal(await client.signal(task, "go", "it", { id: "once" }), true);
      const chunks = [];
      for await (const { first, position, value } of client.follow(task)) {
        chunks.push([position, first, value]);
      }
      assert.deepEqual(chunks, [["1-1", true, 1]]); // The replay does not emit it again.
      const lines = [];
      for await (const { level, text } of client.logs(task, { attempt: 2 })) {
        lines.push(`${level} ${text}`);
      }
      assert.match(lines.join("|"), /^info got it\|error .*enough\n.*thread-handler[^|]*$/);
      const { entries } = await client.detail(task);
      assert.deepEqual(entries.map(({ kind, name, state }) => `${kind} ${name} ${state}`).sort(), [
        "receive go done",
        "signal go done",
        "step count done",
        "step large done",
      ]);
    });
  });

  it("settles handlers on request, and says if some go on running", async () => {
    const [entered, gate] = [new Deferred(), new Deferred()];
    const worker = new Worker({ endpoint: server.endpoint });
    worker.handler("gated", () => {
      entered.resolve(undefined);
      return gate.promise;
    });
    await withWorker(worker, async () => {
      const task = await client.submit("gated");
      await entered.wait();
      await server.settle();
      await assert.rejects(server.settle({ handlers: true, timeoutMs: 1 }), /still running/);
      gate.resolve(undefined);
      await server.settle({ handlers: true, timeoutMs: 60_000 });
      assert.equal((await client.get(task)).status, "succeeded");
    });
  });

  it("keeps the reason for which a handler cancels its task", async () => {
    const worker = new Worker({ endpoint: server.endpoint });
    worker.handler("unwanted", () => Promise.reject(new Cancel("sold out")));
    await withWorker(worker, async () => {
      const { message, status } = await soon((await client.submit("unwanted")).wait());
      assert.deepEqual([status, message], ["cancelled", "sold out"]);
    });
  });

  it("takes a batch in columns, and finds and deletes tasks by text", async () => {
    const specs = Array.from({ length: 12 }, (_, n) => ({
      kind: "unhandled",
      key: `column-${n}`,
      payload: n,
      tags: { third: String(n >> 2) },
      retry: { maxAttempts: n < 6 ? 2 : 3 },
      deps: n > 9 ? [`column-${n - 1}`] : [],
    }));
    const handles = await client.submitBatch(specs);
    for (const [n, handle] of handles.entries()) {
      const { parents, spec } = await client.detail(handle);
      assert.deepEqual(
        [String(spec.payload), spec.tags, spec.retry?.maxAttempts, parents.length],
        [String(n), specs[n]?.tags, specs[n]?.retry.maxAttempts, specs[n]?.deps.length],
      );
    }
    assert.ok((await client.submitBatch(specs)).every(({ duplicate }) => duplicate));
    await client.bulk("cancel", { text: "COLUMN-" });
    assert.equal((await client.bulk("delete", { text: "column-3" })).changed, 1);
  });

  it("runs the program that the README shows", async () => {
    const [, program = ""] =
      /```ts\n([\s\S]*?)```/.exec(readFileSync(`${ROOT}README.md`, "utf8")) ?? [];
    const folder = mkdtempSync(`${ROOT}build/readme-`);
    try {
      writeFileSync(`${folder}/quickstart.mjs`, program);
      const ended = await runProgram(process.execPath, [
        `${folder}/quickstart.mjs`,
        server.endpoint,
      ]);
      assert.deepEqual([ended.stderr, ended.stdout, ended.code], ["", "hello world\n", 0]);
    } finally {
      rmSync(folder, { recursive: true });
    }
  });

  it("runs a bundle that is made as the README says", async () => {
    const [, js = ""] = /--banner:js='(.*)'/.exec(readFileSync(`${ROOT}README.md`, "utf8")) ?? [];
    const outfile = `${ROOT}build/bundle.mjs`;
    const entryPoints = [`${ROOT}build/examples/steps.js`];
    await build({
      entryPoints,
      outfile,
      bundle: true,
      platform: "node",
      format: "esm",
      banner: { js },
    });
    const ended = await runProgram(process.execPath, [outfile, server.endpoint]);
    assert.deepEqual([ended.stderr, ended.code], ["", 0]);
  });

  it("runs what README and documentation show", async () => {
    const prints = async (name: string, said: string): Promise<void> => {
      const args = [`build/examples/${name}.js`, server.endpoint];
      const ended = await runProgram(process.execPath, args);
      assert.deepEqual([ended.stdout, ended.code], [said, 0], ended.stderr);
    };
    await prints("threads", "499500\n");
    await prints("steps", "charging 1000\npayment-1, approved by sales: A B\n");
    await prints(
      "trip",
      "booked 12A\nreleased 12A\ncard declined\n[ 'book' ] [ 'confirmed' ]\nbooked 12A\n12A for sales\n",
    );
    await prints("live", "warning the cache is cold\nforty-two\n");
    await prints("sequences", "hello\nbye\ntrue\n");
    await prints("traces", "false\n");
    await prints("testing", "tested\n");
    const stopMoving = repeat(advanceIfIdle);
    try {
      await prints("first-steps", "Ada owes 12.50\nsucceeded in attempt 3\ntrue true\n30\n");
    } finally {
      await stopMoving();
    }
  });

  it("brings each task's own tags and trace context to a handler in a thread", async () => {
    const maps = Array.from({ length: 20 }, (_, n) => [{ n: `${n}` }, { traceparent: `t${n}` }]);
    const tasks = await client.submitBatch(
      maps.map(([tags, traceContext]) => ({
        kind: "maps",
        payload: { act: "maps" },
        tags,
        traceContext,
      })),
    );
    const inThread = threadHandler(new URL("./thread-handler.js", import.meta.url), { threads: 1 });
    const worker = new Worker({ endpoint: server.endpoint, slots: 20 }).handler("maps", inThread);
    await withWorker(worker, async () => {
      assert.deepEqual(await Promise.all(tasks.map((task) => task.result())), maps);
    });
  });

  it("selects the tasks without a tenant", async () => {
    await client.submitBatch([{ kind: "whose" }, { kind: "whose", tenant: "acme" }]);
    const wanted = { kinds: ["whose"], withoutTenant: true };
    await assert.rejects(client.bulk("cancel", { ...wanted, excludedShards: ["a"] }), /no shards/);
    assert.equal((await client.bulk("cancel", wanted)).changed, 1);
    assert.equal((await client.bulk("cancel", { kinds: ["whose"] })).changed, 1);
  });

  it("takes null for an absent signal or timeout", async () => {
    const none = null as never;
    const task = await client.submit("unserved", 1, { signal: none });
    const ended = client.wait(task.id, { signal: none, timeoutMs: none });
    await client.pools({ signal: none });
    assert.equal(await client.cancel(task.id, { signal: none }), true);
    assert.equal((await ended).status, "cancelled");
  });

  it("keeps a worker running whose log pipe is closed", async () => {
    const program = `
      import { Worker } from "cronoq";
      const worker = new Worker({ endpoint: "${server.endpoint}" });
      worker.handler("chatty", async () => {
        await new Promise((written) => process.stderr.write("line", written));
        void worker.stop();
      });
      await worker.runForever();`;
    const worker = spawn(process.execPath, ["--input-type=module", "--eval", program], {
      cwd: ROOT,
    });
    const ended = once(worker, "exit");
    worker.stderr.destroy();
    await client.submit("chatty");
    assert.deepEqual(await ended, [0, null]);
  });

  it("runs the examples", async () => {
    const worker = spawn(process.execPath, ["build/examples/hello-worker.js", server.endpoint], {
      cwd: ROOT,
      stdio: ["ignore", "inherit", "ignore"],
    });
    const ended = once(worker, "exit");
    const stopMoving = repeat(advanceIfIdle);
    try {
      const submitted = await runProgram(process.execPath, [
        "build/examples/submit-and-wait.js",
        server.endpoint,
      ]);
      assert.deepEqual(submitted.stdout.split("\n").slice(0, 3), [
        "hello world",
        "the same task: true, known before: true",
        "{ customer: 'Ada', cents: 1250, attempt: 2 }",
      ]);
      assert.match(
        submitted.stdout,
        /328350\nas expected: Bob cannot owe -1 cents\ncancelled while/,
      );
      assert.equal(submitted.code, 0, submitted.stderr);
      const piped = await runProgram(process.execPath, [
        "build/examples/pipeline.js",
        server.endpoint,
      ]);
      assert.deepEqual([piped.stdout, piped.code], ["the sum of ten squares is 285\n", 0]);
    } finally {
      await stopMoving();
      worker.kill("SIGTERM");
      assert.deepEqual(await ended, [0, null]);
    }
  });

  it("admits thousands, and gives every output back", async () => {
    const worker = new Worker({ endpoint: server.endpoint, slots: 64 });
    worker.handler("double", (n) => 2 * (n as number));
    await withWorker(worker, async () => {
      const specs = Array.from({ length: 3_000 }, (_, n) => ({ kind: "double", payload: n }));
      const handles = await client.submitMany(specs);
      assert.ok(handles.every((handle) => handle instanceof TaskHandle));
      const results = await soon(client.waitMany(handles));
      results.forEach((result, n) => {
        assert.equal(client.decode(result), 2 * n);
      });
    });
  });

  it("tells ends as they are, and cancels what runs", async () => {
    const started = new Deferred();
    const stopped = new Deferred();
    const worker = new Worker({ endpoint: server.endpoint, slots: 4 });
    worker.handler("linger", async (_, attempt) => {
      started.resolve(undefined);
      await new Promise((resolve) => {
        attempt.signal.addEventListener("abort", resolve);
      });
      stopped.resolve(undefined);
    });
    await withWorker(worker, async () => {
      const task = await client.submit("linger", 1, { key: "lingers", tags: { a: "b" } });
      await started.wait();
      assert.equal(await task.cancel(), true);
      await stopped.wait();
      await assert.rejects(task.result(), TaskFailedError);
      assert.equal((await client.get("lingers")).status, "cancelled");
      const found: bigint[] = [];
      for await (const { id } of client.list({ tags: { a: "b" } }, { newestFirst: true })) {
        found.push(id);
      }
      assert.deepEqual(found, [task.id]);
      assert.equal(await client.delete(task.id), true);
    });
    await assert.rejects(client.submit("linger", 1, { deps: ["nobody"] }), DependencyUnknownError);
  });

  it("moves its clock only when a test does", async () => {
    const task = await client.submit("later", 1, { delayMs: 3_600_000, expiresInMs: 7_200_000 });
    assert.equal((await client.get(task.id)).status, "scheduled");
    await server.advance({ hours: 1 });
    await server.settle();
    assert.equal((await client.get(task.id)).status, "ready");
    await server.advance(3_600_000);
    await server.settle();
    assert.equal((await task.wait()).status, "missed");
  });

  it("fires schedules, and is seen by those who run it", async () => {
    const name = "hourly";
    await client.putSchedule({ name, cron: "0 * * * *", template: { kind: "tick", payload: 1 } });
    assert.equal((await client.previewSchedule(name, { count: 3 })).length, 3);
    const seen = new Deferred<StatusEvent>();
    const ending = new AbortController();
    const watching = (async () => {
      for await (const event of client.watch({ allTransitions: true, signal: ending.signal })) {
        seen.resolve(event);
      }
    })();
    const rejected = assert.rejects(watching);
    const stopMoving = repeat(async () => {
      // A task from before the watch began would make the schedule skip all later ones.
      await client.bulk("cancel", { kinds: ["tick"] });
      await server.advance({ minutes: 20 });
      await server.settle();
    });
    const event = await seen.wait();
    await stopMoving();
    ending.abort(new Error("seen"));
    await rejected;
    assert.equal((await client.get(event.id)).schedule, name);
    await client.pauseSchedule(name);
    const { schedule, spec } = await client.schedule(name);
    assert.deepEqual(
      [schedule.paused, schedule.overlap, spec.template.kind],
      [true, "skip", "tick"],
    );
    assert.equal(Buffer.from(spec.template.payload as Uint8Array).toString(), "1");
    assert.equal((await client.schedules()).length, 1);
    assert.equal(await client.removeSchedule(name), true);
    const { pools, totals } = await client.snapshot();
    assert.equal(pools[0]?.name, "default");
    assert.ok(totals.submitted > 3_000);
    await client.pausePool("default");
    assert.equal((await client.pools())[0]?.paused, true);
    await client.resumePool("default");
    assert.deepEqual([...(await client.workers())], []);
    assert.deepEqual((await client.workers()).unavailableShards, []);
  });

  it("keeps intervals through a round trip, and searches schedules in pages", async () => {
    const startAt = new Date(Date.UTC(2200, 0));
    const timing = { everyMs: 5_400_000, startAt, endAt: new Date(Date.UTC(2200, 0, 1, 2)) };
    const spec = { ...timing, name: "other", template: { kind: "tick", payload: 1 } };
    assert.deepEqual(await client.previewSchedule(spec), [
      new Date(Date.UTC(2200, 0)),
      new Date(Date.UTC(2200, 0, 1, 1, 30)),
    ]);
    await client.putSchedule({ ...spec, jitterMs: 1001 });
    const stored = (await client.schedule("other")).spec;
    for (const name of ["poll-c", "poll-a", "poll-b"]) {
      await client.putSchedule({ ...stored, name });
    }
    const copy = (await client.schedule("poll-a")).spec;
    assert.deepEqual(copy, { ...stored, ...timing, jitterMs: 1001, name: "poll-a" });
    const listed = [];
    for await (const { everyMs, name } of client.listSchedules({ text: "POLL", pageSize: 2 })) {
      listed.push(`${name} ${everyMs ?? 0}`);
    }
    assert.deepEqual(listed, ["poll-a 5400000", "poll-b 5400000", "poll-c 5400000"]);
  });

  it("moves no occurrence in a round trip of bounds that are finer than a Date", async () => {
    const startAt = BigInt(Date.UTC(2200, 0)) * 1_000_000n + 456_000n;
    const bounds = { startAt, endAt: startAt + 86_400_000_000_000n };
    for (const timing of [{ everyMs: 43_200_000 }, { everyMs: 86_400_000 }, { cron: "@daily" }]) {
      await client.putSchedule({ ...bounds, ...timing, name: "fine", template: { kind: "tick" } });
      const before = await client.previewSchedule("fine");
      await client.putSchedule((await client.schedule("fine")).spec);
      assert.deepEqual(await client.previewSchedule("fine"), before);
    }
    await client.removeSchedule("fine");
  });

  it("warns of a doubtful cron expression", async () => {
    const logged: string[] = [];
    const logger = { ...CONSOLE, warn: (line: string) => logged.push(line) };
    await using own = new Client({ endpoint: server.endpoint, logger });
    for (const bothDays of [true, false]) {
      await own.putSchedule({ name: "sunday", cron: "1 1 1-7 * */7", template: {}, bothDays });
      const { schedule, spec } = await own.schedule("sunday");
      const count = bothDays ? 0 : 1;
      assert.deepEqual([spec.bothDays, schedule.warnings?.length], [bothDays, count]);
      assert.equal(logged.length, count);
    }
  });
});
