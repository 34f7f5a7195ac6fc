/**
 * Lets any number of calls share a caller's AbortSignal through one listener. Node warns of a leak
 * at the eleventh listener, and adding one takes time in proportion to those that are there.
 */

const callbacks = new WeakMap<AbortSignal, Set<() => void>>();

/** Has `callback` called when the signal is aborted. */
export function addAbortCallback(signal: AbortSignal | undefined, callback: () => void): void {
  if (signal === undefined) {
    return;
  }
  const known = callbacks.get(signal);
  if (known === undefined) {
    signal.addEventListener("abort", dispatch, { once: true });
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

function dispatch(this: AbortSignal): void {
  for (const callback of callbacks.get(this) ?? []) {
    callback();
  }
  callbacks.delete(this);
}
