/**
 * Keeps the errors of journal calls from ending the process as unhandled rejections.
 *
 * A stop or a failure rejects every branch of a handler, and the handler may never await some of
 * them. Those promises are the user's, so no rejection handler can be attached to them. Listening to
 * `unhandledRejection` would not do: it disables Node's default for all other errors, and the
 * program's own listener, which usually exits, would still be called. So the event is filtered.
 */

import { setImmediate as nextTurn } from "node:timers/promises";

import { causesOf } from "../util/thrown.js";

/** By error, the promises that it rejected and that nothing handles. */
const unhandledByError = new WeakMap<object, Set<unknown>>();
const setOfPromise = new WeakMap<object, Set<unknown>>();
/** A string or `undefined` has no identity, so it is hidden only while its attempt lasts. */
const primitivesOfAttempts = new Set<Set<unknown>>();
let isInstalled = false;

/** Hides unhandled rejections with an attempt's errors, or errors that wrap them, from the process. */
export class Interceptor {
  #primitives: Set<unknown> | undefined;
  #isClosed = false;

  add(error: unknown): void {
    install();
    if (typeof error !== "object" || error === null) {
      primitivesOfAttempts.add((this.#primitives ??= new Set()).add(error));
      if (this.#isClosed) {
        this.close();
      }
    } else if (!unhandledByError.has(error)) {
      unhandledByError.set(error, new Set());
    }
  }

  /** Forgets the primitives, once Node has reported this turn's rejections. */
  close(): void {
    this.#isClosed = true;
    const primitives = this.#primitives;
    this.#primitives = undefined;
    if (primitives !== undefined) {
      void nextTurn().then(() => primitivesOfAttempts.delete(primitives));
    }
  }
}

function install(): void {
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
  if ([...primitivesOfAttempts].some((primitives) => primitives.has(first))) {
    setOfPromise.set(second, new Set([second]));
    return true;
  }
  return false;
}
