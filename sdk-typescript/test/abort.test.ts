/** Checks that a caller's other listeners cannot hide an abort from the SDK. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { it, mock } from "node:test";

import { addAbortCallback, removeAbortCallback } from "../src/util/abort.js";

it("notices an abort whose propagation is stopped", () => {
  const controller = new AbortController();
  const { signal } = controller;
  signal.addEventListener("abort", (event) => {
    event.stopImmediatePropagation();
  });
  const callback = mock.fn();
  addAbortCallback(signal, callback);
  removeAbortCallback(signal, callback);
  assert.equal(getEventListeners(signal, "abort").length, 1);
  addAbortCallback(signal, callback);
  controller.abort();
  assert.equal(callback.mock.callCount(), 1);
});
