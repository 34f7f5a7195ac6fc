/** Calls the `onSubmit` hook so that it cannot fail a submission whose tasks are stored. */

import { catchRejection, type Logger } from "../logger.js";
import type { Submission } from "../options.js";
import { textOf } from "../util/thrown.js";

type Ended = ((error?: unknown) => unknown) | undefined;

/** Calls the hook before `submit`, and what it returns afterwards. */
export async function observed<T>(
  hook: ((submission: Submission) => Ended | Promise<Ended>) | undefined,
  submission: Submission,
  logger: Logger,
  submit: (submission: Submission) => Promise<T>,
): Promise<T> {
  const log = (error: unknown): void => {
    logger.error(`hook onSubmit failed: ${textOf(error)}`);
  };
  let ended = hook?.(submission);
  if (ended instanceof Promise) {
    // Awaiting it here would reorder concurrent submits to a sequence.
    const began = ended.catch(log);
    const { traceContext } = submission;
    ended = async (...thrown) => {
      const callback = await began;
      if (submission.traceContext !== traceContext) {
        logger.warn("onSubmit sets traceContext too late; set it before the first await");
      }
      return callback?.(...thrown);
    };
  }
  let outcome: T;
  try {
    outcome = await submit(submission);
  } catch (error) {
    catchRejection(() => ended?.(error), log); // It may throw an error of its own instead.
    throw error;
  }
  try {
    catchRejection(() => ended?.(), log);
  } catch (error) {
    log(error);
  }
  return outcome;
}
