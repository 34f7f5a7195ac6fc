/** Checks that a call ends when its caller gives up. */

import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { it, mock, type TestContext } from "node:test";

import { Client, DeadlineError, defineTask, CronoqError, QueueFullError } from "../src/index.js";
import { addAbortCallback, removeAbortCallback } from "../src/util/abort.js";
import { ScriptedServer, soon, until } from "./scripted-server.js";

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

for (const call of ["batch", "watch"]) {
  it(`ends the stream of a ${call} that is aborted in the tick of its start`, async (context) => {
    let open = 0;
    const server = createServer().on("stream", (stream: ServerHttp2Stream, headers) => {
      stream.on("error", () => undefined).resume();
      if (headers[":path"]?.endsWith("/Get") === true) {
        stream.respond({ "grpc-status": "5" }, { endStream: true });
      } else {
        open += 1;
        stream.on("close", () => (open -= 1));
      }
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    const client = new Client({ endpoint: `127.0.0.1:${(server.address() as AddressInfo).port}` });
    context.after(() => {
      client.close();
      server.close();
    });
    await assert.rejects(client.get(1n), CronoqError);
    const controller = new AbortController();
    const started =
      call === "batch"
        ? client.submitBatch([{ kind: "k" }], { signal: controller.signal })
        : client.watch({ signal: AbortSignal.abort() }).next();
    controller.abort();
    await assert.rejects(started, { name: "AbortError" });
    await assert.rejects(client.get(1n), CronoqError); // The server has seen what came before.
    await until(() => open === 0);
  });
}

it("notices an abort at any moment of an asynchronous schema", async (context) => {
  const client = await clientOf(context);
  const validate = (value: unknown) => Promise.resolve({ value });
  const checked = defineTask("checked", {
    payload: { "~standard": { version: 1, vendor: "test", validate } },
  });
  for (let ticks = 0; ticks < 12; ticks++) {
    const controller = new AbortController();
    const call = client.submit(checked, 1, { signal: controller.signal });
    for (let tick = 0; tick < ticks; tick++) {
      await Promise.resolve();
    }
    controller.abort();
    await assert.rejects(call, { name: "AbortError" });
  }
});
