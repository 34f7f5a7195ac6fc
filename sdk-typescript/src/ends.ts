/** What a handler throws to end its attempt, and what journal calls throw at it. */

import { encodeFailure, type FailureOptions, withFailure, writeFailure } from "./failure-info.js";
import type { TaskStatus } from "./spec.js";
import { copyFields } from "./util/fields.js";
import { brand } from "./util/shared.js";
import { describeCauses, isError, textOf, wrappedBy } from "./util/thrown.js";
import type { FailureInfo } from "./views.js";

// Found on what is thrown, so that it does not matter which build of this package made it.
const END = Symbol.for("cronoq.end");
const FAILURE = { code: "any", details: "any" } as const;
const PRECEDENCE = ["permanent", "cancel", "reject", "retryable"];
// A getter can make a chain of causes endless.
const DEPTH_MAX = 10_000;
const WRAPPED_MAX = 1_000_000;

/** The errors with which a handler chooses its attempt's outcome. */
export type End = Retryable | Permanent | Cancel | Reject;

/** How a `Retryable` is made. */
export interface RetryableOptions extends FailureOptions {
  /** Wait before the next attempt, ms; replaces the backoff. */
  readonly retryAfterMs?: number | undefined;
}

/** The attempt failed; another may succeed. */
export class Retryable extends Error {
  readonly [END] = "retryable";
  readonly retryAfterMs: number | undefined;

  /** @throws {RangeError} The wait is not finite. A negative one is none. */
  constructor(message = "", options: RetryableOptions = {}) {
    const [failure, note] = encodeFailure(copyFields(options, FAILURE));
    super(textOf(message) + note, options);
    this.name = "Retryable";
    withFailure(this, failure);
    const wait = options.retryAfterMs;
    if (wait !== undefined && !Number.isFinite(wait)) {
      throw new RangeError(`retryAfterMs: must be a finite number, got the ${typeof wait} ${wait}`);
    }
    this.retryAfterMs = wait && Math.max(0, wait);
  }
}

/**
 * Puts the task off without using an attempt, as after an HTTP 429.
 *
 * After 1000 snoozes in a row, the next counts as a failed attempt. A server before protocol
 * version 8 counts each, and the task's message says so.
 */
export class Snooze extends Retryable {
  /**
   * Runs the handler again after `delayMs`, or after 24 hours if that is sooner.
   * A negative delay is none.
   *
   * @throws {RangeError} The delay is not finite.
   */
  constructor(delayMs: number, reason = "", options: ErrorOptions = {}) {
    if (!Number.isFinite(delayMs)) {
      throw new RangeError(
        `delayMs: must be a finite number, got the ${typeof delayMs} ${delayMs}`,
      );
    }
    super(reason, { ...options, retryAfterMs: delayMs });
    this.name = "Snooze";
  }
}

/** The task failed permanently; no further attempt. */
export class Permanent extends Error {
  readonly [END] = "permanent";

