/** Tests what a deployed program relies on: its environment, probes, schedules, bundler and compiler. */

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { type AddressInfo, createServer } from "node:net";
import { it } from "node:test";
import { fileURLToPath } from "node:url";

import { buildSync } from "esbuild";

import { ListPoolsResponse, type RecurringRequest } from "../src/gen/cronoq/v1/admin.js";
import * as sdk from "../src/index.js";
import { Client, defineTask, GaveUpError, JsonCodec, jsonReplacer, Worker } from "../src/index.js";
import { clientSettings, workerSettings } from "../src/options.js";
import { startTestServer } from "../src/testing.js";
import { causesOf, typeNameOf } from "../src/util/thrown.js";
import { ScriptedServer, soon } from "./scripted-server.js";

const ROOT = fileURLToPath(new URL("../..", import.meta.url));
const logger = { debug: String, info: String, warn: String, error: String };

it("options win over the environment, and that over the defaults", (test) => {
  const before = process.env;
  test.after(() => (process.env = before));
  for (const settings of [clientSettings, workerSettings]) {
    const resolved = (options = {}): unknown[] => [
      settings(options).endpoint.port,
      settings(options).token,
    ];
    process.env = { CRONOQ_ENDPOINT: "127.0.0.1:1", CRONOQ_TOKEN: "secret\n" };
    assert.deepEqual(resolved(), [1, "secret"]);
    assert.deepEqual(resolved({ endpoint: "127.0.0.1:2", token: "own" }), [2, "own"]);
    process.env = { CRONOQ_ENDPOINT: "", CRONOQ_TOKEN: "" };
    assert.deepEqual(resolved(), [7070, undefined]);
  }
});

const TOKENS = '[{name = "test", token_env = "CRONOQ_TOKEN", role = "admin"}]';

for (const [behaviour, variables] of Object.entries({
  "sends the token": { CRONOQ_TOKEN: "t".repeat(32), CRONOQ_AUTH__TOKENS: TOKENS },
  "omits a malformed token": { CRONOQ_TOKEN: "change me" },
})) {
  it(`a test server ${behaviour} of the environment`, async (test) => {
    const before = process.env;
    test.after(() => (process.env = before));
    process.env = { ...before, ...variables };
    await using server = await soon(startTestServer());
    await server.advance(1);
    await server.settle();
  });
}

