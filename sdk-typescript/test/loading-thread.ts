/** The thread of worker.test: it loads until the test lets it serve, and counts its attempts. */

import { workerData } from "node:worker_threads";

import { serveThread } from "../src/thread.js";

Atomics.wait(workerData as Int32Array, 0, 0);
let runs = 0;
serveThread(() => ++runs);
