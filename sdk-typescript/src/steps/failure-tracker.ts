/** Tracks an attempt's failed steps and waits, for its report and for `Attempt.isLast`. */

import type { Permanent } from "../ends.js";
import type { JournalEntry } from "../gen/cronoq/v1/task.js";
import type { LastAttempt, Lease, StepRetry } from "../gen/cronoq/v1/workers.js";
import { nextTurn } from "../util/clock.js";
import type { FailureDetails } from "../worker/outcome.js";
import { AwaitedSteps } from "./awaited.js";
import type { JournalEntries } from "./entries.js";
import { isUnhandled } from "./unhandled.js";

// What the names in one report may take, so that it fits into the smallest message.
const NAME_BYTES_MAX = 128 * 1024;

interface Failure {
  readonly position: number;
  /** The step that failed; undefined for a wait. */
  readonly step: string | undefined;
  call?: { readonly isAwaited: boolean };
}

/** The failures of one attempt (WP-80 to WP-84). */
export class FailureTracker {
  readonly #lastAttempt: LastAttempt | undefined;
  readonly #awaited: AwaitedSteps;
  readonly #failures = new Map<unknown, Failure>();
  readonly #withheld = new Set<string>();
  /** Names that were delivered since the last call began. */
  #steps: string[] = [];
  #waits: string[] = [];
  #calls = 0;
  #failedStep: string | undefined;
  #stepRetry: StepRetry | undefined;
  /** Whether a step's outcome or a compensation has become durable in this attempt. */
  hasProgressed = false;
  undecodableSignal = "";

  constructor(lease: Lease, entries: JournalEntries, all: readonly JournalEntry[]) {
    this.#awaited = new AwaitedSteps(lease, entries, all);
    this.#lastAttempt = lease.lastAttempt;
  }

  /** How many failures of steps the handler has not received yet. */
  get withheld(): number {
    return this.#withheld.size;
  }

  /** A journal call begins, so the handler has acted on the failures that it received. */
  callBegan(): void {
    this.#calls += 1;
    this.#steps = [];
    this.#waits = [];
  }

  /** A step has a recorded failure, which is withheld until it is `delivered`. */
  stepFailed(name: string, error: Permanent, position: number): void {
    this.#withheld.add(name);
    this.#failures.set(error, { position, step: name });
  }

  /** A wait has failed or timed out. */
  waitFailed(name: string, error: Permanent, position: number): void {
    this.#waits.push(name);
    this.#failures.set(error, { position, step: undefined });
  }

  /** Whether a step has failed the attempt. */
  get hasFailedStep(): boolean {
    return this.#failedStep !== undefined;
  }

  /** The retry that the report names, if only steps with their own policy have failed. */
  get stepRetry(): StepRetry | undefined {
    return this.#stepRetry;
  }

  /** A step threw an error that ends the attempt; `retry` is set if its own policy retries it. */
  stepThrew(name: string, retry?: StepRetry): void {
    // WP-82: the task's attempts are spent on the first step without its own policy.
    if (this.#failedStep === undefined || (retry === undefined && this.#stepRetry !== undefined)) {
      this.#failedStep = name;
      this.#stepRetry = retry;
    }
  }

  /** Returns the position of an error's entry, if it has one. */
  positionOf(error: unknown): number | undefined {
    return this.#failures.get(error)?.position;
  }

  /** The handler receives an error; returns the position of its entry, if it has one. */
  delivered(error: unknown, call: { readonly isAwaited: boolean }): number | undefined {
    const failure = this.#failures.get(error);
    if (failure !== undefined) {
      failure.call ??= call;
      if (failure.step !== undefined && this.#withheld.delete(failure.step)) {
        this.#steps.push(failure.step);
      }
    }
    return failure?.position;
  }

  /**
   * The function of the step `by` has awaited this step, which a replay will not do. Returns the
   * name of the marker to record. Each such step gets its own, since a redrive may forget the others.
   */
  takeMarker(step: string, by: string): string {
    return this.#awaited.add(step, by);
  }

  /** Returns a delivered failure that nobody has awaited. */
  async ignored(): Promise<unknown> {
    if (this.#failures.size > 0) {
      await nextTurn(); // Node reports unhandled rejections first.
    }
    for (const [error, { call, step }] of this.#failures) {
      const isAwaited = call?.isAwaited === true || (step !== undefined && this.#awaited.has(step));
      if (call !== undefined && (!isAwaited || isUnhandled(error as Permanent))) {
        return error;
      }
    }
    return undefined;
  }

  /** Whether a retryable failure would end the task, if it came from this step or from no step. */
  isLast(step?: string): boolean {
    const last = this.#lastAttempt;
    if (last === undefined || (step === undefined && this.#stepRetry !== undefined)) {
      return false;
    }
    return !(last.renewable && this.hasProgressed && this.#place(step) !== last.place);
  }

  #place(step?: string): string {
    const name =
      this.#stepRetry === undefined ? (this.#failedStep ?? step) : (step ?? this.#failedStep);
    if (name !== undefined) {
      return `step:${name}`;
    }
    return this.#calls === 0 ? "" : `call:${this.#calls}`;
  }

  /** Returns what the report of a failure says about the journal. */
  details(isPermanent: boolean): FailureDetails {
    if (!isPermanent) {
      return { place: this.#place(), stepRetry: this.#stepRetry, isLast: this.isLast() };
    }
    let room = NAME_BYTES_MAX;
    const fits = (name: string): boolean => (room -= Buffer.byteLength(name) + 4) >= 0;
    return {
      unhandledSteps: [...this.#steps, ...this.#withheld].filter(fits),
      unhandledWaits: this.#waits.filter(fits),
      undecodableSignal: this.undecodableSignal,
      isLast: true,
    };
  }
}