it("a worker answers probes and puts its schedules", async () => {
  await using server = await soon(startTestServer());
  const { endpoint } = server;
  await using client = new Client({ endpoint });
  const report = defineTask<{ days: number }>("report", { priority: "high" });
  const taken = createServer().listen(0, "127.0.0.1");
  await once(taken, "listening");
  const healthAddr = `127.0.0.1:${(taken.address() as AddressInfo).port}`;
  const probe = async (path: string): Promise<number> =>
    (await fetch(`http://${healthAddr}${path}`)).status;

  await using worker = new Worker({ endpoint, healthAddr, logger });
  const handler = new EventEmitter();
  const began = once(handler, "began");
  const schedule = { cron: "@daily", tz: "Europe/Berlin", payload: { days: 1 } };
  worker.handler(
    report,
    async () => {
      handler.emit("began");
      await once(handler, "finish");
    },
    { schedule },
  );
  await soon(assert.rejects(worker.run(), /GaveUpError.*EADDRINUSE/));
  await once(taken.close(), "close");
  worker.start();
  await soon(worker.waitReady());
  assert.deepEqual(
    [await probe("/healthz"), await probe("/readyz?a"), await probe("/")],
    [200, 200, 404],
  );
  const id = await client.triggerSchedule("report");
  await soon(began);
  const stopping = worker.stop();
  assert.deepEqual([await probe("/healthz"), await probe("/readyz")], [200, 503]);
  handler.emit("finish");
  await soon(stopping);
  await assert.rejects(probe("/healthz"));

  // What the client returns can be a web service's response, and still a payload.
  const views = [
    await client.get(id),
    await client.detail(id),
    await client.wait(id),
    await client.schedules(),
  ];
  assert.equal(JSON.stringify(views).split(`"${id}"`).length, 5);
  const detail = await client.detail(id);
  assert.equal(JSON.stringify({ ...detail.task }, jsonReplacer), JSON.stringify(detail.task));
  assert.equal(
    JSON.stringify({ details: [2n ** 63n, Buffer.from([255])] }, jsonReplacer),
    '{"details":["9223372036854775808","/w=="]}',
  );
  assert.match(
    Buffer.from(new JsonCodec().encode(views[0]).payload).toString(),
    new RegExp(`"id":${id},`),
  );

  await client.pauseSchedule("report");
  await using next = new Worker({ endpoint });
  next.handler("report", () => 1, { schedule: "@hourly" }).start();
  await soon(next.waitReady());
  const { cron, paused, template, tz } = (await client.schedule("report")).spec;
  assert.deepEqual(
    [cron, tz, template.priority ?? "normal", paused],
    ["@hourly", "UTC", "normal", true],
  );

  // Only an explicit put resumes a schedule that a failure has stopped.
  const chain = { name: "chain", cron: "@yearly", overlap: "queue_on_success" } as const;
  const chained = { ...chain, template: { kind: "chain" } };
  await soon(next.stop());
  await client.putSchedule(chained);
  await client.cancel(await client.triggerSchedule("chain"));
  await using restarted = new Worker({ endpoint, logger });
  restarted.handler("chain", () => 1, { schedule: chain }).start();
  await soon(restarted.waitReady());
  assert.equal((await client.schedule("chain")).chainBroken, true);
  await client.putSchedule(chained);
  assert.equal((await client.schedule("chain")).chainBroken, false);

  // A schedule that has left the code is reported.
  await client.resumeSchedule("report");
  await soon(worker.stop());
  await using renamed = new Worker({ endpoint, logger });
  renamed.handler("report", () => 1, { schedule: { name: "new", cron: "@yearly" } }).start();
  await soon(renamed.waitReady());
  assert.equal((await client.schedule("report")).schedule.warnings?.length, 1);
  assert.equal((await client.schedule("new")).schedule.warnings?.length, 0);

  // The server knows the worker's version, so it reports an edit.
  const declared = (await client.schedule("new")).spec;
  await client.putSchedule({ ...declared, cron: "@monthly" });
  assert.equal((await client.schedule("new")).schedule.warnings?.length, 1);

  // A loop may reuse one payload and one date for all its declarations.
  await using looped = new Worker({ endpoint, logger });
  const reused = { cron: "@yearly", payload: { host: "a" }, startAt: new Date(1000) };
  const checked = defineTask("checked", { payload: { parse: (value: unknown) => value } });
  looped.handler("plain", () => 1, { schedule: reused });
  looped.handler(checked, () => 1, { schedule: reused });
  reused.payload.host = "b";
  reused.startAt.setTime(NaN);
  looped.start();
  await soon(looped.waitReady());
  for (const name of ["plain", "checked"]) {
    assert.equal(String((await client.schedule(name)).spec.template.payload), '{"host":"a"}');
  }

  await using refused = new Worker({ endpoint, logger });
  await soon(
    assert.rejects(refused.handler("a", () => 1, { schedule: "often" }).run(), GaveUpError),
  );
});

it("a handler's schedule refuses a template, whose options would be dropped", () => {
  const schedule = { cron: "@daily", template: { kind: "report", tenant: "acme" } };
  assert.throws(() => new Worker().handler("report", () => 1, { schedule }), /takes no template/);
});

it("errors keep their names in a minified bundle", (test) => {
  const folder = mkdtempSync(`${ROOT}/build/bundle-`);
  test.after(() => {
    rmSync(folder, { recursive: true });
  });
  const contents = `import * as errors from "./build/src/errors.js";
    const named = Object.entries(errors).filter(([name]) => /^[A-Z].*Error$/.test(name));
    console.log(named.length > 50, named.filter(([name, Class]) => new Class().name !== name || Class.name !== name).length);`;
  const outfile = `${folder}/out.cjs`;
  buildSync({
    stdin: { contents, resolveDir: ROOT },
    bundle: true,
    minify: true,
    platform: "node",
    outfile,
  });
  assert.equal(execFileSync(process.execPath, [outfile], { encoding: "utf8" }), "true 0\n");
});

it("errors and handles are instances of the classes in another copy of the package", (test) => {
  const folder = mkdtempSync(`${ROOT}/build/bundle-`);
  test.after(() => {
    rmSync(folder, { recursive: true });
  });
  const outfile = `${folder}/out.cjs`;
  const entryPoints = [`${ROOT}/build/src/index.js`];
  buildSync({ entryPoints, bundle: true, packages: "external", platform: "node", outfile });
  const other = createRequire(import.meta.url)(outfile) as typeof sdk;
  for (const name of Object.keys(sdk).filter((key) => /^[A-Z].*(Error|Handle)$/.test(key))) {
    const key = name as "CronoqError";
    assert.ok(Object.create(other[key].prototype) instanceof sdk[key], name);
  }
  assert.ok(new other.QueueFullError() instanceof sdk.ExhaustedError);
  assert.ok(!(new other.ExhaustedError() instanceof sdk.QueueFullError));
});

it("an error's type is its class's name, even one that looks like a bundler's", () => {
  class _Declined extends Error {
    override name = "Declined";
  }
  class OAuth2 extends Error {
    override name = "OAuth";
  }
  class Ban extends TypeError {}
  for (const Class of [_Declined, OAuth2, Ban]) {
    assert.equal(typeNameOf(new Class()), Class.name);
  }
});

