/** Tests TLS, certificate rotation and time limits of connections. */

import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import {
  copyFileSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  utimesSync,
  writeFileSync,
} from "node:fs";
import { request } from "node:http";
import http2 from "node:http2";
import { type AddressInfo, connect, createServer, type Server, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, it, type TestContext } from "node:test";
import nodeTls from "node:tls";

import { status as Code, type StatusObject } from "@grpc/grpc-js";

import { TaskInfo as WireInfo } from "../src/gen/cronoq/v1/task.js";
import { GetRequest, TasksService } from "../src/gen/cronoq/v1/tasks.js";
import {
  Client,
  ClosedError,
  type ClientOptions,
  type TlsOptions,
  UnavailableError,
  Worker,
} from "../src/index.js";
import { clientSettings } from "../src/options.js";
import { Connection, Dialer } from "../src/transport/channel.js";
import { Endpoint } from "../src/transport/endpoint.js";
import { callError, readErrorInfo, statusError } from "../src/transport/status.js";
import { boundTunnels } from "../src/transport/tunnels.js";
import {
  CERTS,
  Deferred,
  QUICK,
  Refusal,
  ScriptedServer,
  serverCredentials,
  soon,
  until,
  withShortDeadline,
  type WorkStream,
} from "./scripted-server.js";

const TLS: TlsOptions = { ca: `${CERTS}ca.pem` };
const MUTUAL: TlsOptions = { ...TLS, cert: `${CERTS}client.pem`, key: `${CERTS}client.key` };
const INFO = { ...WireInfo.create(), id: 1n, status: 3 };

async function secure(test: TestContext, mutual = false): Promise<ScriptedServer> {
  const server = new ScriptedServer();
  server.address = "localhost";
  await server.start(0, serverCredentials(mutual));
  server.on("get", () => INFO);
  test.after(() => {
    server.stop();
  });
  return server;
}

async function getOnce(options: ClientOptions): Promise<void> {
  const client = new Client({ backoff: QUICK, ...options });
  try {
    await soon(client.get(1n));
  } finally {
    client.close();
  }
}

function getBriefly(options: ClientOptions): Promise<void> {
  return withShortDeadline((deadlineMs) => getOnce({ ...options, deadlineMs }));
}

function ignore(): void {
  // Not what the test is about.
}

/** Takes a worker's stream to its orderly end. */
async function acceptAndEnd(server: ScriptedServer, worker: Worker): Promise<WorkStream> {
  const stream = await server.stream();
  stream.accept();
  await soon(worker.waitReady());
  const stopping = worker.stop();
  await stream.endOfWorker();
  stream.end();
  await soon(stopping);
  return stream;
}

