// graphile-worker on PostgreSQL, with the settings of its own performance page, except that its local
// queue is as large as the prefetch of cronoq.

import { Logger, makeWorkerUtils, run as runWorker } from "graphile-worker";
import pg from "pg";
import { HANDLERS, KINDS, URL, run, version } from "./adapter.mjs";

// By default it logs each job, and to standard output.
const logger = new Logger(() => (level, message) => {
  if (level === "error") console.error(message);
});

class Client {
  async prepare() {
    this.pool = new pg.Pool({ connectionString: URL });
    this.utils = await makeWorkerUtils({ pgPool: this.pool, logger });
    await this.utils.migrate();
    return version("graphile-worker");
  }

  submit(tasks) {
    return this.utils.addJobs(
      tasks.map(({ kind, payload, priority, key }) => ({
        identifier: kind,
        payload: { text: payload },
        priority,
        jobKey: key,
        flags: [key],
      })),
    );
  }

  probe(text) {
    return this.utils.addJob(KINDS[0], { text });
  }

  async left() {
    const found = await this.pool.query("SELECT count(*) FROM graphile_worker._private_jobs");
    return Number(found.rows[0].count);
  }
}

await run(new Client(), (handle) =>
  runWorker({
    connectionString: URL,
    concurrency: HANDLERS,
    maxPoolSize: 25,
    logger,
    taskList: Object.fromEntries(
      KINDS.map((kind) => [kind, async ({ text }) => void (await handle(text))]),
    ),
    preset: {
      worker: { localQueue: { size: 2000 }, completeJobBatchDelay: 0, failJobBatchDelay: 0 },
    },
  }),
);
