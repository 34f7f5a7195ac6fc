/**
 * Keeps the errors of journal calls from ending the process as unhandled rejections.
 *
 * A stop or a failure rejects every branch of a handler, and the handler may never await some of
 * them. Those promises are the user's, so no rejection handler can be attached to them. Listening to
 * `unhandledRejection` would not do: it disables Node's default for all other errors, and the
 * program's own listener, which usually exits, would still be called. So the event is filtered.
 */

import { nextTurn } from "../util/clock.js";
import { shared } from "../util/shared.js";
import { causesOf } from "../util/thrown.js";

/** By error, the promises that it rejected and that nothing handles. */
const unhandledByError = new WeakMap<object, Set<unknown>>();
const setOfPromise = new WeakMap<object, Set<unknown>>();
/** A string or `undefined` has no identity, so it is hidden only while its attempt lasts. */
const primitivesOfAttempts = new Set<Set<unknown>>();
/** The rejection that Node raised last as an exception; and those that are hidden until their event follows. */
const raised = shared("raisedRejections", (): { last?: unknown; hidden: Set<unknown> } => ({
  hidden: new Set(),
}));
let hasStacklessValues = false;
let isInstalled = false;

/** Hides unhandled rejections with an attempt's errors, or errors that wrap them, from the process. */
export class Interceptor {
  #primitives: Set<unknown> | undefined;
  #isClosed = false;

  add(error: unknown): void {
    install();
    hasStacklessValues ||= !Object.hasOwn(Object(error) as object, "stack");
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

/** Hides an error that is about to be thrown, and calls `warn` if nothing handles it in this turn. */
export function warnIfUnhandled(error: object, warn: () => void): void {
  new Interceptor().add(error);
  void nextTurn().then(() => {
    if (isUnhandled(error)) {
      warn();
    }
  });
}

type Emit = (event: string | symbol, ...args: unknown[]) => boolean;
const filters = new WeakSet<Emit>();

/** Also filters what is assigned later: signal-exit puts back an `emit` that it saved at its import. */
function install(): void {
  if (isInstalled) {
    return;
  }
  isInstalled = true;
  listenWithoutEmit();
  const emitter: NodeJS.EventEmitter = process;
  // Another copy of the SDK may have been here.
  const earlier = Object.getOwnPropertyDescriptor(emitter, "emit");
  let current = filtered(emitter.emit.bind(emitter));
  Object.defineProperty(emitter, "emit", {
    configurable: true,
    enumerable: true,
    get: () => current,
    set: (emit: Emit) => {
      earlier?.set?.call(emitter, emit);
      current = filters.has(emit) ? emit : filtered((earlier?.get?.call(emitter) ?? emit) as Emit);
    },
  });
}

/** Deno and Bun do not report rejections through `process.emit`. */
function listenWithoutEmit(): void {
  if (process.versions.deno !== undefined) {
    for (const name of ["unhandledRejection", "rejectionHandled"]) {
      (globalThis as unknown as EventTarget).addEventListener(name.toLowerCase(), (event) => {
        const { reason, promise } = event as Event & { reason: unknown; promise: unknown };
        if (intercepts(name, name === "rejectionHandled" ? [promise] : [reason, promise])) {
          event.preventDefault();
        }
      });
    }
  } else if (process.versions.bun !== undefined) {
    process.on("rejectionHandled", (promise) => intercepts("rejectionHandled", [promise]));
    shared("rejectionFilters", listenForAllCopies).add(intercepts);
  }
}

/** A listener turns off the runtime's default, so as the only one it ends the process itself. */
function listenForAllCopies(): Set<typeof intercepts> {
  const ofCopies = new Set<typeof intercepts>();
  const isFatal = !hasRejectionMode("warn") && !hasRejectionMode("none");
  // First, so that it counts a listener that is called once.
  process.prependListener("unhandledRejection", (...args) => {
    const isOurs = [...ofCopies].some((filter) => filter("unhandledRejection", args));
    if (isFatal && !isOurs && process.listenerCount("unhandledRejection") === 1) {
      throw args[0];
    }
  });
  return ofCopies;
}

function hasRejectionMode(mode: string): boolean {
  const flags = [...process.execArgv, process.env.NODE_OPTIONS].join(" ");
  return new RegExp(`--unhandled[-_]rejections[= ]"?${mode}`).test(flags);
}

function filtered(emit: Emit): Emit {
  const filter: Emit = (event, ...args) =>
    intercepts(event, args) || emit.call(process, event, ...args);
  filters.add(filter);
  return filter;
}

/** Whether an intercepted error has rejected a promise that still has no handler. */
export function isUnhandled(error: object): boolean {
  return (unhandledByError.get(error)?.size ?? 0) > 0;
}

/**
 * In strict mode, Node raises a rejection as an exception, and at once emits `unhandledRejection`.
 * Only that event tells whose it is: Node replaces a value without a stack by an error of its own, and
 * the main module's failure has the same origin but no such event. Any other exception is thrown again.
 */
function interceptsException(event: string, error: unknown): boolean {
  raised.last = error;
  const mayBeOurs =
    [error, ...causesOf(error)].some((one) => unhandledByError.has(one as object)) ||
    (hasStacklessValues &&
      (Object(error) as { code?: unknown }).code === "ERR_UNHANDLED_REJECTION");
  if (!mayBeOurs || !hasRejectionMode("strict")) {
    return false;
  }
  if (event === "uncaughtException") {
    raised.hidden.add(error);
    process.nextTick(() => {
      if (raised.hidden.delete(error)) {
        throw error;
      }
    });
  }
  return true;
}

function intercepts(event: string | symbol, [first, second]: unknown[]): boolean {
  if (event === "rejectionHandled") {
    return setOfPromise.get(first as object)?.delete(first) ?? false;
  }
  if (event === "uncaughtException" || event === "uncaughtExceptionMonitor") {
    return second === "unhandledRejection" && interceptsException(event, first);
  }
  if (event !== "unhandledRejection" || !(second instanceof Object)) {
    return false;
  }
  const isOurs = interceptsRejection(first, second);
  if (isOurs) {
    raised.hidden.delete(raised.last);
  }
  return isOurs;
}

function interceptsRejection(reason: unknown, promise: object): boolean {
  for (const error of [reason, ...causesOf(reason)]) {
    const promises = unhandledByError.get(error as object);
    if (promises !== undefined) {
      setOfPromise.set(promise, promises.add(promise));
      return true;
    }
  }
  if ([...primitivesOfAttempts].some((primitives) => primitives.has(reason))) {
    setOfPromise.set(promise, new Set([promise]));
    return true;
  }
  return false;
}
