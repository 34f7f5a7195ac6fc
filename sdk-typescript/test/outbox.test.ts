/** Checks `outboxText` against the vectors that all SDKs share. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, it } from "node:test";

import { InvalidFieldError, MsgpackCodec, outboxText } from "../src/index.js";
import { ROOT } from "./real-server.js";

const { vectors } = JSON.parse(
  readFileSync(`${ROOT}../conformance/vectors/outbox.json`, "utf8"),
) as { vectors: { name: string; spec: object; text: unknown }[] };

function specOf(fields: object): object {
  return Object.fromEntries(Object.entries(fields).map(([name, value]) => optionOf(name, value)));
}

function optionOf(field: string, value: unknown): [string, unknown] {
  const name = field.replace(/_(\w)/g, (_, letter: string) => letter.toUpperCase());
  if (name.endsWith("UnixNs")) {
    return [name.replace("UnixNs", name.startsWith("not") ? "" : "At"), BigInt(value as string)];
  }
  switch (name) {
    case "payloadHex":
      return ["payload", Buffer.from(value as string, "hex")];
    case "retry":
      return [name, specOf(value as object)];
    case "deps": {
      const deps = value as { id: string; key?: string; cond?: string }[];
      return [name, deps.map(({ cond, id, key }) => ({ target: key ?? BigInt(id), cond }))];
    }
    default:
      return name.endsWith("S") ? [name.replace(/S$/, "Ms"), Number(value) * 1000] : [name, value];
  }
}

describe("outbox text", () => {
  for (const { name, spec, text } of vectors) {
    it(name, () => {
      if (text === null) {
        assert.throws(() => outboxText(specOf(spec)), InvalidFieldError);
      } else {
        assert.deepEqual(JSON.parse(outboxText(specOf(spec))), text);
      }
    });
  }

  it("refuses what JSON or PostgreSQL cannot hold", () => {
    for (const spec of [{ delayMs: Infinity }, { deps: ["\ud800"] }, { resources: { "\0": 1 } }]) {
      assert.throws(() => outboxText(spec), InvalidFieldError);
    }
  });

  it("takes a null option as absent, and a null payload as a value", () => {
    const names = ["key", "tenant", "priority", "delayMs", "notBefore", "tags", "deps"];
    const nulls = Object.fromEntries(names.map((name) => [name, null]));
    const retry = { maxAttempts: null, jitter: null } as never;
    assert.deepEqual(JSON.parse(outboxText({ ...nulls, retry, payload: null })), {
      payload_base64: btoa("null"),
      content_type: "application/json",
      retry: {},
    });
  });

  it("takes a codec, and keeps the case of tags", () => {
    const text = outboxText({ payload: 1, tags: { userId: "7" } }, { codec: new MsgpackCodec() });
    assert.deepEqual(JSON.parse(text), {
      payload_base64: "AQ==",
      content_type: "application/msgpack;form=plain",
      tags: { userId: "7" },
    });
  });
});

it("warns of a codec in the place of the options", (test) => {
  const warn = test.mock.method(process, "emitWarning", () => undefined);
  outboxText({ kind: "a" }, { codec: new MsgpackCodec() });
  assert.equal(warn.mock.callCount(), 0);
  outboxText({ kind: "a" }, new MsgpackCodec() as never);
  assert.equal(warn.mock.callCount(), 1);
});
