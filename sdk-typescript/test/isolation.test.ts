/** What a handler, a thread or a callback does on the side affects no other work. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { describe, it } from "node:test";
import { setImmediate } from "node:timers/promises";

import { z } from "zod";

import type { SubmitManyRequest } from "../src/gen/cronoq/v1/tasks.js";
import {
  Client,
  type Interceptor,
  MsgpackCodec,
  type OnSubmit,
  TransformingCodec,
} from "../src/index.js";
import { CONSOLE, guardedLogger } from "../src/logger.js";
import { runHandler } from "../src/testing.js";
import { threadHandler } from "../src/thread.js";
import { admitAll, Deferred, ScriptedServer, soon } from "./scripted-server.js";

it("an attempt does not inherit the async context that an earlier one entered", async () => {
  const tenant = new AsyncLocalStorage<string>();
  const enter = (name: string): unknown => {
    const inherited = tenant.getStore();
    tenant.enterWith(name);
    return inherited;
  };
  const outcomes = await tenant.run("outer", () =>
    Promise.all([runHandler(enter, "a"), runHandler(enter, "b")]),
  );
  assert.deepEqual(
    outcomes.map((outcome) => outcome.value()),
    ["outer", "outer"],
  );
});

describe("a thread", () => {
  const file = new URL("./sharing-thread.js", import.meta.url);
  const post = threadHandler(file, { threads: 1 });
  const numbers = threadHandler(file, { workerData: "numbers" });

  it("adds the defaults of its definition's result", async () => {
    assert.deepEqual((await soon(runHandler(post, 1))).value(), { unit: "m" });
  });

  it("gets no payload that the worker's schema refuses", async () => {
    assert.ok((await soon(runHandler(post, "one", { as: z.number() }))).isPermanent);
    assert.equal((await soon(runHandler(post, 1, { as: z.number() }))).failure, undefined);
  });

  it("gets no invalid payload when the worker has another built-in codec", async () => {
    const codec = new TransformingCodec(new MsgpackCodec(), []);
    assert.ok((await soon(runHandler(post, "one", { as: z.number(), codec }))).isPermanent);
  });

  it("gets a payload that is valid only as its own codec reads it", async () => {
    assert.equal((await soon(runHandler(numbers, "1", { as: z.number() }))).failure, undefined);
  });

  it("gets no payload that is invalid as its own codec reads it", async () => {
    assert.ok((await soon(runHandler(numbers, "-1", { as: z.number().min(0) }))).isPermanent);
  });

  it("gets a valid payload whose copy would lose its class", async () => {
    const as = z.instanceof(Buffer);
    assert.equal((await soon(runHandler(numbers, "buffer", { as }))).failure, undefined);
  });

  const edits: Record<string, (output: object) => object> = {
    wrap: (output) => ({ data: output }),
    copy: (output) => ({ ...output, unit: "km" }),
    mutate: (output) => Object.assign(output, { unit: "km" }),
  };
  for (const [name, edit] of Object.entries(edits)) {
    it(`has an output that an interceptor can ${name}`, async () => {
      const interceptors: Interceptor[] = [async (_, next) => edit((await next()) as object)];
      const outcome = await soon(runHandler(post, 1, { interceptors }));
      assert.deepEqual(outcome.value(), edit({ unit: "m" }));
    });

    it(`has an output that a wrapper can ${name}`, async () => {
      const outcome = await soon(
        runHandler(async (payload, attempt) => edit((await post(payload, attempt)) as object), 1),
      );
      assert.deepEqual(outcome.value(), edit({ unit: "m" }));
    });
  }

  it("may post messages of its own", async () => {
    for (const message of [null, { type: "ended" }, { type: "log" }]) {
      assert.equal((await soon(runHandler(post, message))).failure, undefined);
    }
  });

  /** That is how a test checks what its handler does after a stop. */
  it("runs its handler for a test whose signal is already aborted", async () => {
    const outcome = await soon(runHandler(post, 1, { signal: AbortSignal.abort() }));
    assert.deepEqual(outcome.value(), { unit: "m" });
  });

  it("may listen to its port before it serves", async () => {
    const late = threadHandler(file, { workerData: "listen" });
    assert.equal((await soon(runHandler(late, 1))).failure, undefined);
  });
});

