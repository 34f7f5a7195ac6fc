/**
 * A handler's live output and log, read by a client.
 *
 *     node live.js [ENDPOINT]
 */

import { captureConsole, Client, Worker } from "cronoq";

const endpoint = process.argv[2] ?? "127.0.0.1:7070";
const worker = new Worker({ endpoint });
const client = new Client({ endpoint });

// docs: live
captureConsole();
worker.handler("answer", async (_question, attempt) => {
  console.warn("the cache is cold");
  await attempt.emit("forty");
  await attempt.emit("-two");
});
worker.start();

const task = await client.submit("answer");
let text = "";
for await (const chunk of client.follow<string>(task)) {
  text = chunk.first ? chunk.value : text + chunk.value; // A retry starts again.
}
for await (const line of client.logs(task)) {
  console.log(line.level, line.text);
}
// docs: end
console.log(text);
await worker.stop();
client.close();
