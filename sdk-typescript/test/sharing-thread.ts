/** The thread of isolation.test: it has no payload schema, and uses its port for other messages too. */

import { setImmediate as nextTurn } from "node:timers/promises";
import { parentPort, workerData } from "node:worker_threads";

import { z } from "zod";

import { defineTask, JsonCodec } from "../src/index.js";
import { serveThread } from "../src/thread.js";

if (workerData === "listen") {
  parentPort?.on("message", () => undefined);
  await nextTurn();
  await nextTurn();
}

class NumberCodec extends JsonCodec {
  override decode(payload: Uint8Array, contentType: string): unknown {
    const value = super.decode(payload, contentType);
    return value === "buffer" ? Buffer.from([1]) : Number(value);
  }
}

serveThread(
  defineTask("post", { result: z.object({ unit: z.string().default("m") }) }),
  (message) => {
    parentPort?.postMessage(message);
    return {};
  },
  { codec: workerData === "numbers" ? new NumberCodec() : undefined },
);
