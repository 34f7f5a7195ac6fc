/** Instants and durations that must not be dropped or changed. */

import assert from "node:assert/strict";
import { test } from "node:test";

import { InvalidFieldError } from "../src/errors.js";
import { msOf, writeReschedule } from "../src/transport/convert.js";
import { checkFields } from "../src/util/fields.js";

test("a time in the place of a reschedule's options does not run the task now", () => {
  for (const time of [new Date(), { [Symbol.toStringTag]: "Temporal.Duration" }]) {
    assert.throws(() => writeReschedule(time as object), InvalidFieldError);
  }
});

test("a time in the place of other options gets a warning", (context) => {
  const warn = context.mock.method(process, "emitWarning", () => undefined);
  checkFields({ notBefore: new Date() }, { notBefore: "any" });
  assert.equal(warn.mock.callCount(), 0);
  checkFields(new Date(), { notBefore: "any" });
  assert.equal(warn.mock.callCount(), 1);
});

test("a duration is read to the nanosecond, since a changed jitter moves occurrences", () => {
  assert.equal(msOf(33.333333333), 33_333.333333);
  for (const ms of [0.1, 1001, 17_179_869_191, 31_535_999_999]) {
    assert.equal(msOf(ms / 1000), ms);
  }
});
