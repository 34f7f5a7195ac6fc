// graphile-worker over PostgreSQL: addJobs for many; what has ended is deleted, nothing is kept.

import { makeWorkerUtils, run as runWorker } from "graphile-worker";
import pg from "pg";
import { KINDS, SLOTS, URL, byCallers, chunks, job, probe, run, work } from "./adapter.mjs";

const POOL = 32;

const options = ({ priority, key, tag }) => ({ priority, jobKey: key, flags: tag && [tag] });

class OverGraphile {
  packages = ["graphile-worker", "pg"];

  async prepare() {
    this.pool = new pg.Pool({ connectionString: URL, max: POOL });
    this.utils = await makeWorkerUtils({ pgPool: this.pool });
    await this.utils.migrate();
  }

  async bulk(count, workload) {
    for (const jobs of chunks(count, workload)) {
      await this.utils.addJobs(
        jobs.map((it) => ({ identifier: it.kind, payload: { text: it.payload }, ...options(it) })),
      );
    }
  }

  single(count) {
    const add = (it) => this.utils.addJob(it.kind, { text: it.payload }, options(it));
    return byCallers(() => add(job()), count);
  }

  probe() {
    return this.utils.addJob(KINDS[0], { text: probe() });
  }

  async left() {
    const found = await this.pool.query("SELECT count(*) FROM graphile_worker._private_jobs");
    return Number(found.rows[0].count);
  }
}

async function serve() {
  const size = Number(process.argv[3] ?? 0);
  await runWorker({
    connectionString: URL,
    concurrency: SLOTS,
    maxPoolSize: Math.min(SLOTS + 2, 40),
    taskList: Object.fromEntries(KINDS.map((kind) => [kind, async ({ text }) => void work(text)])),
    preset: size
      ? { worker: { localQueue: { size }, completeJobBatchDelay: 0, failJobBatchDelay: 0 } }
      : undefined,
  });
}

await run(new OverGraphile(), serve);
