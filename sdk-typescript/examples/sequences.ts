/**
 * Tasks in order, and a debounced task.
 *
 *     node sequences.js [ENDPOINT]
 */

import { Client, defineTask, Worker } from "cronoq";

const endpoint = process.argv[2] ?? "127.0.0.1:7070";
const client = new Client({ endpoint });
const worker = new Worker({ endpoint, slots: 4 });
worker.handler("reply", (text) => {
  console.log(text);
});
worker.start();

// docs: sequences
// One at a time, in this order.
await client.submit("reply", "hello", { sequence: "chat-7" });
const last = await client.submit("reply", "bye", { sequence: "chat-7" });

// Once, 5 s after the last change, and at most a minute after the first.
const reindex = defineTask<number>("reindex", {
  supersede: "waiting",
  delayMs: 5_000,
  maxDelayMs: 60_000,
});
const first = await client.submit(reindex, 7, { sequence: "shop-7" });
const second = await client.submit(reindex, 7, { sequence: "shop-7" });
const { supersededBy } = await first.wait(); // The id of the second.
// docs: end
await last.result();
console.log(supersededBy === second.id);
await second.cancel();
await worker.stop();
client.close();
