/** The state of one lease in this process: its message, its progress, its stop. */

import { EntryKind, type JournalEntry } from "../gen/cronoq/v1/task.js";
import { type Encoded, JSON_TYPE } from "../payloads/codecs.js";
import type { Schema } from "../payloads/schema.js";
import { isReplayable } from "../steps/entries.js";
import type { GrantedLease } from "../transport/columns.js";
import type { Progress } from "../views.js";
import { unshared } from "../util/bytes.js";
import type { Completed, Outcome } from "./outcome.js";

/** Why a handler was asked to stop, as a report says it. */
export const Stop = {
  ABORTED: "aborted by the server",
  EXPIRED: "lease expired: the server confirmed no heartbeat in time",
  LOST: "lease lost: the server no longer holds it for this worker",
  STOPPED: "worker stopped",
} as const;
/** One of the reasons. */
export type Stop = (typeof Stop)[keyof typeof Stop];

/** Why a handler's signal is aborted. */
export class StopError extends Error {
  constructor(reason: string) {
    super(reason);
    this.name = "AbortError";
  }
}

/** One lease in this process, from its arrival until its report is written. */
export class RunningAttempt {
  readonly message: GrantedLease;
  readonly lease: bigint;
  readonly taskId: bigint;
  readonly arrivedAt: number;
  readonly ttlMs: number;
  /** It came in a session that prefetches, so it may be given back. */
  isPrefetched = false;
  progress: Progress | undefined;
  progressIsNew = false;
  /** What the task's journal held when the attempt began. */
  entries: readonly JournalEntry[] = [];
  /** The handler's input: the task's payload, or that of its last restart. */
  input: Encoded;
  /** The state of its journal calls; read it with `usedJournal`. */
  journal: object | undefined;
  /** The handler's, if it has one. */
  payloadSchema: Schema | undefined;
  /** Goes on as if the handler had thrown this, although it never returns. */
  abandon: ((error: Error) => void) | undefined;
  /** Wraps the function of each step that runs; tracing sets it. */
  aroundStep: ((name: string, next: () => Promise<unknown>) => Promise<unknown>) | undefined;
  /** Wraps the abort of `signal`; log capture sets it. */
  aroundAbort: ((abort: () => void) => void) | undefined;
  /** Returns the function to call instead of a step's own; the test driver sets it. */
  replaceStep: ((name: string) => (() => unknown) | undefined) | undefined;
  /** What the journal of a handler in a thread says about its end. */
  threadOutcome: Outcome | undefined;
  /** Gives a thread's output to a function that wraps its `threadHandler`. */
  unwrapOutput: ((outcome: Completed) => { readonly value: unknown } | undefined) | undefined;
  /** A thread's output, and the value that wrappers and interceptors got for it. */
  interceptedOutput: { readonly outcome: Completed; readonly value: unknown } | undefined;
  /** In the worker: validates the payload for a thread that has no schema. */
  payloadCheck: PayloadCheck | undefined;
  /** In that thread: has the worker validate the decoded payload; returns the failure, if any. */
  checkDecoded: ((value: unknown) => Promise<Outcome | undefined>) | undefined;
  /** What ended the handler, for the last line of its log. */
  thrown: unknown;
  /** True while the handler repeats what an earlier attempt did; log lines and chunks are dropped. */
  isReplaying = false;
  /** Set by test helpers, whose logs are not stored. */
  isTest = false;
  /** Once true, log lines and chunks are dropped. */
  isEnded = false;
  #stop: Stop | undefined;
  #stopReason = "";
  // Created on first use: most handlers never read it.
  #controller: AbortController | undefined;
  #wakers: Set<() => void> | undefined;

  /** `ttlMs` is the session's, for leases that name none. */
  constructor(message: GrantedLease, arrivedAt: number, ttlMs: number) {
    this.message = message;
    if (message.contentType !== JSON_TYPE) {
      message.payload = unshared(message.payload); // The handler may get these very bytes.
    }
    this.input = message;
    this.lease = message.lease;
    this.taskId = message.taskId;
    this.arrivedAt = arrivedAt;
    this.ttlMs = message.leaseTtlS === undefined ? ttlMs : message.leaseTtlS * 1000;
    if (message.entries.length > 0) {
      this.load(message.entries);
    }
  }

  /** Takes the task's journal, before the handler starts. */
  load(entries: readonly JournalEntry[]): void {
    this.entries = entries;
    this.isReplaying = entries.some(isReplayable);
    const restart = entries.find(({ kind }) => kind === EntryKind.RESTART);
    if (restart !== undefined) {
      this.input = { payload: restart.content, contentType: restart.contentType }; // WP-87
    }
  }

  /** Why the handler was asked to stop, if it was. */
  get stop(): Stop | undefined {
    return this.#stop;
  }

  /** The same in words, the server's own where it gave some. */
  get stopText(): string {
    return this.#stopReason === "" ? (this.#stop ?? "") : this.#stopReason;
  }

  /** Aborted when the handler should stop. */
  get signal(): AbortSignal {
    if (this.#controller === undefined) {
      this.#controller = new AbortController();
      if (this.#stop !== undefined) {
        this.#controller.abort(new StopError(this.stopText));
      }
    }
    return this.#controller.signal;
  }

  /** True once the handler should stop. */
  isStopped(): boolean {
    return this.#stop !== undefined;
  }

  /** Asks the handler to stop. */
  requestStop(stop: Stop, reason = ""): void {
    this.#stop = stop;
    this.#stopReason = reason;
    const abort = (): void => this.#controller?.abort(new StopError(this.stopText));
    if (this.aroundAbort === undefined) {
      abort();
    } else {
      this.aroundAbort(abort);
    }
    this.#wakers?.forEach((wake) => {
      wake();
    });
  }

  /** Settles with the promise, or resolves earlier at a stop. Cheaper than a listener on `signal`. */
  untilStopped(promise: Promise<void>): Promise<void> {
    const wakers = (this.#wakers ??= new Set());
    return new Promise((resolve, reject) => {
      wakers.add(resolve);
      promise.then(() => {
        wakers.delete(resolve);
        resolve();
      }, reject);
      if (this.#stop !== undefined) {
        resolve();
      }
    });
  }

  /** Returns the outcome of a lease whose handler is never called. */
  unstarted(reason: string): Outcome {
    return { type: "nacked", reason, unstarted: true };
  }

  /** The handler has ended: lets go of its errors, whose stacks refer to its variables. */
  end(): void {
    this.isEnded = true;
    this.entries = [];
    this.journal = this.thrown = this.aroundAbort = undefined;
  }

  /** Records the handler's progress. */
  setProgress(progress: Progress): void {
    this.progress = progress;
    this.progressIsNew = true;
  }
}

/** Applies the worker's schema to a thread's payload. Both calls return the failure, if any. */
export interface PayloadCheck {
  /** "undecided" if only the thread's codec can tell what the bytes mean. */
  encoded(codecType: string | undefined): Promise<Outcome | "undecided" | undefined>;
  /** There is no copy of a value that would change on its way between threads. */
  decoded(copy: { readonly value: unknown } | undefined): Promise<Outcome | undefined>;
}