  constructor(message = "", options: FailureOptions = {}) {
    const [failure, note] = encodeFailure(copyFields(options, FAILURE));
    super(textOf(message) + note, options);
    this.name = "Permanent";
    withFailure(this, failure);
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

/** A step threw `Permanent` or used up its own retries. Uncaught, it fails the task. */
export class StepFailedError extends Permanent {
  override name = "StepFailedError";

  constructor(
    message = "",
    readonly step = "",
    /** Name of the class of the error that the step threw; empty if it was not recorded. */
    readonly errorType = "",
    /** The code and details that it was given; uncaught, the task fails with them. */
    readonly failure?: FailureInfo,
  ) {
    super(message);
    withFailure(this, writeFailure(failure));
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
    /** The task that cancelled the subtask by superseding it, if one did. */
    readonly supersededBy?: bigint,
    /** The code and details that it was given; uncaught, the task fails with them. */
    readonly failure?: FailureInfo,
  ) {
    super(`subtask '${wait}' ${status}${taskMessage === "" ? "" : `: ${taskMessage}`}`);
    withFailure(this, writeFailure(failure));
  }
}

/** Unwinds a handler that waits or restarts. It does so even if this is caught. */
export class Suspended extends Error {
  override name = "Suspended";

  constructor() {
    super("the attempt is suspended; this is not a failure, rethrow it");
  }
}

brand({
  Retryable,
  Snooze,
  Permanent,
  Cancel,
  Reject,
  StepFailedError,
  ReceiveTimeoutError,
  SubtaskFailedError,
  Suspended,
});

/**
 * Returns the end that an error is or wraps. An end hides what it wraps itself; among the members of
 * an `AggregateError`, `PRECEDENCE` decides. A `Snooze` counts only if no other member is a failure,
 * and then the longest does.
 */
export function endOf(thrown: unknown): End | undefined {
  const { ends, hasFailure } = endsIn(thrown);
  return ends
    .filter((end) => !(hasFailure && end instanceof Snooze))
    .sort(
      (a, b) => PRECEDENCE.indexOf(a[END]) - PRECEDENCE.indexOf(b[END]) || extraSnoozeMs(a, b),
    )[0];
}

/** Returns the `Retryable` of a codec that is down at the moment. */
export function outageIn(error: unknown): Retryable | undefined {
  const end = endOf(error);
  return end !== undefined && kindOfEnd(end) === "retryable" ? (end as Retryable) : undefined;
}

function endsIn(thrown: unknown): { ends: End[]; hasFailure: boolean } {
  const ends: End[] = [];
  const depths = new Map([[thrown, 0]]);
  const wrappers = new Map<unknown, unknown[]>();
  const harmless = new Set<unknown>();
  for (const [each, depth] of depths) {
    if (isError(each) && END in each) {
      ends.push(each as End);
      if (each instanceof Snooze) {
        harmless.add(each);
      }
      continue;
    }
    const wrapped = depth < DEPTH_MAX && depths.size < WRAPPED_MAX ? wrappedBy(each) : [];
    for (const cause of wrapped) {
      depths.set(cause, depths.get(cause) ?? depth + 1);
      const known = wrappers.get(cause) ?? [];
      known.push(each);
      wrappers.set(cause, known);
    }
    if (wrapped.length === 0 && isInterruption(each)) {
      harmless.add(each);
    }
  }
  // Whatever leads to no snooze or interruption is a failure, including a circular chain.
  for (const each of harmless) {
    wrappers.get(each)?.forEach((wrapper) => harmless.add(wrapper));
  }
  const hasFailure = harmless.size < depths.size;
  return { ends, hasFailure };
}

/** Returns the longest delay that an error or one of its members asks for, or 0. */
export function longestDelayMs(thrown: unknown): number {
  const delays = endsIn(thrown).ends.map((end) => (end as Retryable).retryAfterMs ?? 0);
  return delays.filter(Number.isFinite).reduce((a, b) => Math.max(a, b), 0);
}

/** Returns by how much the second snooze outlasts the first; 0 unless both ends are snoozes. */
export function extraSnoozeMs(first: End | undefined, second: End | undefined): number {
  return first instanceof Snooze && second instanceof Snooze
    ? (second.retryAfterMs ?? 0) - (first.retryAfterMs ?? 0)
    : 0;
}

function isInterruption(thrown: unknown): boolean {
  try {
    return isError(thrown) && (thrown instanceof Suspended || thrown.name === "AbortError");
  } catch {
    return false; // A getter is user code.
  }
}

/** Returns the message for an error that is or wraps an end. */
export function messageOfEnd(thrown: unknown): string {
  return (textOf(thrown) + describeCauses(thrown)).replace(/^; caused by /, "");
}

/** Returns which of the ends it is. */
export function kindOfEnd(end: End): End[typeof END] {
  return end[END];
}

/** Returns whether an error is or wraps a `Snooze`. */
export function isSnooze(thrown: unknown): boolean {
  return endOf(thrown) instanceof Snooze;
}
