/** Tests what readers of logs and live output are told about losses. */

import assert from "node:assert/strict";
import { pbkdf2Sync } from "node:crypto";
import { EventEmitter, getEventListeners, once } from "node:events";
import { Readable } from "node:stream";
import { it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { Client, Worker } from "../src/index.js";
import { startTestServer } from "../src/testing.js";
import { soon } from "./scripted-server.js";

const logger = { debug: String, info: String, warn: String, error: String };

it("a reader warns of the lost end of its attempt", async () => {
  await using server = await soon(startTestServer());
  const { endpoint } = server;
  const warnings: string[] = [];
  const warn = (text: string): void => void warnings.push(text);
  await using client = new Client({ endpoint, logger: { ...logger, warn } });
  await using worker = new Worker({ endpoint, logger });
  const handler = new EventEmitter();
  worker.handler("stall", async (_payload, { signal }) => {
    handler.emit("began");
    await once(signal, "abort");
  });
  const { id } = await client.submit("stall", null);
  worker.start();
  await soon(once(handler, "began"));
  await client.cancel(id);
  await soon(Promise.all([once(handler, "began"), client.redrive(id)]));
  await client.cancel(id);

  await soon(client.logs(id, { follow: true }).next());
  await soon(client.logs(id, { attempt: 1 }).next());
  await soon(client.follow(id).next());
  assert.deepEqual(
    warnings,
    [1, 2, 1, 2].map((one) => `task ${id}: the end of attempt ${one}'s feed may be missing`),
  );
});

it("a handler that obeys its signal leaves no error in the log", async () => {
  await using server = await soon(startTestServer());
  await using client = new Client({ endpoint: server.endpoint, logger });
  await using worker = new Worker({ endpoint: server.endpoint, logger });
  const handler = new EventEmitter();
  worker.handler("stall", async (_payload, attempt) => {
    attempt.log("began");
    handler.emit("began");
    await once(handler, "never", { signal: attempt.signal });
  });
  const { id } = await client.submit("stall", null);
  worker.start();
  await soon(once(handler, "began"));
  await soon(worker.stop({ drainTimeoutMs: 0 }));

  const lines = [];
  for await (const line of client.logs(id)) {
    lines.push(line.text);
  }
  assert.deepEqual(lines, ["began"]);
});

it("a loop that awaits only emit lets other work run", async () => {
  await using server = await soon(startTestServer());
  await using client = new Client({ endpoint: server.endpoint, logger });
  await using worker = new Worker({ endpoint: server.endpoint, logger });
  worker.handler("stream", async (_payload, attempt) => {
    const other = { hasRun: false };
    setImmediate(() => (other.hasRun = true));
    // A full buffer would also make it wait, so the chunks take time instead of room.
    for (let chunks = 0; chunks < 100 && !other.hasRun; chunks++) {
      pbkdf2Sync("", "", 10_000, 32, "sha256");
      await attempt.emit(chunks);
    }
    return other.hasRun;
  });
  worker.start();

  const task = await client.submit("stream", null);
  assert.equal(await soon(task.result()), true);
});

it("a read without follow leaves out later lines", async () => {
  await using server = await soon(startTestServer());
  await using client = new Client({ endpoint: server.endpoint, logger });
  await using worker = new Worker({ endpoint: server.endpoint, logger });
  const handler = new EventEmitter();
  worker.handler("talk", async (_payload, attempt) => {
    attempt.log("early");
    await once(handler, "resume");
    attempt.log("late");
  });
  const task = await client.submit("talk", null);
  worker.start();
  await soon(client.logs(task, { follow: true }).next());

  const lines = client.logs(task);
  assert.equal((await soon(lines.next())).done, false);
  handler.emit("resume");
  await soon(task.result());
  assert.equal((await soon(lines.next())).done, true);
});

it("an idle watch or feed ends when its stream is destroyed", async () => {
  await using server = await startTestServer();
  await using client = new Client({ endpoint: server.endpoint, logger });
  const task = await client.submit("unserved", null);
  const { signal } = new AbortController();
  for (const open of [
    () => client.watch({ signal }),
    () => client.follow(task, { signal }),
    () => client.logs(task, { follow: true, signal }),
  ]) {
    for (const error of [undefined, new Error("the reader left")]) {
      const items = open();
      const pending = items.next();
      await client.get(task);
      const stream = Readable.from(items).destroy(error);
      assert.equal((await soon(once(stream, error ? "error" : "close")))[0], error);
      assert.equal((await pending).done, true);
    }
  }
  assert.equal(getEventListeners(signal, "abort").length, 0);
});

it("a chunk that is refused ends no process, and is named only if nobody awaits it", async () => {
  await using server = await soon(startTestServer());
  const { endpoint } = server;
  const warnings: string[] = [];
  const warn = (text: string): void => void warnings.push(text);
  await using client = new Client({ endpoint, logger });
  await using worker = new Worker({ endpoint, logger: { ...logger, warn } });
  worker.handler("stream", async (_payload, attempt) => {
    await assert.rejects(attempt.emit("x".repeat(70_000)), /too large/);
    void attempt.emit("x".repeat(80_000));
    await nextTurn();
    return "done";
  });
  worker.start();
  assert.equal(await soon((await client.submit("stream", null)).result()), "done");
  assert.match(
    warnings.join(),
    /^task \d+: a chunk .* was dropped: chunk too large \(80002 > 65536\)$/,
  );
});
