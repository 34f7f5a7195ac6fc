// Computes in a thread for the given time, without yielding.

import { workerData } from "node:worker_threads";

import { serveThread } from "../../../sdk-typescript/dist/esm/thread.js";

serveThread(() => {
    const until = performance.now() + workerData * 1000;
    while (performance.now() < until);
    return null;
});
