/** The attempt outcomes that a worker can report. */

import type { FailureInfo } from "../gen/cronoq/v1/task.js";
import type { Fail, JournalWait, StepRecord } from "../gen/cronoq/v1/workers.js";
import type { Encoded } from "../payloads/codecs.js";

export const MESSAGE_BYTES_MAX = 32 * 1024;
const CUT_MARK = " … (cut)";
const PLAIN = /^[\x01-\x7f]*$/;

/** The handler returned a value. */
export interface Completed {
  readonly type: "completed";
  readonly output: Uint8Array;
  readonly contentType: string;
}

/** The attempt failed; `permanent` means that it is not retried. */
export interface Failed {
  readonly type: "failed";
  readonly message: string;
  readonly permanent: boolean;
  readonly retryAfterMs?: number | undefined;
  /** `retryAfterMs` only lengthens the backoff. */
  readonly keepsBackoff?: boolean;
  /** The handler put its task off, for the reason in `message`. */
  readonly snoozed?: boolean;
  /** The worker's own stop ended it: it uses none of the task's attempts. */
  readonly interrupted?: boolean;
  /** The worker could not stop the handler. */
  readonly stillRunning?: boolean;
  readonly details?: FailureDetails | undefined;
  /** The code and details that the handler gave it. */
  readonly failure?: FailureInfo | undefined;
  /** The steps that began and have no outcome. */
  readonly triedSteps?: string[] | undefined;
}

/** What the journal adds to a failure (WP-80 to WP-84). */
export interface FailureDetails extends Partial<
  Pick<Fail, "unhandledSteps" | "unhandledWaits" | "undecodableSignal" | "place" | "stepRetry">
> {
  /** Whether the failure ends the task. */
  readonly isLast: boolean;
}

/** The attempt was returned without being run. */
export interface Nacked {
  readonly type: "nacked";
  readonly reason: string;
  /** A change in the journal that the handler does not know. */
  readonly unknownChange?: string | undefined;
  /** A lease that only waited for a slot, which is no rejection. */
  readonly unstarted?: boolean;
}

/** The handler cancelled its task, or ended after the server cancelled it. */
export interface Cancelled {
  readonly type: "cancelled";
  readonly reason: string;
  readonly triedSteps?: string[] | undefined;
}

/** The attempt ends to wait; without waits, the task continues at once elsewhere. */
export interface Suspension {
  readonly type: "suspended";
  readonly waits: JournalWait[];
  /** Name of the `first` that the waits belong to; empty to wait for all. */
  readonly first: string;
  /** Bytes of the waits when encoded. */
  readonly size: number;
}

/** The attempt ends, and the task continues with this payload and an empty journal. */
export interface Restarted extends Encoded {
  readonly type: "restarted";
}

/** A step has finished. It is reported like an outcome, but the attempt goes on. */
export interface Recorded {
  readonly type: "recorded";
  readonly record: StepRecord;
  readonly onDurable: () => void;
}

/** How an attempt ended. */
export type Outcome = Completed | Failed | Nacked | Cancelled | Suspension | Restarted;

/** Returns a failure that another attempt may follow. */
export function failed(message: string, retryAfterMs?: number): Failed {
  return { type: "failed", message, permanent: false, retryAfterMs };
}

/** WP-17: returns the same failure, retried no sooner than an error beside it has asked. */
export function delayed(failure: Failed, delayMs: number): Failed {
  if (failure.permanent || failure.snoozed === true || delayMs <= (failure.retryAfterMs ?? 0)) {
    return failure;
  }
  const keepsBackoff = failure.keepsBackoff === true || failure.retryAfterMs === undefined;
  return { ...failure, retryAfterMs: delayMs, keepsBackoff };
}

/** Returns a failure that ends the task. */
export function failedPermanently(message: string): Failed {
  return { type: "failed", message, permanent: true };
}

/** Returns the outcome of an attempt that was not run. */
export function nacked(reason: string): Nacked {
  return { type: "nacked", reason };
}

/** Returns the steps that an attempt began and that have no outcome, if its end names them. */
export function triedStepsOf(outcome: Outcome | undefined): string[] | undefined {
  return outcome?.type === "failed" || outcome?.type === "cancelled"
    ? outcome.triedSteps
    : undefined;
}

/** Returns text that every store can hold: no NUL, no lone surrogates, of bounded length (WP-19). */
export function cleanMessage(text: string): string {
  if (text.length <= MESSAGE_BYTES_MAX && PLAIN.test(text)) {
    return text;
  }
  const start = text.slice(0, MESSAGE_BYTES_MAX + 1); // Cleaning megabytes takes seconds.
  const whole = start.replaceAll("\0", "\ufffd").toWellFormed();
  const raw = Buffer.from(whole);
  if (raw.length <= MESSAGE_BYTES_MAX) {
    return whole;
  }
  let end = MESSAGE_BYTES_MAX - Buffer.byteLength(CUT_MARK);
  while (((raw[end] ?? 0) & 0xc0) === 0x80) {
    end -= 1; // Not into the middle of a character.
  }
  return raw.toString("utf8", 0, end) + CUT_MARK;
}
