/** A caller's or handler's mistake is refused by name, or works; it harms nobody else. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { afterEach, beforeEach, describe, it } from "node:test";
import { inspect } from "node:util";

import { status as Code } from "@grpc/grpc-js";
import { z } from "zod";

import { StatusEvent, TaskInfo } from "../src/gen/cronoq/v1/task.js";
import {
  BulkResponse,
  type GetRequest,
  type SubmitManyRequest,
} from "../src/gen/cronoq/v1/tasks.js";
import {
  Client,
  defineTask,
  InvalidFieldError,
  Permanent,
  type Progress,
  Worker,
} from "../src/index.js";
import { runHandler } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";
import { admitAll, makeLease, Queue, Refusal, ScriptedServer, soon } from "./scripted-server.js";

/** As plain JavaScript would pass it. */
const untyped = (value: unknown): never => value as never;

let server: ScriptedServer;
let client: Client;

beforeEach(async () => {
  server = await new ScriptedServer().start();
  server.on<SubmitManyRequest>("submitMany", (request) => admitAll(request));
  server.on("get", () => ({ ...TaskInfo.create(), id: 1n, status: 3 }));
  client = new Client({ endpoint: server.endpoint, token: "s3cret" });
});

afterEach(() => {
  client.close();
  server.stop();
});

describe("a definition", () => {
  it("merges the entries of a Map with its defaults", () => {
    const ship = defineTask("ship", { resources: { van: 1 } });
    const spec = ship.spec(1, { resources: untyped(new Map([["dock", 2]])) });
    assert.deepEqual(spec.resources, { van: 1, dock: 2 });
  });
});