describe("a rejection", () => {
  const reject = (): unknown => Promise.reject(new Error("offline"));

  it("of a logger sends the message to the console", async (t) => {
    const printed = new Deferred<string>();
    t.mock.method(console, "warn", (message: string) => {
      printed.resolve(message);
    });
    guardedLogger({ ...CONSOLE, warn: reject }).warn("slow");
    assert.equal(await printed.wait(), "cronoq: slow");
  });

  const fail = (): never => {
    throw new Error("offline");
  };
  const hooks: Record<string, () => unknown> = {
    "at the end of onSubmit": () => reject,
    "or a throw at the end of onSubmit": () => fail,
    "of an async onSubmit": reject,
    "at the end of an async onSubmit": () => Promise.resolve(reject),
  };
  for (const [where, hook] of Object.entries(hooks)) {
    it(`${where} is logged`, async (t) => {
      const server = await new ScriptedServer().start();
      server.on<SubmitManyRequest>("submitMany", (request) => admitAll(request));
      const logged = new Deferred<string>();
      const logger = {
        ...CONSOLE,
        error: (message: string): void => {
          logged.resolve(message);
        },
      };
      const client = new Client({ endpoint: server.endpoint, logger, onSubmit: hook as OnSubmit });
      t.after(() => {
        client.close();
        server.stop();
      });
      await client.submit("k");
      assert.match(await logged.wait(), /offline/);
    });
  }
});

describe("a handler's error fails only its attempt", () => {
  const cases: Record<string, Interceptor> = {
    late: async (_, next) => {
      const result = next();
      await setImmediate();
      return await result;
    },
    never: async (_, next) => {
      void next();
      await setImmediate();
    },
  };
  const fail = (): unknown => Promise.reject(new Error("offline"));
  for (const [when, interceptor] of Object.entries(cases)) {
    it(`when an interceptor awaits it ${when}`, async () => {
      const outcome = await runHandler(fail, null, { interceptors: [interceptor] });
      assert.throws(() => outcome.value(), /offline/);
    });
  }

  it("unless an interceptor catches it", async () => {
    const interceptors: Interceptor[] = [(_, next) => next().catch(() => 1)];
    assert.equal((await runHandler(fail, null, { interceptors })).value(), 1);
  });
});

describe("an interceptor ends the attempt before its handler", () => {
  const expire = (): Promise<never> => Promise.reject(new Error("too slow"));
  const cases: Record<string, Interceptor> = {
    "wins a race": (_, next) => Promise.race([next(), expire()]),
    "uses the class of the promise": (_, next) => {
      const result = next();
      return (result.constructor as PromiseConstructor).race([result, expire()]);
    },
    "throws before it awaits": async (_, next) => {
      const result = next();
      await expire();
      return await result;
    },
  };
  for (const [how, interceptor] of Object.entries(cases)) {
    it(`when it ${how}`, async () => {
      const hang = (): unknown => new Promise(() => undefined);
      const outcome = await soon(runHandler(hang, null, { interceptors: [interceptor] }));
      assert.throws(() => outcome.value(), /too slow/);
    });
  }
});

it("an attempt ends with its interceptor, and survives the handler's later error", async () => {
  let hasEnded = false;
  const released = new AbortController();
  const handler = async (): Promise<never> => {
    await once(released.signal, "abort");
    hasEnded = true;
    throw new Error("offline");
  };
  const detach: Interceptor = (_, next) => {
    void next();
    return Promise.resolve("accepted");
  };
  const outcome = await soon(runHandler(handler, null, { interceptors: [detach] }));
  assert.equal(outcome.value(), "accepted");
  released.abort();
  await setImmediate();
  assert.ok(hasEnded);
});
