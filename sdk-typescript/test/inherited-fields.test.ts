/** Options count whether they are an object's own or inherited, as the getters of a class are. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { z } from "zod";

import type { SubmitManyRequest } from "../src/gen/cronoq/v1/tasks.js";
import { Client, defineTask, InvalidFieldError, JsonCodec } from "../src/index.js";
import { workerSettings } from "../src/options.js";
import { writeFilter, writeListFilter, writeSpec } from "../src/transport/convert.js";
import { scheduleOf } from "../src/worker/schedules.js";
import { admitAll, ScriptedServer } from "./scripted-server.js";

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
