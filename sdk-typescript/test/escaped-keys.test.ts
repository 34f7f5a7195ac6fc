/** Keys with escapes, which `JSON.parse` of early Node 26 releases can confuse. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { parseWithoutEscapedKeys } from "../src/payloads/escaped-keys.js";
import { readJson } from "../src/payloads/values.js";

it("each key keeps its escapes and its place", () => {
  const value = [
    { a: 1, "\\": 1 },
    { a: 1, "\n": { '"': '"x": \\' }, b: [null] },
    { a: 1, '"': 2, "\\": 3, ["__proto__"]: 4 },
  ];
  const text = JSON.stringify(value);
  for (const parse of [parseWithoutEscapedKeys, readJson]) {
    assert.equal(JSON.stringify(parse(JSON.stringify(value, null, 1))), text);
  }
  assert.deepEqual(readJson('{"a":1,"\\t":12345678901234567}'), { a: 1, "\t": 12345678901234567n });
});