describe("a client", () => {
  it("warns of options whose contents it cannot read", async (context) => {
    const warn = context.mock.method(process, "emitWarning", () => undefined);
    const promise = untyped(Promise.resolve({}));
    await client.submit("k", 1, { resources: promise });
    await client.submit(defineTask("k", { labels: { a: "b" } }), 1, { labels: promise });
    await client.submit("k", 1, untyped(new Map([["key", "a"]])));
    client.watch(promise);
    const names = warn.mock.calls.map((call) => String(call.arguments[0]).split(": ")[1]);
    assert.deepEqual(names, ["resources", "labels", "options", "argument"]);
  });

  it("warns of an empty list in the filter of a bulk change", async (context) => {
    const warn = context.mock.method(console, "warn", () => undefined);
    for (const method of ["bulk", "redriveMany", "rescheduleMany"] as const) {
      server.on(method, () => BulkResponse.create());
    }
    await client.bulk("delete", { pools: ["mail"], keys: [] });
    await client.redriveMany({ tenants: [] });
    await client.rescheduleMany({ kinds: [] });
    await client.bulk(
      "cancel",
      untyped({ tags: null, schedule: "", text: null, endedBefore: null }),
    );
    await client.bulk("cancel", { tags: { a: "b" }, text: undefined, endedSince: new Date(0) });
    const log = warn.mock.calls.map((call) => String(call.arguments[0])).join();
    const fields = log.match(/\w+(?= is empty)/g)?.join(" ");
    assert.equal(fields, "keys tenants kinds schedule text tags endedBefore");
  });

  it("refuses wrong options by name, and sends nothing", async () => {
    const submit = (options: object): Promise<unknown> => client.submit("k", 1, options);
    const calls: [RegExp, () => Promise<unknown>][] = [
      [/^timeout: unknown option; did you mean timeoutMs/, () => submit({ timeout: 5 })],
      [/^retry: /, () => submit({ retry: 3 })],
      [/^filter\.keys: is empty/, () => client.rescheduleMany({ keys: [] })],
      [/^filter\.sequence: is empty/, () => client.redriveMany({ sequence: "" })],
      [/^filter\.tenants: is empty/, () => client.rescheduleMany({ tenants: [] })],
      [/^retry\.attempts: unknown/, () => submit({ retry: { attempts: 3 } })],
      [/^deps: /, () => submit({ deps: "build" })],
      [/^deps: /, () => submit({ deps: [null] })],
      [/^tags: /, () => submit({ tags: new Map([["a", "b"]]) })],
      [/^key: /, () => submit({ key: {} })],
      [/^notBefore: /, () => submit({ notBefore: Date.now() })],
      [/^callDeadlineMs: /, () => submit({ callDeadlineMs: NaN })],
      [/^key: unknown/, () => client.submit({ kind: "k" }, untyped({ key: "a" }))],
      [/^callDeadlineMs: /, () => client.get(1n, { callDeadlineMs: NaN })],
      [/^timeoutMs: /, () => client.wait(1n, { timeoutMs: NaN })],
      [/^kind: unknown/, () => client.bulk("cancel", untyped({ kind: "a" }))],
      [/^kinds: /, () => client.bulk("cancel", untyped({ kinds: "a" }))],
      [/^dry_run: .* dryRun/, () => client.bulk("cancel", {}, untyped({ dry_run: true }))],
      [/^filter: .* await/, () => client.bulk("delete", untyped(Promise.resolve({})))],
      [/^tags: .* await/, () => client.redriveMany({ tags: untyped(Promise.resolve({})) })],
      [/^options: .* await/, () => client.bulk("delete", {}, untyped(Promise.resolve({})))],
      [/^options: .* await/, () => client.redrive(1n, untyped(Promise.resolve({})))],
      [/^options: .* await/, () => client.reschedule(1n, untyped(Promise.resolve({})))],
      [
        /^options: .* await/,
        () => client.backfillSchedule("a", new Date(0), new Date(1), untyped(Promise.resolve({}))),
      ],
      [/^timezone: unknown/, () => client.putSchedule(untyped({ timezone: "UTC" }))],
    ];
    for (const [message, call] of calls) {
      await soon(assert.rejects(call, { name: "InvalidFieldError", message }));
    }
    assert.deepEqual(server.calls, []);
    assert.throws(() => client.list(untyped(Promise.resolve({}))), /filter: .* await/);
    assert.throws(() => new Client(untyped({ url: "a:1" })), /url: unknown/);
    assert.throws(() => new Client(untyped("a:1")), /expected an object/);
    assert.throws(() => new Worker({ slots: 2 ** 32 }), /slots: /);
    assert.throws(() => new Worker({ labels: untyped({ n: 5 }) }), /labels: /);
  });

  it("refuses a wrong task of many alone", async () => {
    const ends = await soon(client.submitMany([{}, untyped(null), untyped({ deps: "a" }), {}]));
    assert.deepEqual(
      ends.map((end) => end instanceof InvalidFieldError),
      [false, true, true, false],
    );
  });

  it("sends tasks singly when their shared request is too large for the server", async () => {
    server.on("submitMany", () => {
      throw new Refusal(Code.RESOURCE_EXHAUSTED, "Received message larger than max (9 vs. 5)");
    });
    server.on("submit", () => ({ id: 1n, duplicate: false }));
    await soon(Promise.all([client.submit("a"), client.submit("b")]));
    assert.equal(server.requests("submit").length, 2);
  });

  it("takes a handle for a task, also after JSON", async () => {
    const handle = await soon(client.submit("k"));
    await soon(client.get(handle));
    await soon(client.get(JSON.parse(JSON.stringify(handle)) as { id: string }));
    assert.deepEqual(
      server.requests<GetRequest>("get").map(({ task }) => task?.ref?.value),
      [1n, 1n],
    );
  });

  it("does not show its token", () => {
    assert.doesNotMatch(inspect(client, { depth: null }), /s3cret/);
  });

  it("puts one listener on a shared signal", async () => {
    const stop = new AbortController();
    const { signal } = stop;
    const calls = Array.from({ length: 20 }, () => client.submit("k", 1, { signal }));
    assert.equal(getEventListeners(signal, "abort").length, 1);
    stop.abort(new Error("enough"));
    await Promise.all(calls.map((call) => assert.rejects(call, /enough/)));
  });

  it("gives events a cursor where the server has one per message", async () => {
    const event = { ...StatusEvent.create(), id: 1n, status: 6 };
    server.on("watchBatches", () => [
      { events: [], cursor: Buffer.from("before") },
      { events: [event, event], cursor: Buffer.from("after") },
    ]);
    const watch = client.watch();
    for (const cursor of ["before", "after"]) {
      const { value } = await soon(watch.next());
      assert.equal(Buffer.from(value?.cursor ?? []).toString(), cursor);
    }
    await watch.return();
  });
});

