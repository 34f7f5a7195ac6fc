/**
 * A booking that is undone if its trip fails or is cancelled, its repair, and its tests.
 *
 *     node trip.js [ENDPOINT]
 */

import assert from "node:assert/strict";

import { type Attempt, Cancel, Client, defineTask, Permanent, Worker } from "cronoq";
import { runTask } from "cronoq/testing";
import { z } from "zod";

const DAY = 86_400_000;
const endpoint = process.argv[2] ?? "127.0.0.1:7070";
const worker = new Worker({ endpoint });
const client = new Client({ endpoint });
let isCardValid = false;

const bank = {
  charge(key: string, signal: AbortSignal): string {
    signal.throwIfAborted();
    if (!isCardValid) {
      throw new Permanent("card declined");
    }
    return key;
  },
};

function book(seat: string): void {
  console.log(`booked ${seat}`);
}

// docs: handler
const trip = defineTask<string, string>("trip");
const release = defineTask<string>("release");

async function travel(seat: string, attempt: Attempt): Promise<string> {
  await attempt.compensate("release", release.spec(seat));
  await attempt.step("book", () => {
    book(seat);
  });
  const answer = await attempt.first("answer", [
    attempt.receive("confirmed", { as: z.string() }),
    attempt.sleep("expired", DAY),
  ]);
  if (answer.index === 1) {
    throw new Cancel("not confirmed in time");
  }
  await attempt.step("pay", (signal) => bank.charge(attempt.idempotencyKey("pay"), signal), {
    retries: 5,
    timeoutMs: 30_000,
  });
  return `${seat} for ${answer.value}`;
}

// docs: end
worker.handler(trip, travel);
worker.handler(release, (seat) => {
  console.log(`released ${seat}`);
});
worker.start();

const task = await client.submit(trip, "12A");
await client.signal(task, "confirmed", "sales");
console.log((await task.wait()).message);
isCardValid = true;

// docs: repair
const plan = await client.redrive(task, { fromStart: true, dryRun: true });
console.log(plan.repeatedSteps, plan.droppedSignals); // [ 'book' ] [ 'confirmed' ]
await client.redrive(task, { fromStart: true });
await client.signal(task, "confirmed", "sales");
// docs: end
console.log(await task.result());
await worker.stop();
client.close();

// docs: test
const run = await runTask(trip, travel, "12A", {
  steps: { book: null, pay: new Permanent("card declined") },
  signals: { confirmed: ["sales"] },
});
assert.deepEqual([run.status, run.message], ["failed", "card declined"]);
assert.deepEqual(run.compensations, [{ name: "release", kind: "release", payload: "12A" }]);
// docs: end
