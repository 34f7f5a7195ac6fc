/** Checks that a call ends when its caller gives up. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { it, mock, type TestContext } from "node:test";

import { Client, DeadlineError, defineTask, QueueFullError } from "../src/index.js";
import { addAbortCallback, removeAbortCallback } from "../src/util/abort.js";
import { ScriptedServer, soon } from "./scripted-server.js";

async function clientOf(context: TestContext): Promise<Client> {
  const server = await new ScriptedServer().start();
  const client = new Client({ endpoint: server.endpoint });
  context.after(() => {
    client.close();
    server.stop();
  });
  return client;
}

it("notices an abort whose propagation is stopped", () => {
  const controller = new AbortController();
  const { signal } = controller;
  signal.addEventListener("abort", (event) => {
    event.stopImmediatePropagation();
  });
  const callback = mock.fn();
  addAbortCallback(signal, callback);
  removeAbortCallback(signal, callback);
  assert.equal(getEventListeners(signal, "abort").length, 1);
  addAbortCallback(signal, callback);
  controller.abort();
  assert.equal(callback.mock.callCount(), 1);
});

for (const limit of ["signal", "deadline"]) {
  it(`stops waiting for a schema at the ${limit}`, async (context) => {
    const client = await clientOf(context);
    const validate = () => new Promise<{ value: unknown }>(() => undefined);
    const stuck = defineTask("stuck", {
      payload: { "~standard": { version: 1, vendor: "test", validate } },
    });
    const spec = stuck.spec(1, { sequence: "s" });
    const [earlier, controller] = [new AbortController(), new AbortController()];
    const head = client.submit(spec, { signal: earlier.signal });
    const options = limit === "signal" ? { signal: controller.signal } : { callDeadlineMs: 1 };
    const calls = [
      client.submit(spec, options),
      client.submit({ kind: "behind", sequence: "s" }, options),
      client.submitBatch([spec], options),
      client.submitMany([spec], options).then(([error]) => Promise.reject(error as Error)),
    ];
    controller.abort();
    const expected = limit === "signal" ? { name: "AbortError" } : DeadlineError;
    await soon(Promise.all(calls.map((call) => assert.rejects(call, expected))));
    earlier.abort();
    await assert.rejects(head, { name: "AbortError" });
  });
}

it("does not report an abort's reason as a task's refusal", async (context) => {
  const client = await clientOf(context);
  const controller = new AbortController();
  const call = client.submitMany([{ kind: "k" }], { signal: controller.signal });
  controller.abort(new QueueFullError("of another call"));
  await assert.rejects(call, QueueFullError);
});