describe("a handler", () => {
  const failureOf = async (error: Error): Promise<string | undefined> =>
    (await runHandler(() => Promise.reject(error))).failure;

  it("may fail with an object as message", async () => {
    const message = { code: 7 };
    assert.equal(await failureOf(new Permanent(untyped(message))), "{ code: 7 }");
    assert.equal(await failureOf(Object.assign(new Permanent(), { message })), "{ code: 7 }");
  });

  it("fails with the causes of its error, circular or not", async () => {
    const refused = new Error("refused");
    const error = new TypeError("fetch failed", { cause: new AggregateError([refused]) });
    refused.cause = error;
    assert.equal(
      await failureOf(error),
      "TypeError: fetch failed; caused by AggregateError; caused by Error: refused",
    );
  });

  it("may give a fraction alone as progress, and reuse its buffers", async () => {
    const told: Progress[] = [];
    const buffer = Buffer.from("a");
    const outcome = await runHandler(
      (_, attempt) => {
        attempt.progress(0.5);
        attempt.progress(buffer);
        assert.throws(() => {
          attempt.progress(untyped({ step: 1 }));
        }, /progress: data/);
        return buffer;
      },
      null,
      { onProgress: (progress) => told.push(progress) },
    );
    buffer.fill(0);
    assert.deepEqual([told[0]?.fraction, told[1]?.data[0], outcome.output?.[0]], [0.5, 97, 97]);
  });

  it("learns the status of a parent whose output is missing", async () => {
    const outcome = await runHandler(
      async (_, attempt) => {
        await attempt.output(2n, { as: z.number().nullish() });
        return attempt.output(2n, { as: z.number() }).catch(String);
      },
      null,
      { parentStatuses: new Map([[2n, "failed"]]) },
    );
    assert.match(String(outcome.value()), /^PayloadError: parent 2 ended as failed/);
  });

  it("does not take an output that is gone for none", async (test) => {
    server.on("getOutput", () => ({ contentType: "", status: 6 })); // Succeeded.
    const worker = new Worker({ endpoint: server.endpoint });
    test.after(() => worker.stop({ drainTimeoutMs: 0 }));
    const seen = new Queue<unknown>();
    worker.handler("echo", async (_, attempt) => {
      seen.put(await attempt.output(2n).catch(String));
      seen.put(await attempt.parentResult(2n));
    });
    worker.start();
    const stream = await server.stream();
    stream.accept();
    stream.lease(makeLease(1));
    await stream.reports(1);
    assert.match(String(await seen.take()), /^OutputUnavailableError/);
    const gone = { id: 2n, status: "succeeded", output: undefined, outputUnavailable: true };
    assert.deepEqual(await seen.take(), gone);
  });

  it("reads a parent that returned nothing with an optional schema", async () => {
    const as = z.string().optional();
    const outcome = await runHandler(
      async (_, attempt) => [
        typeof (await attempt.output(1n, { as })),
        typeof (await attempt.parentResult(1n, { as })).output,
      ],
      null,
      { outputs: new Map([[1n, null]]) },
    );
    assert.deepEqual(outcome.value(), ["undefined", "undefined"]);
    assert.equal((await runHandler(() => undefined, null)).value(as), undefined);
  });

  it("is tested with a parent that failed", async () => {
    const outcome = await runHandler(
      (_, attempt) => Promise.all(attempt.parents.map((id) => attempt.parentResult(id))),
      null,
      { outputs: new Map([[1n, "a"]]), parentStatuses: new Map([[2n, "failed"]]) },
    );
    assert.deepEqual(outcome.value(), [
      { id: 1, status: "succeeded", output: "a" },
      { id: 2, status: "failed" },
    ]);
  });
});

it("a worker logs a late handler, an async hook's failure and an idle thread's", async (test) => {
  const logged = new Queue<string>();
  const put = logged.put.bind(logged);
  const worker = new Worker({
    endpoint: server.endpoint,
    logger: { debug: () => undefined, info: () => undefined, warn: put, error: put },
    onConnect: untyped(() => Promise.reject(new Error("hook"))),
  });
  test.after(() => worker.stop({ drainTimeoutMs: 0 })); // The server is gone by then.
  worker.handler("echo", threadHandler(new URL("./thread-handler.js", import.meta.url))).start();
  worker.handler("late", () => null);
  assert.match(await logged.take(), /'late' was added after start/);
  const stream = await server.stream();
  stream.accept();
  assert.equal(await logged.take(), "hook onConnect failed: hook");
  stream.lease(makeLease(1, { payload: Buffer.from('{"act":"throw-later"}') }));
  await stream.reports(1);
  assert.match(await logged.take(), /a thread of .* failed: Error: left behind/);
});

/** A default handler lets a late handler get tasks, but schedules are put only at the start. */
it("a worker with a default handler logs a late schedule", async (test) => {
  const logged: string[] = [];
  const put = (text: string): void => void logged.push(text);
  const worker = new Worker({
    endpoint: server.endpoint,
    logger: { debug: () => undefined, info: () => undefined, warn: put, error: put },
  });
  test.after(() => worker.stop({ drainTimeoutMs: 0 }));
  worker.defaultHandler(() => null).start();
  (await server.stream()).accept();
  await worker.waitReady();
  worker.handler("late", () => null, { schedule: "@daily" });
  assert.match(logged.join(), /schedule 'late' was added after start/);
});
