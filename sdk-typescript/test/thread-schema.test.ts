/** A schema that only the worker has cannot change what a thread gets, so the worker says so. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { z } from "zod";

import { JsonCodec } from "../src/index.js";
import type { Schema } from "../src/payloads/schema.js";
import { FakeHost, leaseOf } from "../src/testing/fake-host.js";
import { HandlerOutcome } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";
import { Attempt } from "../src/worker/attempt.js";
import { Handler } from "../src/worker/handlers.js";
import { RunningAttempt } from "../src/worker/running-attempt.js";

const file = new URL("./echo-thread.js", import.meta.url);
const withDefault = z.object({ n: z.number().default(1) });

/** Runs two attempts, and returns what the thread got and the number of warnings. */
async function echo(
  inThread: ReturnType<typeof threadHandler>,
  schema: Schema,
  payload: unknown,
): Promise<[unknown, number]> {
  const logged: string[] = [];
  const put = (text: string): void => void logged.push(text);
  const logger = { debug: put, info: put, warn: put, error: put };
  const codec = new JsonCodec();
  const handler = new Handler(schema, inThread, codec, [], logger);
  const runOnce = async (): Promise<unknown> => {
    const run = new RunningAttempt(leaseOf(payload, {}, codec), 0, Infinity);
    const outcome = await handler.run(new Attempt(run, new FakeHost({})), run);
    return new HandlerOutcome(outcome, codec).value();
  };
  await runOnce();
  const got = await runOnce();
  logged.forEach((text) => {
    assert.match(text, /adds or changes a value.*pass the schema to serveThread/);
  });
  return [got, logged.length];
}

for (const workerData of ["plain", "codec"]) {
  const inThread = threadHandler(file, { threads: 1, workerData });

  it(`warns once of a default or transform that a thread misses (${workerData})`, async () => {
    const cases: [Schema, unknown][] = [
      [withDefault, {}],
      [z.array(z.object({ name: z.string().trim() })), [{ name: " a " }]],
      [z.object({ at: z.date() }), { at: "2026-01-02T03:04:05.000Z" }],
      [{ parse: Number }, "5"],
    ];
    for (const [schema, payload] of cases) {
      assert.deepEqual(await echo(inThread, schema, payload), [payload, 1]);
    }
  });

  it(`is silent about stripped keys and unchanged values (${workerData})`, async () => {
    const cases: [Schema, unknown][] = [
      [withDefault, { n: 2, extra: true }],
      [z.object({ items: z.array(withDefault) }), { items: [{ n: 2, extra: true }] }],
      [z.void(), {}],
    ];
    for (const [schema, payload] of cases) {
      assert.deepEqual(await echo(inThread, schema, payload), [payload, 0]);
    }
  });
}

it("is silent if the thread has the schema", async () => {
  const inThread = threadHandler(file, { threads: 1, workerData: "schema" });
  assert.deepEqual(await echo(inThread, withDefault, {}), [{ n: 1 }, 0]);
});
