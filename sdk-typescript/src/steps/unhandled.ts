/**
 * Keeps the errors of journal calls from ending the process as unhandled rejections.
 *
 * A stop or a failure rejects every branch of a handler, and the handler may never await some of
 * them. Those promises are the user's, so no rejection handler can be attached to them. Listening to
 * `unhandledRejection` would not do: it disables Node's default for all other errors, and the
 * program's own listener, which usually exits, would still be called. So the event is filtered.
 */

import { causesOf } from "../util/thrown.js";

/** By error, the promises that it rejected and that nothing handles. */
const unhandledByError = new WeakMap<object, Set<unknown>>();
const setOfPromise = new WeakMap<object, Set<unknown>>();
let isInstalled = false;

/** Hides unhandled rejections with this error, or with one that wraps it, from the process. */
export function interceptUnhandled(error: unknown): void {
  if (typeof error !== "object" || error === null || unhandledByError.has(error)) {
    return;
  }
  unhandledByError.set(error, new Set());
  if (!isInstalled) {
    isInstalled = true;
    const emitter: NodeJS.EventEmitter = process;
    const emit = emitter.emit.bind(emitter);
    emitter.emit = (event, ...args: unknown[]) => intercepts(event, args) || emit(event, ...args);
  }
}

/** Whether an intercepted error has rejected a promise that still has no handler. */
export function isUnhandled(error: object): boolean {
  return (unhandledByError.get(error)?.size ?? 0) > 0;
}

function intercepts(event: string | symbol, [first, second]: unknown[]): boolean {
  if (event === "rejectionHandled") {
    return setOfPromise.get(first as object)?.delete(first) ?? false;
  }
  if (event !== "unhandledRejection" || !(second instanceof Object)) {
    return false;
  }
  for (const error of [first, ...causesOf(first)]) {
    const promises = unhandledByError.get(error as object);
    if (promises !== undefined) {
      setOfPromise.set(second, promises.add(second));
      return true;
    }
  }
  return false;
}