/** A listener that accepts and never says a word. */
async function silentServer(
  test: TestContext,
): Promise<{ readonly endpoint: string; readonly sockets: Socket[] }> {
  const sockets: Socket[] = [];
  const server: Server = createServer((socket) => {
    socket.on("error", () => undefined);
    sockets.push(socket);
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  test.after(() => {
    sockets.forEach((socket) => socket.destroy());
    server.close();
  });
  const address = server.address();
  assert.ok(typeof address === "object" && address !== null);
  return { endpoint: `127.0.0.1:${address.port}`, sockets };
}

describe("TLS", () => {
  it("trusts the authority that is given, and carries the token", async (test) => {
    const server = await secure(test);
    await getOnce({ endpoint: server.url, tls: TLS, token: "a-token-long-enough" });
    assert.equal(server.metadata[0]?.["authorization"], "Bearer a-token-long-enough");
  });

  it("trusts no strangers, and says that nothing was executed", async (test) => {
    const server = await secure(test);
    await assert.rejects(getBriefly({ endpoint: server.url }), UnavailableError);
    assert.deepEqual(server.calls, []);
  });

  it("verifies an IP address without sending it as the server name", async (test) => {
    const handshakes = test.mock.method(nodeTls, "connect");
    const { port } = new URL((await secure(test)).url);
    const dialer = new Dialer(clientSettings({ endpoint: `localhost:${port}`, tls: TLS }));
    const get = (host: string): Promise<WireInfo> => {
      const channel = dialer.dial(new Endpoint("https", host, Number(port)), undefined);
      return soon(channel.unary(TasksService.get, GetRequest.create())).finally(() => {
        channel.close();
      });
    };
    await get("127.0.0.1");
    await get("localhost");
    const [byAddress, byName] = handshakes.mock.calls.map(
      (call) => call.arguments[0] as unknown as nodeTls.ConnectionOptions,
    );
    assert.deepEqual([byAddress?.servername, byName?.servername], ["cronoq.invalid", "localhost"]);
    const stranger = { subjectaltname: "DNS:cronoq.invalid, IP Address:127.0.0.2" };
    assert.ok(byAddress?.checkServerIdentity?.("", stranger as nodeTls.PeerCertificate));
  });

  it("shows a client certificate where it is asked for", async (test) => {
    const server = await secure(test, true);
    await getOnce({ endpoint: server.url, tls: MUTUAL });
    await assert.rejects(getBriefly({ endpoint: server.url, tls: TLS }), UnavailableError);
  });

  it("is kept on a redirect (RR-20)", async (test) => {
    const first = await secure(test, true);
    const second = await secure(test, true);
    const trailers = { "cronoq-shard-endpoint": second.url };
    first.refuseStreams(
      new Refusal(Code.FAILED_PRECONDITION, "there", "WRONG_SHARD", {}, trailers),
    );
    const token = "a-token-long-enough";
    const worker = new Worker({ endpoint: first.url, tls: MUTUAL, token, backoff: QUICK });
    worker.handler("a", () => null).start();
    const stream = await acceptAndEnd(second, worker);
    assert.equal(stream.metadata["authorization"], "Bearer a-token-long-enough");
  });

  it("is never given up for a redirect (RR-14)", async (test) => {
    const server = await secure(test);
    const plain = await new ScriptedServer().start();
    test.after(() => {
      plain.stop();
    });
    const trailers = { "cronoq-shard-endpoint": plain.url };
    server.refuseStreams(
      new Refusal(Code.FAILED_PRECONDITION, "there", "WRONG_SHARD", {}, trailers),
    );
    const refused = new Deferred<string>();
    const worker = new Worker({
      endpoint: server.url,
      tls: TLS,
      backoff: QUICK,
      insecureRedirectHttp: true,
      logger: { ...console, debug: ignore, info: ignore, warn: ignore },
      onRedirect: (_, why) => {
        refused.resolve(why);
      },
    });
    worker.handler("a", () => null).start();
    await acceptAndEnd(server, worker);
    assert.equal(await refused.wait(), `redirect from https to ${plain.url}`);
    assert.equal(plain.streamCount, 0);
  });

  it("reads certificate files again when they have changed", async (test) => {
    const folder = mkdtempSync(join(tmpdir(), "cronoq-certs-"));
    test.after(() => {
      rmSync(folder, { recursive: true });
    });
    const ca = join(folder, "ca.pem");
    copyFileSync(`${CERTS}client.pem`, ca); // An authority of nobody.
    const server = await secure(test);
    const client = new Client({
      endpoint: server.url,
      tls: { ca },
      backoff: QUICK,
    });
    test.after(() => {
      client.close();
    });
    const refused = withShortDeadline((callDeadlineMs) => client.get(1n, { callDeadlineMs }));
    await assert.rejects(refused, UnavailableError);
    copyFileSync(`${CERTS}ca.pem`, ca);
    utimesSync(ca, new Date(), new Date(Date.now() + 5_000));
    await soon(client.get(1n, { callDeadlineMs: 20_000 }));
  });

  it("keeps its connection while certificate files are unusable", async (test) => {
    const folder = mkdtempSync(join(tmpdir(), "cronoq-certs-"));
    const [ca, key] = [join(folder, "ca.pem"), join(folder, "client.key")];
    copyFileSync(`${CERTS}ca.pem`, ca);
    copyFileSync(`${CERTS}client.key`, key);
    const server = await secure(test, true);
    const client = new Client({ endpoint: server.url, tls: { ...MUTUAL, ca, key } });
    test.after(() => {
      client.close();
      rmSync(folder, { recursive: true });
    });
    await soon(client.get(1n));
    copyFileSync(`${CERTS}server.key`, key);
    await soon(client.get(1n));
    copyFileSync(`${CERTS}weak.key`, key); // RSA, while the certificate has an EC key.
    await soon(client.get(1n));
    copyFileSync(`${CERTS}client.key`, key);
    writeFileSync(ca, "");
    await soon(client.get(1n));
    rmSync(ca);
    symlinkSync(ca, ca); // A loop cannot be examined, not even by root.
    await soon(client.get(1n));
  });

  for (const option of ["ca", "cert"] as const) {
    it(`warns once of each cut in the second certificate of ${option}`, async (test) => {
      const folder = mkdtempSync(join(tmpdir(), "cronoq-certs-"));
      const path = join(folder, "bundle.pem");
      const pem = readFileSync(MUTUAL[option] ?? "", "utf8");
      writeFileSync(path, pem);
      const warn = test.mock.fn();
      const endpoint = (await secure(test, true)).url;
      const tls = { ...MUTUAL, [option]: path };
      const connection = new Connection(
        clientSettings({ endpoint, tls, logger: { ...console, warn } }),
      );
      test.after(() => {
        connection.close(new ClosedError("closed"));
        rmSync(folder, { recursive: true });
      });
      await soon(connection.unary(TasksService.get, GetRequest.create(), {}));
      const working = connection.channel();
      const isKeptWith = (tail: string): boolean => {
        writeFileSync(path, pem + tail);
        utimesSync(path, 1, 1); // Writes in one tick of the file system's clock.
        return connection.channel() === working;
      };
      warn.mock.resetCalls();
      for (const cut of [200, 200, 3, 20, -3, -3]) {
        assert.ok(isKeptWith(pem.slice(0, cut)), `cut at ${cut}`);
      }
      assert.ok(!isKeptWith(`${pem}---\n# A comment`.replaceAll("\n", "\r\n")));
      assert.equal(warn.mock.callCount(), 4);
    });
  }

  it("names a certificate file that is missing", async (test) => {
    const tls = { ca: "/nowhere/ca.pem" };
    await assert.rejects(
      getBriefly({ endpoint: (await secure(test)).url, tls }),
      /\/nowhere\/ca\.pem/,
    );
  });
});

describe("connections", () => {
  // Covers R8.
  it("to a server that accepts and says nothing are given up in time (RR-08)", async (test) => {
    const silent = await silentServer(test);
    const server = await new ScriptedServer().start();
    test.after(() => {
      server.stop();
    });
    const trailers = { "cronoq-shard-endpoint": `http://${silent.endpoint}` };
    // Every stream is redirected, since on a slow machine any connection may time out.
    const redirect = new Refusal(Code.FAILED_PRECONDITION, "there", "WRONG_SHARD", {}, trailers);
    server.refuseStreams(...Array.from({ length: 1_000 }, () => redirect));
    const worker = new Worker({ endpoint: server.endpoint, backoff: QUICK, connectTimeoutMs: 50 });
    worker.handler("a", () => null).start();
    test.after(() => worker.stop());
    await until(() => silent.sockets.length > 1);
    assert.ok(server.streamCount >= silent.sockets.length);
  });

  it("of a client, too: the call is tried anew until its deadline", async (test) => {
    const silent = await silentServer(test);
    const client = new Client({ endpoint: silent.endpoint, backoff: QUICK, connectTimeoutMs: 50 });
    test.after(() => {
      client.close();
    });
    const patient = assert.rejects(client.submit("a"), ClosedError);
    await until(() => silent.sockets.length > 1);
    const brief = withShortDeadline((callDeadlineMs) => client.submit("a", 1, { callDeadlineMs }));
    await assert.rejects(brief, UnavailableError);
    client.close();
    await soon(patient);
  });

  it("of a client are each given up in time, the first and those after it", async (test) => {
    const server = await new ScriptedServer().start();
    server.on("get", () => {
      throw new Refusal(Code.UNAVAILABLE, "standby", "NOT_LEADER");
    });
    const sockets: Socket[] = [];
    // Leads the first connection to the server, and says nothing on the next.
    const front = createServer((socket) => {
      sockets.push(socket.on("error", () => undefined));
      if (sockets.length === 1) {
        const inner = connect(server.port, server.address).on("error", () => undefined);
        socket.pipe(inner).pipe(socket);
      }
    });
    await new Promise<void>((resolve) => front.listen(0, "127.0.0.1", resolve));
    const { port } = front.address() as AddressInfo;
    const settings = clientSettings({ endpoint: `127.0.0.1:${port}`, connectTimeoutMs: 1_000 });
    const connection = new Connection(settings);
    test.after(() => {
      connection.close(new ClosedError("over"));
      server.stop();
      sockets.forEach((socket) => socket.destroy());
      front.close();
    });
    const request = { task: { ref: { $case: "id" as const, value: 1n } } };
    const first = connection.channel();
    do {
      await soon(assert.rejects(first.unary(TasksService.get, request), UnavailableError));
    } while (connection.channel() === first);
    const second = connection.channel();
    await soon(assert.rejects(second.unary(TasksService.get, request), { executed: false }));
  });

  // Covers R14.
  it("to a server that does not lead are left for new ones, not too often", async (test) => {
    const server = await new ScriptedServer().start();
    test.after(() => {
      server.stop();
    });
    let tries = 0;
    server.on("get", () => {
      throw new Refusal(Code.UNAVAILABLE, "standby", "NOT_LEADER");
    });
    const connection = new Connection(clientSettings({ endpoint: server.endpoint }));
    const request = { task: { ref: { $case: "id" as const, value: 1n } } };
    const first = connection.channel();
    const age = (): number => performance.now() - first.madeAt;
    while (connection.channel() === first) {
      tries += 1;
      await soon(assert.rejects(first.unary(TasksService.get, request), UnavailableError));
    }
    assert.ok(age() >= 100);
    assert.ok(tries > 0);
    assert.ok(first.isIdle);
    connection.close(new ClosedError("over"));
  });

  it("work over IPv6", async (test) => {
    const server = new ScriptedServer();
    server.address = "::1";
    await server.start();
    test.after(() => {
      server.stop();
    });
    server.on("get", () => INFO);
    await getOnce({ endpoint: `[::1]:${server.port}` });
  });

  it("tell a refusal from a call that was never sent", async (test) => {
    const server = await new ScriptedServer().start();
    test.after(() => {
      server.stop();
    });
    let refusals = 0;
    server.on("retry", () => {
      refusals += 1;
      throw new Refusal(Code.UNAVAILABLE, "gone");
    });
    const client = new Client({ endpoint: server.endpoint, backoff: QUICK });
    test.after(() => {
      client.close();
    });
    await soon(assert.rejects(client.retry(1n), UnavailableError));
    assert.equal(refusals, 1);
    const { port } = server;
    server.stop();
    const call = client.retry(1n);
    const later = await new ScriptedServer().start(port);
    test.after(() => {
      later.stop();
    });
    later.on("retry", () => ({ retried: true }));
    assert.equal(await soon(call), true);
  });
});

describe("statuses", () => {
  for (const [answer, headers, name] of [
    ["OK without a message", { "grpc-status": "0" }, "UnavailableError"],
    ["a bare 403", { ":status": 403 }, "PermissionDeniedError"],
    ["a bare 521", { ":status": 521 }, "UnavailableError"],
  ] as const) {
    it(`that grpc-js makes of ${answer} become ${name}`, async (test) => {
      const proxy = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => {
        stream.on("error", () => undefined).resume();
        const options = { endStream: true, sendDate: false }; // A date would count as a trailer.
        stream.respond(headers, options);
      });
      await new Promise<void>((resolve) => proxy.listen(0, "127.0.0.1", resolve));
      const client = new Client({ endpoint: `127.0.0.1:${(proxy.address() as AddressInfo).port}` });
      test.after(() => {
        client.close();
        proxy.close();
      });
      await soon(assert.rejects(client.retry(1n), { name, executed: undefined }));
    });
  }

  /** Pins grpc-js's text. */
  for (const who of ["client", "worker"]) {
    it(`of a proxy's 404 make a ${who} try again, but UNIMPLEMENTED does not`, async (test) => {
      let count = 0;
      const proxy = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => {
        stream.on("error", () => undefined).resume();
        if (++count === 1) {
          stream.respond({ ":status": 404, "content-type": "text/plain" });
          stream.end("404 page not found\n");
        } else {
          const headers = count === 2 ? { ":status": 404 } : { "grpc-status": Code.UNIMPLEMENTED };
          stream.respond(headers, { endStream: true });
        }
      });
      await new Promise<void>((resolve) => proxy.listen(0, "127.0.0.1", resolve));
      const endpoint = `127.0.0.1:${(proxy.address() as AddressInfo).port}`;
      const client = new Client({ endpoint, backoff: QUICK });
      const worker = new Worker({ endpoint, backoff: QUICK }).handler("job", () => undefined);
      test.after(() => {
        client.close();
        proxy.close();
      });
      // A retry is repeated only if nothing was executed.
      await soon(assert.rejects(who === "client" ? client.retry(1n) : worker.run(), /too old/));
      assert.equal(count, 3);
    });
  }

  it("of a reset do not end a watch that was accepted, but a refusal does", async (test) => {
    let count = 0;
    const proxy = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => {
      stream.on("error", () => undefined).resume();
      if (++count > 1) {
        stream.respond({ ":status": 403 }, { endStream: true });
        return;
      }
      stream.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
      stream.write(Buffer.alloc(5)); // An empty message.
      stream.session?.ping(() => {
        stream.close(http2.constants.NGHTTP2_INADEQUATE_SECURITY);
      });
    });
    await new Promise<void>((resolve) => proxy.listen(0, "127.0.0.1", resolve));
    const endpoint = `127.0.0.1:${(proxy.address() as AddressInfo).port}`;
    const client = new Client({ endpoint, backoff: QUICK });
    test.after(() => {
      client.close();
      proxy.close();
    });
    const events = client.watch({ ids: [1n] })[Symbol.asyncIterator]();
    await soon(assert.rejects(events.next(), { name: "PermissionDeniedError" }));
    assert.equal(count, 2);
  });

  it("that cannot be read say nothing", () => {
    assert.deepEqual(readErrorInfo(Buffer.from([255, 255])), { reason: undefined, details: {} });
    assert.equal(statusError(undefined).message, "the server gave no reason");
  });

  it("of a server that quotes an error of its own say nothing of what was sent", () => {
    const { status } = new Refusal(
      Code.UNAVAILABLE,
      "the store can't be reached: connect ECONNREFUSED",
      "STORE_UNAVAILABLE",
    );
    assert.equal(callError(status as StatusObject, undefined).executed, undefined);
  });
});

