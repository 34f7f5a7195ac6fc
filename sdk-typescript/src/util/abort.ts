/**
 * Lets any number of calls share a caller's AbortSignal through one listener. Node warns of a leak
 * at the eleventh listener, and adding one takes time in proportion to those that are there.
 */

import { addAbortListener } from "node:events";

const callbacks = new WeakMap<AbortSignal, Set<() => void>>();

/** Has `callback` called when the signal is aborted. */
export function addAbortCallback(signal: AbortSignal | undefined, callback: () => void): void {
  if (!signal) {
    return;
  }
  const known = callbacks.get(signal);
  if (known === undefined) {
    if (signal.aborted) {
      signal.addEventListener("abort", dispatch, { once: true });
    } else {
      addAbortListener(signal, dispatch); // Called even if an earlier listener stops the event.
    }
    callbacks.set(signal, new Set([callback]));
  } else {
    known.add(callback);
  }
}

/** Undoes `addAbortCallback`. */
export function removeAbortCallback(signal: AbortSignal | undefined, callback: () => void): void {
  if (!signal) {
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

/** Returns a signal that is aborted with the caller's, or when the generator is closed. Call it once. */
export type LinkSignal = (signal: AbortSignal | undefined) => AbortSignal;

/**
 * Makes a generator whose `return` and `throw` end a pending `next`. They would otherwise queue
 * behind it, so that a stream over an idle generator could not be destroyed.
 */
export function interruptible<T>(
  open: (link: LinkSignal) => AsyncGenerator<T, void, undefined>,
): AsyncGenerator<T, void, undefined> {
  const controller = new AbortController();
  const closed = new Error("the iterator is closed");
  let linked: AbortSignal | undefined;
  const onAbort = (): void => {
    controller.abort(linked?.reason);
  };
  const link: LinkSignal = (signal) => {
    linked = signal;
    addAbortCallback(signal, onAbort);
    if (signal?.aborted === true) {
      onAbort();
    }
    return controller.signal;
  };
  const generator = (async function* () {
    try {
      yield* open(link);
    } catch (error) {
      if (error !== closed) {
        throw error;
      }
    } finally {
      removeAbortCallback(linked, onAbort);
    }
  })();
  const [finish, fail] = [generator.return.bind(generator), generator.throw.bind(generator)];
  generator.return = (value) => {
    controller.abort(closed);
    return finish(value);
  };
  generator.throw = async (error) => {
    await generator.return(); // The source would take the error for a failed call, and may retry.
    return await fail(error);
  };
  return generator;
}
