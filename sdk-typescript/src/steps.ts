/**
 * The journal calls of an `Attempt`: steps, sleeps, signals and subtasks.
 *
 * After a wait or a failure the handler starts again from the top, and each call that the journal
 * knows by name returns its recorded result.
 */

import { readStatus, unixNs, writeSpec } from "./convert.js";
import type { Positioned } from "./delivery.js";
import { ReceiveTimeoutError, SubtaskFailedError } from "./ends.js";
import { checkFields, type Shape } from "./fields.js";
import { EntryState, type JournalEntry, TaskStatus } from "./gen/cronoq/v1/task.js";
import type { JournalWait } from "./gen/cronoq/v1/workers.js";
import type { Host } from "./host.js";
import { type Journal, journalOf } from "./journal.js";
import type { Parser } from "./payload.js";
import type { RunningAttempt } from "./running-attempt.js";
import type { TaskOptions } from "./spec.js";
import { textOf } from "./thrown.js";

/** Options of `Attempt.step`. */
export interface StepOptions<T> {
  /** Validates the decoded result, and may convert it. */
  readonly as?: Parser<T> | undefined;
}

/** Options of `Attempt.receive`. */
export interface ReceiveOptions<T> extends StepOptions<T> {
  /** Unique among the waits of this task; by default the signal's name. */
  readonly name?: string | undefined;
  /** Longest wait, ms, up to a year; no limit if not given. */
  readonly timeoutMs?: number | undefined;
}

/** Options of `Attempt.subtask`. Pool, priority, tenant and trace default to this task's. */
export interface SubtaskOptions<T> extends StepOptions<T>, Omit<TaskOptions, "key" | "deps"> {
  /** Unique among the waits of this task; by default the kind. */
  readonly name?: string | undefined;
}

/** A sleep, receive or subtask. It must be awaited or passed to `Attempt.all`, and begins then. */
export interface Wait<T> extends Promise<T> {
  readonly name: string;
}

const RECEIVE: Shape<ReceiveOptions<unknown>> = {
  as: "parser",
  name: "string",
  timeoutMs: "number",
};
const RESULT: Shape<StepOptions<unknown>> = { as: "parser" };

class LazyWait<T> implements Wait<T> {
  readonly [Symbol.toStringTag] = "Wait";
  readonly #journal: Journal;
  readonly #as: Parser<T> | undefined;
  #promise: Promise<T> | undefined;

  constructor(
    journal: Journal,
    readonly message: JournalWait,
    as?: Parser<T>,
  ) {
    this.#journal = journal;
    this.#as = as;
    journal.expect(message);
  }

  get name(): string {
    return this.message.name;
  }

  readonly then: Promise<T>["then"] = (onValue, onError) => this.#begin().then(onValue, onError);
  readonly catch: Promise<T>["catch"] = (onError) => this.then(undefined, onError);
  readonly finally: Promise<T>["finally"] = (onEnd) => this.#begin().finally(onEnd);

  #begin(): Promise<T> {
    return (this.#promise ??= this.#journal.deliver(
      resultsOf(this.#journal, [this]).then(({ position, value }) => ({
        position,
        value: value[0] as T,
      })),
    ));
  }

  /** Returns its result; `position` is that of the last wait that ended with it. */
  resultOf(entry: JournalEntry, position: number): unknown {
    const { name, what } = this.message;
    if (what === undefined) {
      return undefined;
    }
    if (entry.state === EntryState.DONE) {
      return this.#journal.decode(entry, this.#as, what.$case === "signal");
    }
    if (what.$case === "signal") {
      throw this.#journal.recorded(
        new ReceiveTimeoutError(`no signal '${what.value}' in time`, name),
        position,
      );
    }
    const status = entry.status === TaskStatus.UNSPECIFIED ? "failed" : readStatus(entry.status);
    throw this.#journal.recorded(
      new SubtaskFailedError(entry.message, name, status, entry.taskId),
      position,
    );
  }
}