describe("the environment", () => {
  function setVariables(test: TestContext, variables: Record<string, string>): void {
    const before = process.env;
    process.env = { ...before, ...variables };
    test.after(() => {
      process.env = before;
    });
  }

  it("gives the roots when there is no ca", async (test) => {
    setVariables(test, {
      GRPC_DEFAULT_SSL_ROOTS_FILE_PATH: "",
      NODE_OPTIONS: "",
      SSL_CERT_FILE: `${CERTS}ca.pem`,
    });
    await getOnce({ endpoint: (await secure(test)).url });
  });

  it("does not send loopback through its proxy", async (test) => {
    const proxy = await secure(test); // It speaks no HTTP/1, so a call through it fails.
    setVariables(test, { grpc_proxy: `http://${proxy.endpoint}`, no_grpc_proxy: "", no_proxy: "" });
    await getOnce({ endpoint: (await secure(test)).url, tls: TLS });
  });
});

it("a call is repeated when the server ends the connection under it", async (test) => {
  const codes = [http2.constants.NGHTTP2_INTERNAL_ERROR, http2.constants.NGHTTP2_ENHANCE_YOUR_CALM];
  const server = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => {
    stream.on("error", ignore);
    const code = codes.shift();
    if (code === undefined) {
      stream.respond({ "grpc-status": Code.NOT_FOUND }, { endStream: true });
    } else {
      stream.session?.goaway(code);
    }
  });
  await new Promise<void>((resolve) => server.listen(0, "127.0.0.1", resolve));
  test.after(() => server.close());
  const endpoint = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  await assert.rejects(getOnce({ endpoint }), { name: "NotFoundError" });
});

