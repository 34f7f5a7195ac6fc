/** Tests `defineTask`. Each `@ts-expect-error` proves that a wrong program does not compile. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { type } from "arktype";
import * as v from "valibot";
import { z } from "zod";

import {
  type AfterJson,
  type Attempt,
  Client,
  defineTask,
  InvalidFieldError,
  outboxText,
  type Parser,
  PayloadError,
  plain,
  Worker,
} from "../src/index.js";
import { runTask, startTestServer } from "../src/testing.js";
import { serveThread, threadHandler } from "../src/thread.js";
import { soon } from "./scripted-server.js";

interface Order {
  cents: number;
  at?: Date;
}
const bill = defineTask("bill", {
  payload: z.object({ cents: z.number() }),
  result: z.object({ paidAt: z.string().transform((text) => new Date(text)) }),
  retry: { maxAttempts: 5, jitter: false },
  tags: { team: "billing" },
});
const mail = defineTask<Order, { sentAt: Date }>("mail");
const PAID = { paidAt: "2030-01-01T00:00:00.000Z" };

type Equal<A, B> = [A, B] extends [B, A] ? true : false;
/** Compiles only if the value has exactly the type that is named first. */
const hasType =
  <Wanted>() =>
  <Found>(value: Found & (Equal<Found, Wanted> extends true ? unknown : never)): Found =>
    value;

/** Compiled, and never called. */
export async function wrongPrograms(
  client: Client,
  worker: Worker,
  attempt: Attempt,
): Promise<unknown> {
  // @ts-expect-error a misspelt field
  await client.submit(bill, { cent: 5 });
  // @ts-expect-error a wrong type
  await client.submit(mail, { cents: "5" });
  // @ts-expect-error no payload
  await client.submit(bill);
  // @ts-expect-error a wrong payload
  await attempt.subtask(bill, "5");
  // @ts-expect-error a wrong payload
  await attempt.compensate("refund", bill.spec({}));
  // @ts-expect-error a definition is not a task
  await client.putSchedule({ name: "a", cron: "@daily", template: bill });
  // @ts-expect-error a wrong payload
  outboxText(bill.spec(5));
  // @ts-expect-error a wrong result
  worker.handler(bill, () => ({ paidAt: 5 }));
  // @ts-expect-error the Date arrives as a string
  worker.handler(mail, (order: Order) => ({ sentAt: order.at ?? new Date() }));
  // @ts-expect-error a wrong result
  serveThread(bill, () => 5);
  // @ts-expect-error a wrong payload
  await runTask(bill, () => PAID, { cents: "5" });
  const handle = await client.submit(bill, { cents: 5 });
  // @ts-expect-error a wrong result
  const results: [string] = [await handle.result()];
  // @ts-expect-error the Date arrives as a string
  const date: Date = await attempt.step("now", () => new Date());
  return [results, date];
}

/** Compiled, and never called. */
export async function rightPrograms<T>(
  client: Client,
  worker: Worker,
  attempt: Attempt,
  work: () => Promise<T>,
): Promise<T> {
  worker
    .handler("untyped", (order: Order) => order.cents)
    .handler(bill, threadHandler("./bill.js"));
  await client.submit(defineTask<undefined>("ping"));
  hasType<{ sentAt: string }>()(await client.result(mail, "key"));
  hasType<{ paidAt: Date }>()(await client.result(await client.submit(bill, { cents: 5 })));
  hasType<string>()(await attempt.step("a", () => Promise.resolve(new Date())));
  hasType<[boolean, string]>()(
    await attempt.step("b", (signal): [boolean, Date] => [signal.aborted, new Date()], {
      timeoutMs: 1,
    }),
  );
  hasType<Date>()(await attempt.step<Date>("c", () => new Date()));
  hasType<Date>()(await attempt.step("d", () => new Date(), { as: z.coerce.date() }));
  return await attempt.step("generic", work);
}

