/** Applies a call's deadline and signal to the wait for an asynchronous schema. */

import { DeadlineError } from "../errors.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { clamped, monotonicMs } from "../util/clock.js";

/** Settles with the validation, or rejects once the signal is aborted or `endsAt` has passed. */
export async function validatedInTime<T>(
  validation: Promise<T>,
  endsAt: number,
  signal: AbortSignal | undefined,
): Promise<T> {
  let timer: NodeJS.Timeout | undefined;
  let check!: () => void;
  const ended = new Promise<never>((_, reject) => {
    check = () => {
      const leftMs = endsAt - monotonicMs();
      if (signal?.aborted === true) {
        reject(signal.reason as Error);
      } else if (leftMs > 0) {
        timer = setTimeout(check, clamped(Math.ceil(leftMs))); // A timer may fire early.
      } else {
        const text = "the deadline passed while a schema was validating a payload";
        reject(new DeadlineError(text, { executed: false }));
      }
    };
  });
  check();
  addAbortCallback(signal, check);
  try {
    return await Promise.race([ended, validation]);
  } finally {
    clearTimeout(timer);
    removeAbortCallback(signal, check);
  }
}
