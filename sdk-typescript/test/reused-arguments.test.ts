/** A call sends its arguments as they were, and each caller gets a result of its own. */

import assert from "node:assert/strict";
import { afterEach, beforeEach, it } from "node:test";

import { z } from "zod";

import { TaskStatus } from "../src/gen/cronoq/v1/task.js";
import {
  StatusEvents,
  SubmitColumnsResponse,
  type SubmitManyRequest,
  type SubmitTasksRequest,
  type WatchRequest,
} from "../src/gen/cronoq/v1/tasks.js";
import { Client, type Codec, defineTask } from "../src/index.js";
import { makeResult, Queue, ScriptedServer } from "./scripted-server.js";

const slow = defineTask("slow", {
  payload: z.any().refine(async () => await Promise.resolve(true)),
});
let server: ScriptedServer;
let client: Client;

beforeEach(async () => {
  server = await new ScriptedServer().start();
  server.on<SubmitManyRequest>("submitBatch", ({ tasks }) => ({
    tasks: tasks.map(() => ({ id: 1n, duplicate: false })),
  }));
  client = new Client({ endpoint: server.endpoint });
});

afterEach(() => {
  client.close();
  server.stop();
});

function batchPayloads(): string[] {
  return server
    .requests<SubmitManyRequest>("submitBatch")
    .flatMap(({ tasks }) => tasks)
    .map(({ payload }) => String(payload));
}

/** It waits for its own schema, or for that of an earlier task of its sequence. */
it("a submit that has to wait keeps its bytes and options", async () => {
  const seen: string[] = [];
  server.on<SubmitTasksRequest>("submitTasks", ({ payloads, templates }) => {
    seen.push(...payloads.map((payload) => [payload, templates[0]?.tags.get("lane")].join()));
    return SubmitColumnsResponse.create({ ids: payloads.map(() => 1n) });
  });
  const [bytes, options] = [Buffer.from("a"), { sequence: "s", tags: { lane: "b" } }];
  const calls = [client.submit(slow, bytes, options), client.submit("plain", bytes, options)];
  bytes.fill("x");
  options.tags.lane = "x";
  await Promise.all(calls);
  assert.deepEqual(seen, ["a,b", "a,b"]);
});

/** Both the tasks before an asynchronous schema and those after it. */
it("a batch keeps its payloads and keys", async () => {
  const spec = { kind: "plain", payload: [1], key: "a" };
  const calls = [client.submitBatch([spec]), client.submitBatch([spec, slow.spec(2), spec])];
  spec.payload[0] = 9;
  spec.key = "x";
  const keys = (await Promise.all(calls)).flat().map(({ key }) => key);
  assert.deepEqual(
    [keys, batchPayloads().sort()],
    [
      ["a", "a", "", "a"],
      ["2", "[1]", "[1]", "[1]"],
    ],
  );
});

/** MessagePack's `encodeSharedRef` does so. A default is encoded a second time. */
it("a codec that reuses its buffer gives each validated task its own payload", async () => {
  const reused = Buffer.alloc(64);
  const codec: Codec = {
    encode: (value) => ({
      payload: reused.subarray(0, reused.write(JSON.stringify(value))),
      contentType: "application/json",
    }),
    decode: (bytes): unknown => JSON.parse(bytes.toString()),
  };
  client.close();
  client = new Client({ endpoint: server.endpoint, codec });
  const task = defineTask("count", { payload: z.object({ n: z.number().default(2) }) });
  await client.submitBatch([{ n: 1 }, {}, {}, { n: 3 }].map((payload) => task.spec(payload)));
  assert.deepEqual(batchPayloads(), ['{"n":1}', '{"n":2}', '{"n":2}', '{"n":3}']);
});

/** One answer of the server settles both. */
it("concurrent waits share neither the output nor a failure's details", async () => {
  const result = { ...makeResult(1n, "a"), failure: { code: "c", details: Buffer.from("[1]") } };
  server.on("waitMany", async function* () {
    yield await Promise.resolve({ results: [result], succeeded: [], expiring: false, errors: [] });
  });
  const [first, second] = await Promise.all([client.wait(1n), client.wait(1n)]);
  first.output?.fill(0);
  (first.failure?.details as number[]).pop();
  assert.deepEqual([String(second.output), second.failure?.details], ["a", [1]]);
});

/** It is sent only when the loop begins. */
it("a watch keeps its cursor", async () => {
  const asked = new Queue<string>();
  server.on<WatchRequest>("watchBatches", async function* (request) {
    asked.put(String(request.afterCursor));
    yield await new Promise(() => undefined);
  });
  const afterCursor = Buffer.from("a");
  const events = client.watch({ afterCursor });
  afterCursor.fill("x");
  events.next().catch(() => undefined);
  assert.equal(await asked.take(), "a");
});

/** An event belongs to its reader, who may reuse the buffer. */
it("a watch keeps its position when the reader changes a cursor", async () => {
  server.on<WatchRequest>("watchBatches", async function* ({ afterCursor }) {
    const cursor = Buffer.from(`${String(afterCursor)}a`);
    yield await Promise.resolve(
      StatusEvents.create({ events: [{ cursor, status: TaskStatus.SUCCEEDED }] }),
    );
  });
  const seen: string[] = [];
  for await (const { cursor } of client.watch()) {
    if (seen.push(String(cursor)) === 2) {
      break;
    }
    cursor.fill(0);
  }
  assert.deepEqual(seen, ["a", "aa"]);
});

/** A spread misses what a proxy supplies, and fields that are not enumerable. */
it("a spec is sent alike with and without a schema in its batch", async () => {
  const hidden = Object.defineProperty({ kind: "plain" }, "key", { value: "a" });
  const proxy = new Proxy(
    { kind: "plain" },
    { get: (own, name): unknown => (name === "pool" ? "b" : Reflect.get(own, name)) },
  );
  await client.submitBatch([hidden, proxy]);
  await client.submitBatch([hidden, proxy, slow.spec(1)]);
  const [without, beside] = server.requests<SubmitManyRequest>("submitBatch");
  assert.deepEqual(beside?.tasks.slice(0, 2), without?.tasks);
});

/** A codec may refuse bytes, or upload them. */
it("a batch does not encode bytes that are transformed already", async () => {
  client.close();
  const codec: Codec = { encode: () => assert.fail("encoded"), decode: () => null };
  client = new Client({ endpoint: server.endpoint, codec });
  const stored = { payload: Buffer.from("a"), contentType: "application/json;transform=zlib" };
  await client.submitBatch([stored, slow.spec()]);
  assert.deepEqual(batchPayloads(), ["a", ""]);
});

/** Defaults are not copied, since a program may fill them later. */
it("definitions warn if they share defaults that changed between them", (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  const tags = { lane: "a" };
  defineTask("first", { tags });
  defineTask("second", { tags });
  assert.equal(warn.mock.callCount(), 0);
  tags.lane = "b";
  defineTask("third", { tags });
  assert.equal(warn.mock.callCount(), 1);
});
