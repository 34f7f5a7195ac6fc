/** What a handler throws to end its attempt, and what journal calls throw at it. */

import type { TaskStatus } from "./spec.js";
import { textOf } from "./thrown.js";

// Found on what is thrown, so that it does not matter which build of this package made it.
const END = Symbol.for("cronoq.end");

/** What an attempt that ends by an exception comes to. */
export type End = Retryable | Permanent | Cancel | Reject;

/** How a `Retryable` is made. */
export interface RetryableOptions extends ErrorOptions {
  /** Wait before the next attempt, ms; replaces the backoff. */
  readonly retryAfterMs?: number | undefined;
}

/** The attempt failed; another may succeed. */
export class Retryable extends Error {
  readonly [END] = "retryable";
  readonly retryAfterMs: number | undefined;

  /** @throws {RangeError} The wait is negative or no number. */
  constructor(message = "", options: RetryableOptions = {}) {
    super(textOf(message), options);
    this.name = "Retryable";
    const wait = options.retryAfterMs;
    if (wait !== undefined && !(wait >= 0 && Number.isFinite(wait))) {
      throw new RangeError(`retryAfterMs: ${wait} is no time to wait`);
    }
    this.retryAfterMs = wait;
  }
}

/** The task failed permanently; no further attempt. */
export class Permanent extends Error {
  readonly [END] = "permanent";

  constructor(message = "", options: ErrorOptions = {}) {
    super(textOf(message), options);
    this.name = "Permanent";
  }
}

/** The handler cancels its task. */
export class Cancel extends Error {
  readonly [END] = "cancel";

  constructor(reason = "", options: ErrorOptions = {}) {
    super(textOf(reason), options);
    this.name = "Cancel";
  }
}

/** The handler returns the attempt without running it, for another worker. */
export class Reject extends Error {
  readonly [END] = "reject";

  constructor(reason = "", options: ErrorOptions = {}) {
    super(textOf(reason), options);
    this.name = "Reject";
  }
}

/** A step threw `Permanent`, in this attempt or an earlier one. Uncaught, it fails the task. */
export class StepFailedError extends Permanent {
  override name = "StepFailedError";

  constructor(
    message = "",
    readonly step = "",
  ) {
    super(message);
  }
}

/** No signal came in time. Uncaught, it fails the task. */
export class ReceiveTimeoutError extends Permanent {
  override name = "ReceiveTimeoutError";

  constructor(
    message = "",
    readonly wait = "",
  ) {
    super(message);
  }
}

/** A subtask ended without success. Uncaught, it fails the task. */
export class SubtaskFailedError extends Permanent {
  override name = "SubtaskFailedError";

  constructor(
    readonly taskMessage = "",
    readonly wait = "",
    readonly status: TaskStatus = "failed",
    readonly taskId = 0n,
  ) {
    super(`subtask '${wait}' ${status}${taskMessage === "" ? "" : `: ${taskMessage}`}`);
  }
}

/** Unwinds a handler that has to wait. The attempt is suspended even if this is caught. */
export class Suspended extends Error {
  override name = "Suspended";

  constructor() {
    super("the attempt is suspended; this is not a failure, rethrow it");
  }
}

/** Returns what was thrown if it is one of the ends above. */
export function endOf(thrown: unknown): End | undefined {
  return thrown instanceof Error && END in thrown ? (thrown as End) : undefined;
}

/** Returns which of the ends it is. */
export function kindOfEnd(end: End): End[typeof END] {
  return end[END];
}
