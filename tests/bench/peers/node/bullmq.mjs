// BullMQ over Redis: addBulk for many; a key is the job's id.

import { Queue, Worker } from "bullmq";
import { KINDS, SLOTS, URL, byCallers, chunks, job, probe, run, work } from "./adapter.mjs";

const { hostname, port } = new globalThis.URL(URL);
const connection = { host: hostname, port: Number(port), maxRetriesPerRequest: null };

const options = ({ priority, key }) => key && { priority: 1 + priority, jobId: key };

class OverBullMq {
  packages = ["bullmq"];

  async prepare() {
    this.queue = new Queue("jobs", { connection });
  }

  async bulk(count, workload) {
    for (const jobs of chunks(count, workload)) {
      await this.queue.addBulk(
        jobs.map((it) => ({ name: it.kind, data: it.payload, opts: options(it) })),
      );
    }
  }

  single(count) {
    const add = (it) => this.queue.add(it.kind, it.payload, options(it));
    return byCallers(() => add(job()), count);
  }

  probe() {
    return this.queue.add(KINDS[0], probe());
  }

  async left(submitted) {
    return submitted - (await this.queue.getCompletedCount());
  }
}

function serve() {
  new Worker("jobs", async ({ data }) => work(data), { connection, concurrency: SLOTS });
}

await run(new OverBullMq(), serve);
