// Uses what commit dea2698 added to the TypeScript SDK. Frozen: see ../test_programs.py.

import assert from "node:assert/strict";
import * as cronoq from "cronoq";
import { runHandler } from "cronoq/testing";

const connection = { endpoint: process.env.CRONOQ_ENDPOINT!, token: process.env.CRONOQ_TOKEN! };
const Text = { parse: String };
const logs = cronoq.logStream();
let charges = 0;

async function order(item: string, attempt: cronoq.Attempt): Promise<string> {
  const [receipt, length]: [string, number] = await Promise.all([
    attempt.step("charge", () => {
      charges += 1;
      logs.write(`${JSON.stringify({ level: "warning", msg: "charging" })}\n`);
      return `paid ${item}`;
    }),
    attempt.step("measure", async () => item.length, { as: { parse: Number } }),
  ]);
  const coupon = attempt.step("coupon", () => {
    throw new cronoq.Permanent("declined");
  });
  await assert.rejects(coupon, cronoq.StepFailedError);
  await attempt.sleep("nap", 1);
  try {
    await attempt.receive("address", { name: "early", timeoutMs: 0 });
  } catch (error) {
    if (!(error instanceof cronoq.ReceiveTimeoutError)) throw error;
  }
  try {
    await attempt.subtask("ship", "", { name: "nothing" });
  } catch (error) {
    if (error instanceof cronoq.Suspended) throw error;
    assert.ok(error instanceof cronoq.SubtaskFailedError && error.status === "failed");
  }
  const address: string = await attempt.receive("paid", { as: Text, timeoutMs: 86_400_000 });
  const [label] = await attempt.all([
    attempt.subtask("ship", address, { as: Text, priority: "high" }),
    attempt.sleep("until", new Date(2020, 1)),
  ]);
  attempt.log("shipped", "error");
  await attempt.emit(label.trim());
  return `${receipt} ${length}`;
}

const worker = new cronoq.Worker({ ...connection, slots: 4 });
worker.handler("order", Text, order);
worker.handler("ship", Text, (address) => {
  if (address === "") throw new cronoq.Permanent("no address");
  return address.toUpperCase();
});
worker.handler("report", async (_, attempt) => (await attempt.parentResult(attempt.parents[0])).status);
worker.start();
const client = new cronoq.Client({ ...connection, deadlineMs: 30_000 });

const task = await client.submit("order", "tea", { key: "tea" });
assert.ok(await client.signal(task, "paid", "dock 4", { id: "once" }));
assert.equal(await task.result(), "paid tea 3");
assert.equal(charges, 1);
await assert.rejects(client.signal("tea", "paid"), cronoq.TaskEndedError);
const written: unknown[] = [];
for await (const chunk of client.follow("tea")) written.push(chunk.value);
for await (const line of client.logs("tea")) written.push(line.text);
assert.match(written.join(), /^DOCK 4,.*charging.*,shipped$/s);
const { kind, state } = (await client.detail("tea")).entries.find(({ name }) => name === "coupon")!;
assert.deepEqual([kind, state], ["step", "failed"]);
assert.equal(await (await client.submit("report", null, { deps: [task.id] })).result(), "succeeded");
assert.equal((await client.bulk("delete", { text: "no address" })).changed, 1);

client.close();
await worker.stop();
const outcome = await runHandler(order, "tea", { steps: { charge: "paid" }, waits: { nap: null } });
assert.deepEqual(outcome.waitingFor, ["early"]);
assert.equal(JSON.parse(cronoq.outboxText({ kind: "order", key: "k" })).key, "k");
console.log("done");
