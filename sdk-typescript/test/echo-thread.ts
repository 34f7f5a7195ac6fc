/** The thread of thread-schema.test: it returns its payload. */

import { workerData } from "node:worker_threads";

import { z } from "zod";

import { JsonCodec } from "../src/index.js";
import { serveThread } from "../src/thread.js";

class OwnCodec extends JsonCodec {
  override decode(payload: Uint8Array, contentType: string): unknown {
    return super.decode(payload, contentType);
  }
}

serveThread((payload) => payload, {
  codec: workerData === "codec" ? new OwnCodec() : undefined,
  payload: workerData === "schema" ? z.object({ n: z.number().default(1) }) : undefined,
});
