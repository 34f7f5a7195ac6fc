/** A thread that returns the text of a step's bytes. */

import { serveThread } from "../src/thread.js";

serveThread(async (_payload, attempt) =>
  String(await attempt.step("read", () => Buffer.from("cv"))),
);
