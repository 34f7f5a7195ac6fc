/** Tests a prefetching worker of one slot against a scripted server, on a clock that tests move. */

import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";
import type { Socket } from "node:net";
import { afterEach, beforeEach, describe, it } from "node:test";

import type { Report } from "../src/gen/cronoq/v1/workers.js";
import { Worker } from "../src/index.js";
import { Backlog } from "../src/worker/backlog.js";
import { RunningAttempt } from "../src/worker/running-attempt.js";
import {
  Deferred,
  makeLease,
  Queue,
  QUICK,
  ScriptedServer,
  soon,
  type WorkStream,
} from "./scripted-server.js";

let now = 0;
performance.now = () => now;

beforeEach(() => {
  now = 0;
});

/** The newest connection of a worker. */
let socket: Socket;
subscribe("net.client.socket", (message) => {
  ({ socket } = message as { socket: Socket });
});

/** Several times the server's flow-control window, and less than gRPC's buffer for retries. */
const LARGE_BYTES = 500_000;

function describeReport({ report }: Report): string {
  assert.ok(report !== undefined && "lease" in report.value);
  const isUnstarted = report.$case === "nack" && report.value.unstarted;
  return `${isUnstarted ? "unstarted" : report.$case} ${report.value.lease}`;
}

describe("a prefetching worker", () => {
  let server: ScriptedServer;
  let worker: Worker;
  let stream: WorkStream;
  /** Starts of handlers, calls of `onAbort` and warnings. */
  let events: string[];
  let held: Queue<Deferred>;

  beforeEach(async () => {
    [events, held] = [[], new Queue()];
    server = await new ScriptedServer().start();
    const [ignore, note] = [() => undefined, (text: string) => void events.push(text)];
    worker = new Worker({
      endpoint: server.endpoint,
      prefetch: 8,
      backoff: QUICK,
      logger: { debug: ignore, info: ignore, warn: note, error: note },
      onAbort: ({ taskId }) => void events.push(`abort ${taskId - 1000n}`),
    });
    worker.handler("echo", async (_payload, { taskId }) => {
      events.push(`start ${taskId - 1000n}`);
      const end = new Deferred();
      held.put(end);
      await end.promise;
    });
    worker.handler("brief", () => {
      now += 0.4;
    });
    worker.handler("large", () => {
      events.push(`start after ${Math.floor(socket.bytesWritten / LARGE_BYTES)} results`);
      return "x".repeat(LARGE_BYTES);
    });
    worker.start();
    stream = await server.stream();
  });

  afterEach(async () => {
    const stopping = worker.stop({ drainTimeoutMs: 0 });
    await stream.endOfWorker();
    stream.end();
    await soon(stopping);
    server.stop();
  });

  function accept(prefetch: number, ...adopted: bigint[]): void {
    assert.equal(stream.register.prefetch, 8);
    stream.accept({ protocolVersion: 8, prefetch, adopted });
  }

  /** Sends leases, and returns once the first handler runs. */
  async function lease(...numbers: number[]): Promise<Deferred> {
    stream.lease(...numbers.map((number) => makeLease(number)));
    return await held.take();
  }

  async function finishNext(): Promise<void> {
    (await held.take()).resolve(undefined);
  }

  async function expectReports(...wanted: string[]): Promise<void> {
    assert.deepEqual((await stream.reports(wanted.length)).map(describeReport), wanted);
  }

  it("starts leases in order, each before the event loop turns", async () => {
    accept(8);
    const first = await lease(1, 2, 3);
    assert.deepEqual(events, ["start 1"]);
    setImmediate(() => events.push("turn"));
    first.resolve(undefined);
    await finishNext();
    await finishNext();
    await expectReports("complete 1", "complete 2", "complete 3");
    assert.deepEqual(events, ["start 1", "start 2", "start 3", "turn"]);
  });

  it("reports while handlers that never wait work off the backlog", async () => {
    accept(8);
    stream.lease(...[1, 2, 3, 4, 5, 6].map((number) => makeLease(number, { kind: "brief" })));
    await expectReports("complete 1", "complete 2", "complete 3", "complete 4");
    await expectReports("complete 5", "complete 6");
  });

  it("starts no lease that has waited for a second behind a blocked event loop", async () => {
    accept(8);
    const first = await lease(1, 2, 3);
    now += 1000;
    first.resolve(undefined);
    await expectReports("complete 1", "unstarted 2", "unstarted 3");
    assert.deepEqual(events, ["start 1"]);
  });

  it("lets the event loop poll for aborts after a handler has blocked it", async () => {
    accept(8);
    const first = await lease(1, 2);
    now += 900;
    setImmediate(() => setImmediate(() => events.push("polled")));
    first.resolve(undefined);
    await finishNext();
    await expectReports("complete 1", "complete 2");
    assert.deepEqual(events, ["start 1", "polled", "start 2"]);
  });

  it("writes the report that frees a slot before it starts a lease with a timeout", async () => {
    accept(8);
    stream.lease(...[1, 2, 3].map((number) => makeLease(number, { kind: "brief", timeoutS: 9 })));
    for (const number of [1, 2, 3]) {
      await expectReports(`complete ${number}`);
    }
  });

  it("sends all of a large report before it starts a lease with a timeout", async () => {
    accept(8);
    stream.lease(...[1, 2, 3].map((number) => makeLease(number, { kind: "large", timeoutS: 9 })));
    await expectReports("complete 1", "complete 2", "complete 3");
    assert.deepEqual(
      events,
      [0, 1, 2].map((count) => `start after ${count} results`),
    );
  });

  it("drops an aborted lease without its handler", async () => {
    accept(8);
    const first = await lease(1, 2, 3);
    stream.abort(2n);
    await expectReports("cancelled 2");
    first.resolve(undefined);
    await finishNext();
    await expectReports("complete 1", "complete 3");
    assert.deepEqual(events, ["start 1", "start 3"]);
  });

  it("gives everything back at a drain", async () => {
    accept(8);
    const first = await lease(1, 2, 3);
    void worker.stop();
    await stream.expect("setSlots");
    await expectReports("unstarted 2", "unstarted 3");
    stream.lease(makeLease(4));
    await expectReports("unstarted 4");
    first.resolve(undefined);
    await expectReports("complete 1");
    assert.deepEqual(events, ["start 1"]);
  });
});

describe("the backlog", () => {
  it("gives prefetched leases back when the oldest has waited for a second", (test) => {
    test.mock.timers.enable({ apis: ["setTimeout"] });
    test.mock.method(globalThis, "setImmediate", (call: () => void) => {
      call();
    });
    const returned: bigint[] = [];
    const backlog = new Backlog((run) => returned.push(run.lease));
    const add = (lease: number, isPrefetched = true): void => {
      const run = new RunningAttempt(makeLease(lease), now, 30_000);
      backlog.add([Object.assign(run, { isPrefetched })]);
    };
    const pass = (ms: number): void => {
      now += ms;
      test.mock.timers.tick(ms);
    };
    add(1);
    pass(600);
    add(2, false);
    add(3);
    assert.equal(backlog.next(now)?.lease, 1n);
    pass(400);
    pass(599);
    add(4);
    assert.equal(returned.length, 0);
    pass(1);
    assert.deepEqual(returned, [3n, 4n]);
    assert.equal(backlog.next(now)?.lease, 2n);
  });
});
