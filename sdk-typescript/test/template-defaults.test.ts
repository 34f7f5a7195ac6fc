/** Which defaults a schedule leaves to its worker, so that each occurrence reads the clock. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { looksLikeTime } from "../src/payloads/defaults.js";

it("a formatted date or time of day looks like a time", () => {
  const at = new Date(2027, 2, 9, 4, 30);
  const local = ["en-US", "en-GB", "de", "nl", "ja", "ko"].flatMap((locale) => [
    at.toLocaleDateString(locale),
    at.toLocaleTimeString(locale),
  ]);
  for (const text of [...local, at.toDateString(), at.toUTCString(), "March 2027", "20270309"]) {
    assert.ok(looksLikeTime(text), text);
  }
});

it("other text with digits does not", () => {
  for (const text of ["1.2.3", "10.0.0.1:80", "10.0.0.1:22", "16:9", "2000.50", "market 2000"]) {
    assert.ok(!looksLikeTime(text), text);
  }
});