describe("a definition", () => {
  const validators = {
    zod: z.object({ cents: z.number().refine((cents) => nextTurn(cents > 0)) }),
    valibot: v.objectAsync({
      cents: v.pipeAsync(
        v.number(),
        v.checkAsync((cents) => nextTurn(cents > 0)),
      ),
    }),
    arktype: type({ cents: "number > 0" }),
  };
  for (const [name, payload] of Object.entries(validators)) {
    it(`validates its payload with ${name}`, async () => {
      const task = defineTask("double", { payload, result: plain<number>() });
      const run = (cents: number) => runTask(task, (order) => 2 * order.cents, { cents });
      assert.equal(hasType<number>()((await run(4)).value()), 8);
      const { message, status } = await run(-1);
      assert.match(`${status} ${message}`, /^failed payload does not match its schema: cents: /);
    });
  }

  it("retries when a validator itself fails", async () => {
    const payload = z.number().refine(() => Promise.reject(new Error("lookup failed")));
    const run = await runTask(defineTask("a", { payload }), () => 1, 1);
    assert.deepEqual([run.status, run.message], ["dead_lettered", "Error: lookup failed"]);
  });

  it("validates a subtask's result", async () => {
    const year = async (_: unknown, attempt: Attempt): Promise<number> =>
      (await attempt.subtask(bill, { cents: 5 })).paidAt.getUTCFullYear();
    assert.equal((await runTask(year, 0, { subtasks: { bill: PAID } })).value(), 2030);
    assert.match(
      (await runTask(year, 0, { subtasks: { bill: {} } })).message,
      /'bill' is not decodable: .*paidAt/,
    );
  });

  it("merges its defaults into each task, and refuses invalid ones", () => {
    const spec = bill.spec({ cents: 5 }, { key: "k", retry: { maxAttempts: 2 }, tags: undefined });
    const { key, kind, retry, tags } = JSON.parse(outboxText(spec)) as Record<string, unknown>;
    assert.deepEqual(
      [kind, key, retry, tags],
      ["bill", "k", { max_attempts: 2, jitter: false }, { team: "billing" }],
    );
    for (const options of [{ key: "k" }, { timeout: 1 }, { payload: String }]) {
      assert.throws(() => defineTask("a", options as never), InvalidFieldError);
    }
  });

  it("serves worker and client on a real server", async () => {
    await using server = await soon(startTestServer());
    await using client = new Client({ endpoint: server.endpoint });
    await using worker = new Worker({ endpoint: server.endpoint });
    worker.handler(bill, ({ cents }) => (cents > 0 ? PAID : ({} as never))).start();
    const task = await client.submit(bill, { cents: 5 }, { key: "five" });
    assert.equal((await soon(task.result())).paidAt.toISOString(), PAID.paidAt);
    assert.deepEqual(await client.result(bill, "five"), await client.result(task));
    assert.equal((await client.get(task)).maxAttempts, 5);
    await soon(assert.rejects((await client.submit(bill, { cents: 0 })).result(), PayloadError));
  });
});

it("a step's result has the type that its value has after JSON", async () => {
  class Account {
    id = 7n;
    close(): void {
      this.id = 0n;
    }
  }
  const value = {
    at: new Date(0),
    seen: new Set([1]),
    by: new Map([["a", new URL("a:b")]]),
    account: new Account(),
    gaps: [undefined],
  };
  const expected: AfterJson<typeof value> = {
    at: "1970-01-01T00:00:00.000Z",
    seen: [1],
    by: { a: "a:b" },
    account: { id: 7 },
    gaps: [null],
  };
  const run = await runTask(async (_, attempt) => {
    assert.deepEqual(hasType<typeof expected>()(await attempt.step("a", () => value)), expected);
  });
  assert.equal(run.message, "");
});

it("definitions of the same types are interchangeable, whatever their schemas", () => {
  const first = defineTask("zod", { payload: z.string(), result: z.number() });
  const definitions = [first];
  definitions.push(defineTask<string, number>("plain"));
  definitions.push({ ...first, schemas: { payload: v.string(), result: undefined } });
  assert.ok(definitions.every((one) => one.spec("text").payload === "text"));
});

describe("a definition's schema as `as`", () => {
  const value = { at: new Date(0) };
  const definitions = [
    defineTask("zod", { result: z.object({ at: z.date() }) }),
    defineTask("valibot", { result: v.object({ at: v.date() }) }),
    defineTask("arktype", { result: type({ at: "Date" }) }),
  ];
  for (const { kind, schemas } of definitions) {
    it(`restores and validates values with ${kind}`, async () => {
      const as = schemas.result as Parser<typeof value>;
      const handler = async (_: unknown, attempt: Attempt): Promise<typeof value> => {
        const made = hasType<typeof value>()(await attempt.step("make", () => value, { as }));
        assert.deepEqual([made, await attempt.receive("go", { as })], [value, value]);
        return made;
      };
      const good = await runTask(handler, null, { signals: { go: [value] } });
      assert.deepEqual(good.value(as), value);
      const bad = await runTask(handler, null, { signals: { go: [{ at: true }] } });
      assert.match(bad.message, /signal.*does not match its schema: at/);
    });
  }

  it("leaves a definition that reuses it untyped", () => {
    assert.equal(defineTask("copy", bill.schemas).spec("anything").kind, "copy");
  });

  it("is refused by a step if it is asynchronous", async () => {
    const result = v.customAsync(() => Promise.reject(new Error("late")));
    const as = defineTask("slow", { result }).schemas.result as Parser<unknown>;
    const run = await runTask((_, attempt) => attempt.step("make", () => 1, { as }), null);
    assert.match(run.message, /must be synchronous/);
  });
});

it("replaces a definition's duration by a submit's instant", () => {
  const notBefore = new Date(5);
  const spec = defineTask("cook", { delayMs: 30, deadlineInMs: 60 }).spec(undefined, { notBefore });
  assert.deepEqual([spec.delayMs, spec.notBefore, spec.deadlineInMs], [undefined, notBefore, 60]);
});

it("a definition's defaults do not hide an option of the wrong type", () => {
  const task = defineTask("idle", { retries: 4, tags: { x: "y" } });
  for (const options of [{ retry: 10 }, { tags: "eu" }, { tags: ["eu"] }, { tags: new Set("e") }]) {
    assert.throws(() => outboxText(task.spec(1, options as never)), InvalidFieldError);
  }
  assert.ok(outboxText(task.spec(1, { tags: new Map([["a", "b"]]) as never })));
});
