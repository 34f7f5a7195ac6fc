/** Tests a worker behind a TCP balancer without health checks (RR-08). */

import assert from "node:assert/strict";
import { promises as dns } from "node:dns";
import { once } from "node:events";
import net, { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { pipeline } from "node:stream";
import { it } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";

import { GetRequest, TasksService } from "../src/gen/cronoq/v1/tasks.js";
import { UnavailableError, Worker } from "../src/index.js";
import { clientSettings } from "../src/options.js";
import { Dialer } from "../src/transport/channel.js";
import { QUICK, ScriptedServer, soon } from "./scripted-server.js";

// How long the balancer tries a server that is down; longer than gRPC's first backoff.
const FAILS_AFTER_MS = 100;

it("gets past a server that is down, when every second connection works", async () => {
  const server = await new ScriptedServer().start();
  let isDown = false;
  const balancer = createServer((socket) => {
    isDown = !isDown;
    if (isDown) {
      socket.on("error", () => undefined);
      setTimeout(() => socket.destroy(), FAILS_AFTER_MS);
    } else {
      pipeline(socket, connect(server.port, "127.0.0.1"), socket, () => undefined);
    }
  });
  await once(balancer.listen(0, "127.0.0.1"), "listening");
  const { port } = balancer.address() as AddressInfo;
  const worker = new Worker({ endpoint: `127.0.0.1:${port}`, backoff: QUICK });
  worker.handler("any", () => undefined);
  worker.start();
  try {
    const stream = await server.stream();
    stream.accept();
    await soon(worker.waitReady());
  } finally {
    server.stop();
    balancer.close();
    await worker.stop({ drainTimeoutMs: 0 });
  }
});

/** A name may have an address per replica, and the first may be a standby. */
it("connects to every address of a name", async (test) => {
  const server = await new ScriptedServer().start();
  test.after(() => {
    server.stop();
  });
  const addresses = ["127.0.0.1", "127.0.0.2"].map((address) => ({ address, family: 4 }));
  test.mock.method(dns, "lookup", () => Promise.resolve(addresses));
  const dialed = new Set<string>();
  test.mock.method(net, "connect", (to: { host: string }, ...rest: [() => void]) => {
    dialed.add(to.host);
    return net.createConnection({ ...to, host: "127.0.0.1", port: server.port }, ...rest);
  });
  const settings = clientSettings({ endpoint: `localhost:${server.port}` });
  for (let tries = 0; dialed.size < 2 && tries < 64; tries++) {
    const channel = new Dialer(settings).dial(settings.endpoint, undefined);
    await channel.unary(TasksService.get, GetRequest.create()).catch(() => undefined);
    channel.close();
  }
  assert.equal(dialed.size, 2);
});

/** Nothing would ever close such a connection. */
it("does not redial for a channel that was closed after a failure", async (test) => {
  const balancer = createServer((socket) => socket.destroy());
  await once(balancer.listen(0, "127.0.0.1"), "listening");
  test.after(() => balancer.close());
  const { port } = balancer.address() as AddressInfo;
  const settings = clientSettings({ endpoint: `127.0.0.1:${port}` });
  const dials = test.mock.method(net, "connect");
  test.mock.timers.enable({ apis: ["setTimeout"] });

  const channel = new Dialer(settings).dial(settings.endpoint, undefined);
  await assert.rejects(channel.unary(TasksService.get, GetRequest.create()), UnavailableError);
  channel.close();
  await nextTurn();
  test.mock.timers.tick(settings.backoff.maximumMs);
  await nextTurn();
  assert.equal(dials.mock.callCount(), 1);
});

for (const scheme of ["http", "https"]) {
  /** Each try would leak a socket, and with TLS the process could not exit. */
  it(`closes an ${scheme} connection whose peer never answers`, async (test) => {
    const balancer = createServer();
    await once(balancer.listen(0, "127.0.0.1"), "listening");
    test.after(() => balancer.close());
    const { port } = balancer.address() as AddressInfo;
    const settings = clientSettings({ endpoint: `${scheme}://localhost:${port}` });

    const channel = new Dialer(settings).dial(settings.endpoint, undefined);
    const call = assert.rejects(channel.unary(TasksService.get, GetRequest.create()), {
      executed: false,
    });
    const [peer] = (await once(balancer, "connection")) as [Socket];
    test.after(() => peer.destroy());
    await once(peer, "data");
    channel.close();
    await soon(Promise.all([call, once(peer, "close")]));
  });
}
