/** Options count whether they are an object's own or inherited, as the getters of a class are. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { z } from "zod";

import type { RecurringRequest } from "../src/gen/cronoq/v1/admin.js";
import type { SubmitManyRequest } from "../src/gen/cronoq/v1/tasks.js";
import {
  Client,
  defineTask,
  InvalidFieldError,
  JsonCodec,
  Permanent,
  Retryable,
  Worker,
} from "../src/index.js";
import { workerSettings } from "../src/options.js";
import { runTask } from "../src/testing.js";
import { writeFilter, writeListFilter, writeSpec } from "../src/transport/convert.js";
import { scheduleOf } from "../src/worker/schedules.js";
import { admitAll, Queue, ScriptedServer } from "./scripted-server.js";

const inherit = <T extends object>(fields: T): T => Object.create(fields) as T;

class Museum {
  readonly #name = "Tate";

  get tenant(): string {
    return this.#name;
  }

  get title(): string {
    return `${this.#name} is no option`;
  }
}

it("a submit keeps inherited options", async (context) => {
  const server = await new ScriptedServer().start();
  const client = new Client({ endpoint: server.endpoint, traceContext: () => ({ a: "b" }) });
  context.after(() => {
    client.close();
    server.stop();
  });
  const tenants: string[] = [];
  server.on<SubmitManyRequest>("submitMany", (request) => {
    tenants.push(...request.tasks.map((task) => task.tenant));
    return admitAll(request);
  });
  await client.submit("sale", 1, new Museum());
  await client.submit(new Museum());
  await client.submit(defineTask("sale", new Museum()), 1);
  await client.submit(defineTask("sale", { payload: z.number() }).spec(1, new Museum()));
  assert.deepEqual(tenants, ["Tate", "Tate", "Tate", "Tate"]);
});

it("a definition merges inherited retry options", () => {
  const sale = defineTask("sale", { retries: 1, retry: inherit({ multiplier: 3 }) });
  const { retry } = sale.spec(1, { retry: inherit({ jitter: false }) });
  assert.deepEqual(retry, { maxAttempts: 2, multiplier: 3, jitter: false });
});

it("a handler's schedule keeps inherited options", () => {
  const schedule = inherit({ cron: "@daily", tz: "Europe/London" });
  assert.equal(scheduleOf("close", { schedule }, workerSettings({}))?.tz, "Europe/London");
});

it("a listing keeps inherited conditions", () => {
  assert.deepEqual(writeListFilter(inherit({ tenants: ["Tate"] })).tenants, ["Tate"]);
});

it("a filter refuses tags that are all inherited", () => {
  assert.throws(() => writeFilter({ tags: inherit({ wing: "east" }) }), InvalidFieldError);
  assert.throws(() => writeFilter({ tags: new Museum() as never }), InvalidFieldError);
});

it("a spec warns of inherited pairs", (context) => {
  const { mock } = context.mock.method(process, "emitWarning", () => undefined);
  writeSpec({ tags: {}, labels: { desk: "a" } }, new JsonCodec());
  assert.equal(mock.callCount(), 0);
  writeSpec({ labels: inherit({ desk: "a" }), resources: inherit({ guide: 1 }) }, new JsonCodec());
  assert.equal(mock.callCount(), 2);
});

it("a getter that only shares an option's name is ignored, with a warning", (context) => {
  const { mock } = context.mock.method(process, "emitWarning", () => undefined);
  class Loan extends Museum {
    get key(): number {
      return this.tenant.length;
    }

    get payload(): never {
      throw new Error("not loaded");
    }

    pool(): string {
      return this.title;
    }
  }
  for (const payload of [1, 2]) {
    const spec = defineTask("loan").spec(payload, new Loan() as never);
    const { key, pool, tenant } = writeSpec(spec, new JsonCodec());
    assert.deepEqual([key, pool, tenant], ["", "", "Tate"]);
  }
  assert.equal(mock.callCount(), 2);
});

it("inherited retries yield to maxAttempts", () => {
  const options = Object.assign(inherit({ retries: 1 }), { retry: { maxAttempts: 5 } });
  assert.equal(defineTask("sale", options).defaults.retry?.maxAttempts, 5);
  assert.equal(defineTask("sale", inherit({ retries: 1 })).defaults.retry?.maxAttempts, 2);
});

it("a subtask keeps an inherited parser that is a function", async () => {
  const as = Object.assign(() => undefined, { parse: String });
  const run = await runTask(
    async (_, attempt) => await attempt.subtask("sale", 1, inherit({ as, name: "first" })),
    undefined,
    { subtasks: { first: 5 } },
  );
  assert.equal(run.value(), "5");
});

it("a submit ignores invalid inherited options, with a warning", async (context) => {
  const { mock } = context.mock.method(process, "emitWarning", () => undefined);
  const server = await new ScriptedServer().start();
  const client = new Client({ endpoint: server.endpoint, traceContext: () => ({ a: "b" }) });
  context.after(() => {
    client.close();
    server.stop();
  });
  const sent: unknown[] = [];
  server.on<SubmitManyRequest>("submitMany", (request) => {
    sent.push(...request.tasks);
    return admitAll(request);
  });
  const invalid = {
    priority: "vip",
    timeoutMs: 0,
    tenant: "Tate Modern",
    delayMs: -1,
    expiresInMs: Infinity,
    startAt: "noon",
    deadlineAt: new Date(-1),
    deps: [1],
    retry: { multiplier: -1 },
    resources: { guide: 0 },
    tags: { note: "a\nb" },
    sequence: "\0",
  };
  const options = inherit<object>({ ...invalid, pool: "desk" });
  await client.submit("sale", 1, { pool: "desk" });
  await client.submit("sale", 1, options);
  await client.submit(defineTask("sale"), 1, options);
  await client.submit(defineTask("sale", options), 1);
  await client.submit(defineTask("sale").spec(1, options));
  await client.submit(Object.assign(inherit(options), { kind: "sale", payload: 1 }));
  assert.deepEqual(sent, Array(6).fill(sent[0]));
  assert.equal(mock.callCount(), Object.keys(invalid).length);
  await assert.rejects(client.submit("sale", 1, { timeoutMs: 0 }), InvalidFieldError);
});

it("an inherited option yields to one that excludes it", () => {
  const options = Object.assign(inherit({ notBefore: new Date(), startInMs: 1 }), {
    startAt: new Date(),
  });
  const spec = defineTask("sale", { delayMs: 1 }).spec(1, options);
  assert.deepEqual([spec.notBefore, spec.startInMs], [undefined, undefined]);
});

it("steps, subtasks and scripts ignore invalid inherited options", async () => {
  const run = await runTask(
    async (_, attempt) => {
      await attempt.step("sell", () => 1, { retries: 1, retry: inherit({ multiplier: -1 }) });
      return await attempt.subtask("sale", 1, inherit({ timeoutMs: 0 }));
    },
    undefined,
    inherit<object>({ subtasks: { sale: 5 }, priority: "vip", deadline: "noon", taskId: "a" }),
  );
  assert.equal(run.value(), 5);
});

it("schedules and listings ignore invalid inherited options", () => {
  const invalid = { overlap: "no", tz: "Tate", everyMs: 1000, jitterMs: -1, template: {} };
  const schedule = Object.assign(inherit<object>(invalid), { cron: "@daily" });
  assert.deepEqual(
    scheduleOf("close", { schedule }, workerSettings({})),
    scheduleOf("close", { schedule: "@daily" }, workerSettings({})),
  );
  assert.deepEqual(
    writeListFilter(inherit<object>({ statuses: ["open"], endedSince: "noon" })),
    writeListFilter({}),
  );
});

it("a step keeps inherited retry options", async (context) => {
  const sell = context.mock.fn(() => Promise.reject(new Error("closed")));
  await runTask((_, attempt) => attempt.step("sell", sell, { retry: inherit({ maxAttempts: 5 }) }));
  assert.equal(sell.mock.callCount(), 5);
});

it("a script keeps inherited options", async () => {
  const run = await runTask((_, attempt) => attempt.key, undefined, inherit({ key: "ticket" }));
  assert.equal(run.value(), "ticket");
});

it("a failure keeps an inherited code and details", async () => {
  for (const End of [Permanent, Retryable]) {
    const error = new End("", inherit({ code: "closed", details: 1 }));
    const { failure } = await runTask(() => Promise.reject(error));
    assert.deepEqual([failure?.code, failure?.details], ["closed", 1]);
  }
});

it("clients and workers put schedules with inherited options", async (context) => {
  const server = await new ScriptedServer().start();
  const client = new Client({ endpoint: server.endpoint });
  const worker = new Worker(inherit({ endpoint: server.endpoint }));
  context.after(async () => {
    const stopped = worker.stop();
    client.close();
    server.stop();
    await stopped;
  });
  const names = new Queue<string>();
  server.on<RecurringRequest>("saveRecurring", (request) => {
    names.put(request.name);
    return { warnings: [] };
  });
  const sale = defineTask("sale", { payload: z.number().refine(() => Promise.resolve(true)) });
  await client.putSchedule(inherit({ name: "open", cron: "@daily", template: sale.spec(1) }));
  worker.handler("close", () => undefined, { schedule: "@daily" });
  worker.start();
  assert.deepEqual([await names.take(), await names.take()], ["open", "close"]);
});