it("the compiler reports a wrong payload as that", (test) => {
  const folder = mkdtempSync(`${ROOT}/build/program-`);
  test.after(() => {
    rmSync(folder, { recursive: true });
  });
  writeFileSync(
    `${folder}/wrong.ts`,
    `import { type Attempt, type Client, defineTask, type Worker } from "../../src/index.js";
    declare const client: Client, attempt: Attempt, worker: Worker;
    const bill = defineTask<{ cents: number }, { cents: number }>("bill");
    client.submit(bill, { cents: "5" });
    attempt.subtask(bill, { cents: "5" });
    worker.handler(bill, () => ({ cents: "5" }));`,
  );
  const config = {
    extends: "../../tsconfig.json",
    include: ["wrong.ts"],
    compilerOptions: { rootDir: "../..", noEmit: true },
  };
  writeFileSync(`${folder}/tsconfig.json`, JSON.stringify(config));
  const tsc = `${ROOT}/node_modules/typescript-7/bin/tsc`;
  const { stdout } = spawnSync(process.execPath, [tsc, "-p", folder], { encoding: "utf8" });
  assert.equal(
    stdout.match(/Type 'string' is not assignable to type 'number'/g)?.length,
    3,
    stdout,
  );
});

it("a missing shard holds up only its own schedules", async (test) => {
  const server = await new ScriptedServer().start();
  const worker = new Worker({ endpoint: server.endpoint, logger });
  test.after(async () => {
    server.stop();
    await worker.stop({ drainTimeoutMs: 0 });
  });
  const asked = new EventEmitter();
  const late = Promise.all([once(asked, "gone"), once(asked, "far")]);
  const saved: string[] = [];
  server.on("listPools", () =>
    ListPoolsResponse.fromPartial({ pools: [{ name: "near" }], unavailableShards: ["b", "c"] }),
  );
  server.on<{ name: string }>("saveRecurring", async ({ name }) => {
    if (asked.emit(name)) {
      await once(asked, "never");
    }
    saved.push(name);
    return { warnings: [] };
  });
  for (const pool of ["gone", "far", "near"]) {
    worker.handler(defineTask(pool, { pool }), () => null, { schedule: "@daily" });
  }
  worker.handler("own", () => null, { schedule: "@daily" });
  worker.start();
  (await server.stream()).accept();
  await soon(worker.waitReady());
  assert.deepEqual(saved, ["near", "own"]);
  await soon(late);
});

it("an older server gets a declared schedule without the fields that it would refuse", async (test) => {
  const server = await new ScriptedServer().start();
  const worker = new Worker({ endpoint: server.endpoint, logger });
  test.after(async () => {
    server.stop();
    await worker.stop({ drainTimeoutMs: 0 });
  });
  const marks: unknown[] = [];
  server.on<{ declared?: boolean; pausedInCode?: boolean }>("saveRecurring", (put) => {
    marks.push(put.declared, put.pausedInCode);
    return { warnings: [] };
  });
  worker.handler("own", () => null, { schedule: "@daily" });
  worker.start();
  (await server.stream()).accept();
  await soon(worker.waitReady());
  assert.deepEqual(marks, [undefined, undefined]);
});

it("a current server gets the marks of a declared schedule", async (test) => {
  const server = await new ScriptedServer().start();
  const worker = new Worker({ endpoint: server.endpoint, logger });
  test.after(async () => {
    server.stop();
    await worker.stop({ drainTimeoutMs: 0 });
  });
  server.serveVersioned("saveRecurring");
  server.on("saveRecurring", () => ({ warnings: [] }));
  worker.handler("plain", () => null, { schedule: "@daily" });
  worker.handler("paused", () => null, {
    schedule: { cron: "@daily", paused: true },
  });
  worker.start();
  (await server.stream()).accept();
  await soon(worker.waitReady());
  assert.deepEqual(
    server
      .requests<RecurringRequest>("saveRecurring")
      .map(({ declared, pausedInCode, kindDefaults }) => ({
        declared,
        pausedInCode,
        kindDefaults,
      })),
    [
      { declared: true, pausedInCode: false, kindDefaults: true },
      { declared: true, pausedInCode: true, kindDefaults: true },
    ],
  );
});

it("follows a cause that is a method, as in verror", () => {
  const inner = new sdk.Permanent("declined");
  class Wrapper extends Error {}
  const cause = (): Error => inner;
  Object.assign(Wrapper.prototype, { cause });
  assert.deepEqual(causesOf(new Wrapper("outer")), [inner]);
  assert.deepEqual(causesOf(new Error("outer", { cause })), [cause]);
});
