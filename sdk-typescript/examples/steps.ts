/**
 * An order that waits for an approval, and its test.
 *
 *     node steps.js [ENDPOINT]
 */

import assert from "node:assert/strict";

import { type Attempt, Client, defineTask, Worker } from "cronoq";
import { runHandler } from "cronoq/testing";
import { z } from "zod";

const DAY = 86_400_000;
const endpoint = process.argv[2] ?? "127.0.0.1:7070";
const worker = new Worker({ endpoint });
const client = new Client({ endpoint });

function charge(cents: number): string {
  console.log(`charging ${cents}`);
  return "payment-1";
}

// docs: handler
const order = defineTask<string[], string>("order");
const label = defineTask<string, string>("label");

async function fulfil(boxes: string[], attempt: Attempt): Promise<string> {
  const payment = await attempt.step("charge", () => charge(500 * boxes.length));
  const by = await attempt.receive("approved", { as: z.string(), timeoutMs: 3 * DAY });
  const labels = await attempt.all(boxes.map((box) => attempt.subtask(label, box, { name: box })));
  return `${payment}, approved by ${by}: ${labels.join(" ")}`;
}

// docs: end
worker.handler(order, fulfil);
worker.handler(label, (box) => box.toUpperCase());
worker.start();

// docs: handler
const task = await client.submit(order, ["a", "b"]);
await client.signal(task, "approved", "sales");
// docs: end
console.log(await task.result());
await worker.stop();
client.close();

// docs: test
const outcome = await runHandler(fulfil, ["a", "b"], {
  steps: { charge: "payment-1" },
  waits: { approved: "sales" },
});
assert.deepEqual(outcome.waitingFor, ["a", "b"]);
// docs: end
