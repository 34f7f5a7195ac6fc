/** Temporal values, whose contents Node's deep equality does not see. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { looksLikeTime } from "../src/payloads/defaults.js";
import { isDeepEqual } from "../src/util/equal.js";

const day = (text: string): Temporal.PlainDate => Temporal.PlainDate.from(text);

describe("Temporal values", () => {
  it("are compared by their contents, at any depth", () => {
    const shapes = [
      (value: unknown) => value,
      (value: unknown) => ({ due: [value] }),
      (value: unknown) => new Map([["due", new Set([value])]]),
    ];
    for (const shape of shapes) {
      assert.ok(isDeepEqual(shape(day("2027-03-01")), shape(day("2027-03-01"))));
      assert.ok(!isDeepEqual(shape(day("2027-03-01")), shape(day("2027-03-31"))));
    }
  });

  it("may come from the clock, unless they are durations", () => {
    assert.ok(looksLikeTime({ at: Temporal.Now.instant() }));
    assert.ok(!looksLikeTime({ after: Temporal.Duration.from({ hours: 1 }) }));
  });
});