it("a watch whose signal is already aborted leaves no unhandled error", async (t) => {
  const server = await new ScriptedServer().start();
  server.on("get", () => INFO);
  const client = new Client({ endpoint: server.endpoint });
  t.after(() => {
    client.close();
    server.stop();
  });
  await assert.rejects(client.watch({ signal: AbortSignal.abort() }).next(), {
    name: "AbortError",
  });
  await soon(client.get(1n));
});

describe("a keepalive timeout beyond the range of timers", () => {
  it("does not overflow to 1 ms", async (test) => {
    const { endpoint } = await secure(test);
    const timers = test.mock.method(globalThis, "setTimeout");
    const keepalive = { intervalMs: 1, timeoutMs: 2 ** 31 };
    const connection = new Connection({ ...clientSettings({ endpoint, tls: TLS }), keepalive });
    test.after(() => {
      connection.close(new ClosedError("done"));
    });
    await soon(connection.unary(TasksService.get, GetRequest.create(), {}));
    const longest = (): number =>
      Math.max(...timers.mock.calls.map((call) => call.arguments[1] ?? 0));
    await until(() => longest() > 2 ** 30);
    assert.equal(longest(), 2 ** 31 - 1);
  });
});

describe("a tunnel", () => {
  for (const answer of ["", "HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n"]) {
    it(`is closed if the proxy ${answer === "" ? "is silent" : "refuses it"}`, async (t) => {
      const closed = new Deferred<unknown>();
      const proxy = createServer((socket) => {
        socket.once("data", () => socket.write(answer));
        socket.on("error", () => undefined).on("close", closed.resolve);
      }).listen(0, "127.0.0.1");
      t.after(() => proxy.close());
      await once(proxy, "listening");
      const path = `queue.test:${answer.length + 1}`; // Only the proxy sees this name.
      boundTunnels(path, answer === "" ? 1 : 2 ** 30);
      const { port } = proxy.address() as AddressInfo;
      request({ host: "127.0.0.1", port, method: "CONNECT", path })
        .on("connect", () => undefined)
        .on("error", closed.resolve)
        .end();
      await soon(closed.promise);
    });
  }
});

