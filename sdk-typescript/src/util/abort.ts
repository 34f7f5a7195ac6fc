/**
 * Lets any number of calls share a caller's AbortSignal through one listener. Node warns of a leak
 * at the eleventh listener, and adding one takes time in proportion to those that are there.
 */

import events from "node:events";

// Its listener is called even if an earlier one stops the event. Node has it since 20.5.
const { addAbortListener } = events as Partial<typeof events>;

const callbacks = new WeakMap<AbortSignal, Set<() => void>>();

/** Has `callback` called when the signal is aborted. */
export function addAbortCallback(signal: AbortSignal | undefined, callback: () => void): void {
  if (signal === undefined) {
    return;
  }
  const known = callbacks.get(signal);
  if (known === undefined) {
    if (addAbortListener === undefined || signal.aborted) {
      signal.addEventListener("abort", dispatch, { once: true });
    } else {
      addAbortListener(signal, dispatch);
    }
    callbacks.set(signal, new Set([callback]));
  } else {
    known.add(callback);
  }
}

/** Undoes `addAbortCallback`. */
export function removeAbortCallback(signal: AbortSignal | undefined, callback: () => void): void {
  if (signal === undefined) {
    return;
  }
  const known = callbacks.get(signal);
  if (known?.delete(callback) === true && known.size === 0) {
    callbacks.delete(signal);
    signal.removeEventListener("abort", dispatch);
  }
}

/** Settles with the promise, or resolves earlier when the signal is aborted. */
export function untilAborted(promise: Promise<void>, signal: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    if (signal.aborted) {
      resolve();
    }
    addAbortCallback(signal, resolve);
    void promise.then(resolve, reject).finally(() => {
      removeAbortCallback(signal, resolve);
    });
  });
}

function dispatch(this: AbortSignal): void {
  for (const callback of callbacks.get(this) ?? []) {
    callback();
  }
  callbacks.delete(this);
}