async function resultsOf(journal: Journal, waits: unknown): Promise<Positioned<unknown[]>> {
  if (
    !Array.isArray(waits) ||
    !waits.every((wait): wait is LazyWait<unknown> => wait instanceof LazyWait)
  ) {
    journal.fail(
      "all() takes an array of sleeps, receives and subtasks; for steps use Promise.all",
    );
  }
  const over = await journal.wait(waits);
  const position = over.reduce((last, [, entry]) => Math.max(last, entry.position), -1);
  return { value: over.map(([wait, entry]) => wait.resultOf(entry.value, position)), position };
}

function limitOf(ms: number): number {
  if (!Number.isFinite(ms)) {
    throw new RangeError(`${textOf(ms)} is not a number of milliseconds`);
  }
  return ms / 1000;
}

/** The part of `Attempt` that uses the journal. */
export class JournalCalls {
  readonly #run: RunningAttempt;
  readonly #host: Host;

  protected constructor(run: RunningAttempt, host: Host) {
    this.#run = run;
    this.#host = host;
  }

  get #journal(): Journal {
    return journalOf(this.#run, this.#host);
  }

  /**
   * Returns the result recorded under `name`, or calls `work` and records its result.
   *
   * The result always passes through the codec: with JSON a `Date` comes back as a string, unless
   * `as` converts it. An error other than `Permanent` is not recorded, and fails the attempt even
   * if the handler catches it.
   *
   * @param name Unique among the steps of this task; 1 to 256 characters.
   * @throws {StepFailedError} `work` threw `Permanent`, now or in an earlier attempt.
   * @throws {UnsupportedError} The server keeps no journals.
   */
  step<T>(name: string, work: () => T | PromiseLike<T>): Promise<T>;
  step<T = unknown>(name: string, work: () => unknown, options: StepOptions<T>): Promise<T>;
  step(name: string, work: () => unknown, options: StepOptions<unknown> = {}): Promise<unknown> {
    this.#journal.orFail(`step '${textOf(name)}'`, () => {
      checkFields(options, RESULT);
    });
    return this.#journal.deliver(this.#journal.step(name, work, options.as));
  }

  /** Suspends the task for so many milliseconds or until a date, up to a year. */
  sleep(name: string, time: number | Date): Wait<void> {
    return this.#journal.orFail(`sleep '${textOf(name)}'`, () => {
      const limit =
        typeof time === "object"
          ? { limitUnixNs: unixNs(time, "time") }
          : { limitS: limitOf(time) };
      return new LazyWait<undefined>(this.#journal, { name, what: undefined, ...limit });
    });
  }

  /**
   * Suspends the task until `Client.signal` has sent this signal, and returns its payload.
   *
   * @throws {ReceiveTimeoutError} The time ran out first.
   */
  receive<T = unknown>(signal: string, options: ReceiveOptions<T> = {}): Wait<T> {
    this.#journal.checkName("signal", signal);
    return this.#journal.orFail(`receive '${signal}'`, () => {
      checkFields(options, RECEIVE);
      const { as, name, timeoutMs } = options;
      const limitS = timeoutMs === undefined ? undefined : limitOf(timeoutMs);
      const what = { $case: "signal", value: signal } as const;
      return new LazyWait(this.#journal, { name: name ?? signal, what, limitS }, as);
    });
  }

  /**
   * Submits a task once, suspends until it has ended, and returns its output.
   *
   * @throws {SubtaskFailedError} It ended without success.
   */
  subtask<T = unknown>(kind: string, payload?: unknown, options: SubtaskOptions<T> = {}): Wait<T> {
    return this.#journal.orFail(`subtask '${textOf(kind)}'`, () => {
      const { as, name, ...rest } = options;
      checkFields({ as }, RESULT);
      const value = writeSpec({ ...rest, kind, payload }, this.#host.codec);
      value.payload = new Uint8Array(value.payload); // A copy: it is sent later.
      return new LazyWait(
        this.#journal,
        { name: name ?? kind, what: { $case: "subtask", value } },
        as,
      );
    });
  }

  /** Suspends until all waits are over; returns their results, or throws the first error. */
  all<Waits extends readonly Wait<unknown>[] | []>(
    waits: Waits,
  ): Promise<{ -readonly [Index in keyof Waits]: Awaited<Waits[Index]> }>;
  all(waits: readonly Wait<unknown>[]): Promise<unknown> {
    return this.#journal.deliver(resultsOf(this.#journal, waits));
  }
}