it("a proxy is asked for an IPv6 address in brackets", async (test) => {
  const asked = new Deferred<string>();
  const proxy = createServer((socket) => {
    socket.once("data", (data) => {
      asked.resolve(String(data));
      socket.destroy();
    });
  }).listen(0, "127.0.0.1");
  test.after(() => proxy.close());
  await once(proxy, "listening");
  boundTunnels("[2001:db8::1]:7", 2 ** 30); // Only the proxy sees this address.
  const [path, { port }] = ["2001:db8::1:7", proxy.address() as AddressInfo];
  request({ host: "127.0.0.1", port, method: "CONNECT", path, headers: { Host: path } })
    .on("error", ignore)
    .end();
  assert.match(await soon(asked.promise), /^CONNECT (\[2001:db8::1\]:7) .*\r\nHost: \1\r\n/);
});

it("a closed client leaves no socket to a peer that has stopped reading", async (t) => {
  const [answered, accepted] = [new Deferred<void>(), new Deferred<Socket>()];
  const peer = createServer({ allowHalfOpen: true }, (socket) => {
    socket.on("error", () => undefined);
    socket.write(Buffer.from([0, 0, 0, 4, 0, 0, 0, 0, 0])); // Empty HTTP/2 settings.
    socket.on("data", (data) => {
      if (data.includes("marker")) {
        answered.resolve();
      }
    });
    accepted.resolve(socket);
  }).listen(0, "127.0.0.1");
  t.after(() => peer.close());
  await once(peer, "listening");
  const { port } = peer.address() as AddressInfo;
  const sockets: Socket[] = []; // Also those of earlier tests that are still dialing.
  const note = (message: unknown): void => {
    sockets.push((message as { socket: Socket }).socket);
  };
  subscribe("net.client.socket", note);
  t.after(() => unsubscribe("net.client.socket", note));
  const client = new Client({ endpoint: `127.0.0.1:${port}` });
  const refused = assert.rejects(client.get("marker"), ClosedError);
  await soon(answered.promise);
  const own = sockets.findLast((socket) => socket.remotePort === port);
  assert.ok(own);
  const closed = once(own, "close");
  client.close();
  await soon(Promise.all([refused, closed]));
  (await accepted.promise).destroy();
});
