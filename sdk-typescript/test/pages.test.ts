/** Checks that listings heed their signal within a page. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { HeldSequence, ListHeldSequencesResponse } from "../src/gen/cronoq/v1/admin.js";
import { KindInfo, ListKindsResponse } from "../src/gen/cronoq/v1/kinds.js";
import { TaskInfo, TaskStatus } from "../src/gen/cronoq/v1/task.js";
import { ListTasksResponse } from "../src/gen/cronoq/v1/tasks.js";
import { Client } from "../src/index.js";
import { ScriptedServer } from "./scripted-server.js";

it("yields no more of a page after an abort", async (context) => {
  const server = await new ScriptedServer().start();
  const client = new Client({ endpoint: server.endpoint });
  context.after(() => {
    client.close();
    server.stop();
  });
  const task = TaskInfo.create({ status: TaskStatus.READY });
  const [kind, held] = [KindInfo.create(), HeldSequence.create()];
  server.on("listTasks", () => ListTasksResponse.create({ tasks: [task, task] }));
  server.on("listKinds", () => ListKindsResponse.create({ kinds: [kind, kind] }));
  server.on("listHeldSequences", () =>
    ListHeldSequencesResponse.create({ sequences: [held, held] }),
  );
  const controller = new AbortController();
  const options = { signal: controller.signal };
  const listings = [
    client.list({}, options),
    client.listKinds(options),
    client.listHeldSequences(options),
  ];
  const readers = listings.map((listing) => listing[Symbol.asyncIterator]());
  for (const reader of readers) {
    await reader.next();
  }
  controller.abort();
  for (const reader of readers) {
    await assert.rejects(reader.next(), { name: "AbortError" });
  }
});
