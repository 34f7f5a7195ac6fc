// Uses the TypeScript SDK of release 0.3.0. Frozen: see ../test_programs.py.

import assert from "node:assert/strict";
import * as cronoq from "cronoq";
import { runHandler } from "cronoq/testing";

const connection = {
  endpoint: process.env.CRONOQ_ENDPOINT!,
  token: process.env.CRONOQ_TOKEN!,
  codec: new cronoq.TransformingCodec(new cronoq.MsgpackCodec(), [new cronoq.ZlibTransform()]),
};
const Order = { parse: (value: unknown) => value as { count: number; cents: number } };

function echo(value: unknown, attempt: cronoq.Attempt): unknown {
  if (value === "again" && attempt.number === 1) {
    throw new cronoq.Retryable("later", { retryAfterMs: 1 });
  }
  if (value === "failed") throw new cronoq.Permanent("no");
  if (value === "cancelled") throw new cronoq.Cancel("no");
  if (value === "dead_lettered") throw new Error("no");
  return value;
}

const worker = new cronoq.Worker({ ...connection, slots: 4, name: "shop", labels: { zone: "a" } });
worker.handler("price", Order, ({ count, cents }) => count * cents);
worker.handler("echo", echo);
worker.handler("total", async (_, attempt) => {
  attempt.signal.throwIfAborted();
  attempt.progress("adding");
  const parts = await Promise.all(attempt.parents.map((parent) => attempt.output(parent)));
  return parts.map(Number).reduce((sum, part) => sum + part);
});
worker.start();
await worker.waitReady();
const client = new cronoq.Client({ ...connection, deadlineMs: 30_000 });

const task = await client.submit("price", { count: 2, cents: 50 }, {
  key: "a", priority: "high", tags: { t: "1" }, labels: { zone: "a" }, resources: { db: 1 },
  tenant: "shop", timeoutMs: 30_000, notBefore: new Date(2020, 1), retry: { maxAttempts: 5 },
});
const cents: number = await task.result({ as: { parse: Number }, timeoutMs: 60_000 });
assert.equal(cents, 100);
assert.ok((await client.submit({ kind: "price", key: "a" }, { callDeadlineMs: 30_000 })).duplicate);
assert.equal((await client.get("a")).maxAttempts, 5);
assert.equal((await client.detail(task.id)).task.tags.t, "1");
const specs: cronoq.TaskSpec[] = [
  { kind: "total", deps: [task.id, { target: "b", cond: "on_complete" }] },
  { kind: "price", payload: { count: 1, cents: 5 }, key: "b" },
];
const ids: bigint[] = (await client.submitBatch(specs)).map(({ id }) => id);
assert.deepEqual((await client.waitMany(ids)).map((one) => client.decode(one)), [105, 5]);
for (const value of ["again", "é".repeat(2000), { list: [1.5, null] }]) {
  const handle = await client.submit("echo", value, { key: cronoq.newKey() });
  assert.deepEqual(await handle.result(), value);
}
for (const status of ["failed", "cancelled", "dead_lettered"]) {
  await assert.rejects(
    (await client.submit("echo", status)).result(),
    (error) => error instanceof cronoq.TaskFailedError && error.status === status,
  );
}
for await (const event of client.watch({ ids: [task.id] })) {
  assert.equal(event.status, "succeeded");
  break;
}

const [idle, refused] = await client.submitMany([{ kind: "x", pool: "idle" }, { kind: "x", pool: "no" }]);
assert.ok(idle instanceof cronoq.TaskHandle && refused instanceof cronoq.PoolUnknownError);
await assert.rejects(idle.wait({ timeoutMs: 10 }), cronoq.WaitTimeoutError);
const listed = [];
for await (const { id } of client.list({ pools: ["idle"] }, { pageSize: 1 })) listed.push(id);
assert.deepEqual(listed, [idle.id]);
assert.ok((await idle.cancel()) && (await client.retry(idle.id)));
assert.equal((await client.bulk("cancel", { pools: ["idle"] })).changed, 1);
assert.ok(await client.delete(idle.id));
await assert.rejects(client.get(idle.id), { reason: "task_unknown" });

const template = { kind: "echo", payload: "tick" };
await client.putSchedule({ name: "s", cron: "0 3 29 2 *", tz: "Europe/Berlin", overlap: "allow", template });
assert.equal((await client.previewSchedule("s", { count: 2 }))[1].getUTCHours(), 2);
assert.equal(await client.result(await client.triggerSchedule("s")), "tick");
await client.pauseSchedule("s");
assert.ok((await client.schedule("s")).schedule.paused);
await client.resumeSchedule("s");
assert.ok(await client.removeSchedule("s"));
await client.pausePool("idle");
const snapshot = await client.snapshot();
assert.deepEqual([snapshot.pools[1].paused, snapshot.totals.deadLettered], [true, 1]);
await client.resumePool("idle");
assert.equal((await client.setResource("db", { permits: 5 })).permits, 5);

client.close();
await worker.stop();
assert.equal((await runHandler(echo, "x")).value(), "x");
console.log("done");
