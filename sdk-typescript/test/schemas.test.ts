/** Tests what a definition's schemas do to values on their way out and in. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { inspect } from "node:util";

import { type } from "arktype";
import * as v from "valibot";
import { z } from "zod";
import * as mini from "zod/mini";
import { z as z3 } from "zod/v3";

import {
  type Attempt,
  Client,
  type Codec,
  defineTask,
  JsonCodec,
  MsgpackCodec,
  outboxText,
  outboxTextAsync,
  PayloadError,
  type Schema,
  type TaskSpec,
  Worker,
} from "../src/index.js";
import { runTask, startTestServer } from "../src/testing.js";
import { soon } from "./scripted-server.js";

/** The payload as a worker without the schema reads it. */
function sent(spec: TaskSpec, codec: Codec = new JsonCodec()): unknown {
  const row = JSON.parse(outboxText(spec, { codec })) as Record<string, string | undefined>;
  return codec.decode(
    Buffer.from(row["payload_base64"] ?? "", "base64"),
    row["content_type"] ?? "",
  );
}

function typeOf(spec: TaskSpec, codec: Codec = new JsonCodec()): string | undefined {
  return (JSON.parse(outboxText(spec, { codec })) as Record<string, string>)["content_type"];
}

describe("a payload's schema", () => {
  const cents = (dollars: number): number => 100 * dollars;
  const schemas = {
    zod: z.object({
      quantity: z.number().positive().default(1),
      price: z.number().transform(cents),
      tip: z.number().default(2).transform(cents),
    }),
    valibot: v.object({
      quantity: v.optional(v.pipe(v.number(), v.minValue(1)), 1),
      price: v.pipe(v.number(), v.transform(cents)),
      tip: v.pipe(v.optional(v.number(), 2), v.transform(cents)),
    }),
    arktype: type({
      quantity: "number > 0 = 1",
      price: type("number").pipe(cents),
      tip: type("number").pipe(cents).default(2),
    }),
  };
  for (const [name, payload] of Object.entries(schemas)) {
    const charge = defineTask("charge", { payload });
    it(`sends the defaults of ${name}, and no transform`, () => {
      assert.deepEqual(sent(charge.spec({ price: 5 })), { quantity: 1, price: 5, tip: 2 });
    });
    it(`refuses at the submit what ${name} refuses`, () => {
      assert.throws(() => sent(charge.spec({ price: 5, quantity: -3 })), /PayloadError.*quantity/);
    });
  }

  it("sends defaults at any depth, and no field that a transform adds", () => {
    const line = z.object({ sku: z.string(), count: z.number().default(1) });
    const payload = z
      .object({ lines: z.array(line), note: z.string().default("") })
      .transform((order) => ({ items: order.lines, secret: "x" }));
    assert.deepEqual(
      sent(defineTask("a", { payload }).spec({ lines: [{ sku: "a" }, { sku: "b", count: 2 }] })),
      {
        lines: [
          { sku: "a", count: 1 },
          { sku: "b", count: 2 },
        ],
        note: "",
      },
    );
  });

  it("sends a transformed default wherever the schema has it", () => {
    const tip = z.object({ tip: z.number().default(2).transform(cents) });
    const tree: z.ZodType = tip.extend({ next: z.lazy(() => tree).optional() });
    const valiTip = v.pipe(
      v.optional(v.number(), () => 2),
      v.transform(cents),
    );
    const either = z.discriminatedUnion("by", [
      z.object({
        by: z.literal("cash"),
        tip: z.number().default(3),
        change: z.number().default(4),
      }),
      tip.extend({ by: z.literal("card") }),
    ]);
    const cases: [Schema, unknown, unknown][] = [
      [z3.object({ tip: z3.number().default(2).transform(cents) }), {}, { tip: 2 }],
      [
        mini.object({ tip: mini.pipe(mini._default(mini.number(), 2), mini.transform(cents)) }),
        {},
        { tip: 2 },
      ],
      [z.object({ tip: z.number().transform(cents).prefault(2) }), {}, { tip: 2 }],
      [z.object({ tip: z.bigint().default(2n).transform(String) }), {}, { tip: 2 }],
      [z.object({ tips: z.set(z.number()).default(new Set([2])) }), {}, { tips: [2] }],
      [v.object({ tip: valiTip }), {}, { tip: 2 }],
      [v.record(v.string(), v.object({ tip: valiTip })), { a: {} }, { a: { tip: 2 } }],
      [either, { by: "card" }, { by: "card", tip: 2 }],
      [z.union([z.object({ a: z.number(), b: z.number().default(1) }), tip]), {}, { tip: 2 }],
      [z.record(z.string(), tip), { a: {} }, { a: { tip: 2 } }],
      [z.tuple([z.string(), tip]), ["a", {}], ["a", { tip: 2 }]],
      [z.intersection(z.object({}), tip), {}, { tip: 2 }],
      [tree, { next: {} }, { tip: 2, next: { tip: 2 } }],
      [
        z.object({
          size: z
            .string()
            .optional()
            .transform((text) => text?.length ?? 9),
        }),
        {},
        {},
      ],
      [z.object({ name: z.string().min(1).default("") }), {}, {}],
    ];
    for (const [payload, given, expected] of cases) {
      assert.deepEqual(sent(defineTask("a", { payload }).spec(given)), expected);
    }
    let calls = 0;
    const counted = z.object({
      tip: z
        .number()
        .default(() => (calls += 1))
        .transform(cents),
    });
    assert.deepEqual(sent(defineTask("a", { payload: counted }).spec({})), { tip: calls });
  });

  it("names in the content type a default that it cannot send", () => {
    const parse = (value: unknown): unknown => ({
      tip: cents((value as { tip?: number }).tip ?? 2),
    });
    const schemas: Schema[] = [
      z.object({ tip: z.number().transform(cents).default(200) }),
      z.object({ tip: z.string().transform(Number).default(2) }),
      z.object({ tip: z.number().max(1).default(2) }),
      { parse },
    ];
    for (const [index, payload] of schemas.entries()) {
      const task = defineTask("a", { payload });
      assert.deepEqual(sent(task.spec({})), {});
      assert.equal(typeOf(task.spec({})), "application/json;omitted=tip");
      const given = { tip: index === 1 ? "1" : 1 };
      assert.deepEqual(sent(task.spec(given)), given);
      assert.equal(typeOf(task.spec(given)), "application/json");
    }
    const tips = z.record(z.string(), z.object({ tip: z.number().transform(cents).default(200) }));
    const nested = defineTask("a", { payload: tips }).spec({ private: {} });
    assert.equal(typeOf(nested), "application/json;omitted=.tip");
    const json = new JsonCodec();
    const exact: Codec = {
      encode: (value) => json.encode(value),
      decode(payload, contentType) {
        assert.equal(contentType, "application/json");
        return json.decode(payload, contentType);
      },
    };
    assert.equal(typeOf(nested, exact), "application/json");
    let calls = 0;
    const numbered: Schema = {
      parse: (value: unknown) => ({ ...(value as object), id: (calls += 1) }),
    };
    assert.deepEqual(sent(defineTask("a", { payload: numbered }).spec({ a: 1 })), { a: 1 });
  });

  it("sends a default that arktype computes", () => {
    const payload = type({
      tip: type("number")
        .pipe(cents)
        .default(() => 2),
    });
    assert.deepEqual(sent(defineTask("a", { payload }).spec({})), { tip: 2 });
  });

  it("is applied in an outbox, or left to the worker, if it is asynchronous", async () => {
    const payload = z
      .object({ quantity: z.number().default(1) })
      .refine(({ quantity }) => Promise.resolve(quantity > 0));
    const task = defineTask("a", { payload });
    assert.equal(typeOf(task.spec({})), "application/json;omitted=quantity");
    await assert.rejects(outboxTextAsync(task.spec({ quantity: -3 })), /does not match/);
    assert.equal(
      await outboxTextAsync(task.spec({})),
      outboxText({ kind: "a", payload: { quantity: 1 } }),
    );

    const parsed = defineTask("a", { payload: z.string().transform((text) => BigInt(text)) });
    assert.equal(sent(parsed.spec("x")), "x");
    assert.equal(sent(parsed.spec("1")), "1");
  });

  it("refuses at the submit a type that cannot arrive", () => {
    const task = defineTask("a", { payload: z.object({ link: z.instanceof(URL) }) });
    assert.throws(() => sent(task.spec({ link: new URL("a:b") })), /PayloadError.*link/);
  });

  for (const codec of [new JsonCodec(), new MsgpackCodec()]) {
    it(`gets its own types back from ${codec.constructor.name}`, async () => {
      const schema = z.object({
        at: z.date(),
        text: z.iso.datetime(),
        ids: z.array(z.bigint()),
        data: z.instanceof(Uint8Array),
        days: z.set(z.date()),
        byName: z.map(z.string(), z.bigint()),
        either: z.union([z.object({ at: z.date() }), z.object({ id: z.bigint() })]),
      });
      const at = new Date(5);
      const value = {
        at,
        text: at.toISOString(),
        ids: [7n, 1790123456789012480n],
        data: Buffer.from([0, 255]),
        days: new Set([at]),
        byName: new Map([["a", 1n]]),
        either: { id: 1n },
      };
      const task = defineTask("echo", { payload: schema, result: schema });
      sent(task.spec(value), codec);
      const run = await runTask(
        task,
        (_, attempt) => attempt.step("a", () => value, { as: schema }),
        value,
        { codec },
      );
      assert.deepEqual({ ...run.value(), data: Buffer.from(run.value().data) }, value);
    });
  }

  it("never turns an id into a number, or an impossible day into a date", () => {
    const read = (text: string, schema: z.ZodType): unknown =>
      new JsonCodec().decode(Buffer.from(text), "", schema);
    assert.throws(() => read("1790123456789012480", z.number()), PayloadError);
    assert.throws(() => read('"2026-02-30T00:00:00Z"', z.date()), PayloadError);
    assert.throws(() => read("-3", z.number().positive()), /Too small/);
  });

  it("never reads a refused value as a record without fields", async () => {
    const outcomeOf = async (payload: Schema, value: unknown): Promise<unknown> => {
      const run = await runTask(defineTask("a", { payload }), (got) => inspect(got), value);
      return run.message || run.value();
    };
    const quantity = z.number().default(1);
    const small = z.object({ quantity }).refine((order) => order.quantity < 10, "too many");
    const sized = z.object({ size: z.number() }).refine(({ size }) => size < 10, "too many");
    const few = v.pipe(
      v.object({ quantity: v.optional(v.number(), 1) }),
      v.check((order) => order.quantity < 10, "too many"),
    );
    const day = "2026-01-01";
    const cases: [Schema, unknown, RegExp][] = [
      [small, { quantity: 50 }, /schema: too many$/],
      [few, { quantity: 50 }, /schema: too many$/],
      [sized, { size: 50 }, /schema: too many$/],
      [z.object({ a: z.number() }).refine(() => false, "never"), { a: 1 }, /schema: never$/],
      [
        z.object({ at: z.date(), small }),
        { at: day, small: { quantity: 50 } },
        /schema: small: too many$/,
      ],
      [z.map(z.string(), small), { a: { quantity: 50 } }, /schema: a: too many$/],
      [z.strictObject({ quantity }), { quantity: 2, typo: 1 }, /typo/],
      [z.object({ small }), { small: "fast" }, /small: .*expected object/],
      [z.object({ small }), { small: [1] }, /small: .*expected object/],
      [type({ small: { "quantity?": "number" } }), { small: day }, /small: must be an object/],
      [z.coerce.number(), day, /expected number/],
      [z.coerce.number(), "NDI=", /expected number/],
      [z.union([z.date(), z.object({ a: z.number() })]), day, /^2026-01-01T00/],
      [z.map(z.string(), z.date()), { a: day }, /^Map.*2026-01-01T00/],
      [type({ at: "Date" }), { at: day }, /at: 2026-01-01T00/],
      [v.object({ at: v.date() }), { at: day }, /at: 2026-01-01T00/],
    ];
    for (const [schema, value, expected] of cases) {
      assert.match(String(await outcomeOf(schema, value)), expected);
    }
  });

  it("does not coerce the null that stands for undefined", async () => {
    const slot = z.coerce.date().optional();
    const cases: [z.ZodType, unknown, unknown?][] = [
      [slot, undefined],
      [z.coerce.number().transform(String).optional(), undefined],
      [z.coerce.date().readonly().or(z.undefined()), undefined],
      [slot.transform((at) => at?.getTime()), undefined],
      [z.custom((it) => it === null).or(slot), null],
      [z.coerce.number().optional().nonoptional(), null, 0],
      [z.coerce.number().optional().pipe(z.coerce.string()), null, "0"],
      [slot.nullable(), null],
      [z.any().or(slot), null],
      [z.literal(null).or(slot), null],
      [z.literal([null, "never"]).or(slot), null],
      [z.coerce.boolean().default(true), null, false],
      [z.coerce.number().default(7), null, 0],
      [z.coerce.date().default(new Date(5)), undefined, new Date(5)],
      [z.array(z.coerce.date().prefault(5)), [undefined], [new Date(5)]],
      [z.coerce.date().nullable().default(new Date(5)), null],
      [z.coerce.number().optional().pipe(z.number()), null, 0],
      [z.object({ slots: z.array(slot) }), { slots: [new Date(5), undefined] }],
    ];
    for (const [result, value, expected = value] of cases) {
      const run = await runTask(defineTask("find", { result }), () => value, undefined);
      assert.deepEqual(run.value(), expected);
    }
  });

  it("takes every form of a task without arguments", async () => {
    for (const payload of [z.object({}), z.void(), z.null()]) {
      for (const none of [undefined, null, {}]) {
        const run = await runTask(defineTask("ping", { payload }), () => 1, none as never);
        assert.equal(run.message, "");
      }
    }
  });

  it("is applied by every call of a client, in order, also if it is asynchronous", async () => {
    await using server = await soon(startTestServer());
    await using client = new Client({ endpoint: server.endpoint });
    const isValid = async ({ turns }: { turns: number }): Promise<boolean> => {
      for (let turn = 0; turn < turns; turn += 1) {
        await nextTurn();
      }
      return turns >= 0;
    };
    const payload = z
      .object({
        turns: z.number(),
        count: z.number().default(1),
        at: z.date().default(() => new Date()),
      })
      .refine(isValid);
    const task = defineTask("slow", {
      payload,
      result: z.object({
        paid: z.boolean().default(true),
        tip: z.number().transform(cents).default(200),
      }),
      retries: 2,
    });
    const sequence = "s";
    const [first, second, third] = await Promise.all([
      client.submit(task, { turns: 20 }, { sequence }),
      client.submit(task, { turns: 0 }, { sequence }),
      client.submit("slow", { turns: 0 }, { sequence }),
    ]);
    assert.ok(first.id < second.id && second.id < third.id);
    const invalid = task.spec({ turns: -1 });
    await assert.rejects(client.submit(invalid), PayloadError);
    await assert.rejects(client.submitBatch([invalid]), PayloadError);
    assert.ok((await client.submitMany([invalid]))[0] instanceof PayloadError);
    const schedule = { name: "a", cron: "@daily" };
    await assert.rejects(client.putSchedule({ ...schedule, template: invalid }), PayloadError);

    const textOf = (bytes: unknown): string => Buffer.from(bytes as Uint8Array).toString();
    await client.putSchedule({ ...schedule, template: task.spec({ turns: 0 }) });
    assert.equal(
      textOf((await client.schedule("a")).spec.template.payload),
      '{"turns":0,"count":1}',
    );
    const { template } = (await client.schedule("a")).spec;
    assert.equal(template.contentType, "application/json;omitted=at");
    const detail = await client.detail(first);
    assert.match(textOf(detail.spec.payload), /^{"turns":20,"count":1,"at":"20/);
    assert.equal(detail.task.maxAttempts, 3);

    await using worker = new Worker({ endpoint: server.endpoint });
    worker.handler(task, () => ({})).start();
    const ended = await soon(first.wait());
    assert.equal(textOf(ended.output), '{"paid":true}');
    assert.equal(ended.contentType, "application/json;omitted=tip");
  });

  for (const isAsync of [false, true]) {
    const title = isAsync ? "an asynchronous schema" : "a schema";
    const chargeWith = (isValid: (turns: number) => boolean) => {
      const fields = z.object({ turns: z.number(), count: z.number().default(1) });
      const later = async ({ turns }: { turns: number }): Promise<boolean> => {
        for (let turn = 0; turn < turns; turn += 1) {
          await nextTurn();
        }
        return isValid(turns);
      };
      const payload = fields.refine(isAsync ? later : ({ turns }) => isValid(turns));
      return defineTask("charge", { payload });
    };

    it(`applies ${title} to subtasks and compensations, as they were at the call`, async () => {
      const charge = chargeWith((turns) => turns >= 0);
      const run = await runTask(async (_, attempt) => {
        await Promise.all([
          attempt.compensate("a", charge.spec({ turns: 9 })),
          attempt.compensate("b", charge.spec({ turns: 0 })),
        ]);
        const payload = { turns: 0 };
        const waits = [5, 6].map((turns) =>
          attempt.subtask(charge, Object.assign(payload, { turns }), { name: `n${turns}` }),
        );
        await attempt.first("either", waits);
      });
      assert.deepEqual(
        [...run.compensations, ...run.subtasks].map(({ payload }) => payload),
        [0, 9, 5, 6].map((turns) => ({ turns, count: 1 })),
      );
      for (const start of [
        (attempt: Attempt) => attempt.subtask(charge, { turns: -1 }),
        (attempt: Attempt) => attempt.compensate("a", charge.spec({ turns: -1 })),
      ]) {
        const refused = await runTask(async (_, attempt) => {
          await start(attempt).catch(() => undefined);
        });
        assert.match(refused.message, /does not match its schema/);
        assert.deepEqual(
          [refused.status, refused.subtasks, refused.compensations],
          ["failed", [], []],
        );
      }
    });

    it(`does not apply ${title} again to what the journal has`, async () => {
      let isTooLate = false;
      const charge = chargeWith(() => !isTooLate);
      const run = await runTask(
        async (_, attempt) => {
          await attempt.compensate("refund", charge.spec({ turns: 0 }));
          await attempt.subtask(charge, { turns: 0 });
          isTooLate = true;
          await attempt.sleep("day", 1000);
        },
        undefined,
        { subtasks: { charge: 1 } },
      );
      assert.deepEqual([run.status, run.message], ["succeeded", ""]);
    });
  }

  it("leaves no rejection unhandled when its own check fails", async () => {
    const failing = (): Promise<never> => Promise.reject(new Error("lookup failed"));
    for (const payload of [
      z.number().refine(failing),
      z.number().transform(async () => await failing()),
    ]) {
      const spec = defineTask("a", { payload }).spec(1);
      assert.equal(sent(spec), 1);
      await assert.rejects(outboxTextAsync(spec), /lookup failed/);
      await nextTurn();
    }
  });
});

it("MessagePack carries what JSON would", () => {
  class User {
    name = "ann";
    hash = "secret";
    toJSON(): object {
      return { name: this.name };
    }
  }
  const value = {
    users: [new User(), undefined, { hash: "secret", toJSON: () => 1 }],
    absent: undefined,
    method: () => 1,
    byId: new Map([[1, new User()]]),
    floats: new Float32Array([0.5]),
    boxed: Object(5) as unknown,
  };
  const spec = { kind: "a", payload: value };
  assert.deepEqual(sent(spec, new MsgpackCodec()), sent(spec));
  assert.deepEqual(sent({ payload: new User() }, new MsgpackCodec()), { name: "ann" });
});

it("a program's toJSON of bigints rounds nothing, and is reported if it makes text", (test) => {
  const warn = test.mock.method(process, "emitWarning", () => undefined);
  test.after(() => Reflect.deleteProperty(BigInt.prototype, "toJSON"));
  const texts = [Number, String].map((convert) => {
    Reflect.set(BigInt.prototype, "toJSON", function (this: bigint) {
      return convert(this);
    });
    return Buffer.from(new JsonCodec().encode([2n ** 53n + 1n]).payload).toString();
  });
  assert.deepEqual(texts, ["[9007199254740993]", '["9007199254740993"]']);
  assert.equal(warn.mock.callCount(), 1);
});

it("valibot gets a Set of bigints or dates, also as the `as` of a result", async () => {
  const ids = v.object({ ids: v.set(v.bigint()), days: v.set(v.date()) });
  const value = { ids: new Set([1n, 2n]), days: new Set([new Date(0)]) };
  const run = await runTask(defineTask("ids", { payload: ids }), (given) => given, value);
  assert.deepEqual(run.value(ids), value);
  assert.deepEqual(run.value(v.object({ ids: v.fallback(v.set(v.bigint()), new Set<bigint>()) })), {
    ids: value.ids,
  });
  assert.throws(() => run.value(v.string()), /Expected string/);
});
