/** Runs a handler through all the attempts of its task, without a server. */

import {
  isDefinition,
  type PayloadArguments,
  type TaskDefinition,
  type TaskTypes,
} from "../definition.js";
import { failureField } from "../failure-info.js";
import type { StepRecord } from "../gen/cronoq/v1/workers.js";
import { MESSAGE_ROOM } from "../options.js";
import { decodeOutput, decodeResult, type Encoded, JSON_TYPE } from "../payloads/codecs.js";
import { decodeValidated, type Schema } from "../payloads/schema.js";
import type { LogLevel, TaskStatus } from "../spec.js";
import { usedJournal } from "../steps/journal.js";
import { isValidOption } from "../transport/inherited.js";
import { copyOf } from "../util/bytes.js";
import { nextTurn } from "../util/clock.js";
import { checkFields, copyFields, type Shape } from "../util/fields.js";
import type { FailureInfo } from "../views.js";
import type { HandlerFunction, TaskHandler } from "../worker/handlers.js";
import type { Completed, Failed, Outcome } from "../worker/outcome.js";
import { RunningAttempt, Stop } from "../worker/running-attempt.js";
import { type FakeAttempt, FakeHost, leaseOf } from "./fake-host.js";
import { Refusal, type Script, type StartedTask, TestJournal } from "./journal.js";

export type { StartedTask };

const OUTPUT_BYTES_MAX = 4 * 1024 * 1024 - MESSAGE_ROOM;
const MAX_ATTEMPTS = 3;
const MAX_RESTARTS = 100;
const REJECTIONS_MAX = 5;
const SNOOZES_MAX = 1000;

/** The task that `runTask` runs, and what happens around it. */
export interface TaskScript<T = unknown>
  extends Script, Omit<FakeAttempt<T>, "steps" | "waits" | "number" | "isLast"> {
  /** The task's attempts; 3 if not given. */
  readonly maxAttempts?: number | undefined;
  /** The run ends as `ready` at this restart; 100 if not given. */
  readonly maxRestarts?: number | undefined;
  /** Whether the handler is replayed after every step; true. That is slow for thousands of steps. */
  readonly replay?: boolean | undefined;
}

const SCRIPT: Shape<TaskScript> = {
  steps: "object",
  signals: "object",
  subtasks: "object",
  maxAttempts: "count",
  maxRestarts: "count",
  replay: "boolean",
  as: "parser",
  taskId: "any",
  kind: "string",
  key: "string",
  pool: "string",
  priority: "string",
  tags: "pairs",
  deadline: "any",
  timeoutMs: "number",
  traceContext: "pairs",
  lastProgress: "object",
  outputs: "any",
  parentStatuses: "any",
  parentFailures: "any",
  onProgress: "function",
  signal: "signal",
  codec: "any",
  interceptors: "array",
};

/** How a task ended under `runTask`. */
export interface TaskRun<Result = unknown> {
  /**
   * A terminal status; or `blocked` at a wait that the script never ends; or `ready` after
   * `maxRestarts`.
   */
  readonly status: TaskStatus;
  /** Why it did not succeed. */
  readonly message: string;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
  /** Names of the waits at which it is `blocked`. */
  readonly waitingFor: readonly string[];
  /** The steps' results by name, in their recorded order; a `StepFailedError` for a failure. */
  readonly steps: Readonly<Record<string, unknown>>;
  /** The subtasks that it submitted. */
  readonly subtasks: readonly StartedTask[];
  /** The compensations that would run, in that order; if it is still live, after a cancel. */
  readonly compensations: readonly StartedTask[];
  /** The payloads of its restarts. */
  readonly restarts: readonly unknown[];
  /** The delay of each snooze, ms; absent if there was none. */
  readonly snoozes?: readonly number[];
  /** The time that its sleeps and timeouts would have taken. */
  readonly elapsedMs: number;
  readonly logs: readonly { readonly level: LogLevel; readonly text: string }[];
  /** What it emitted, decoded. */
  readonly chunks: readonly unknown[];
  /**
   * Returns what a client would get as result.
   *
   * @throws {Error} The task did not succeed.
   */
  value(): Result;
  value<T>(as?: Schema<T>): T;
}

/**
 * Runs a handler until its task ends. Sleeps and backoffs pass at once, signals and subtasks come
 * from the script, and the server's default limits apply. The handler is replayed after every step,
 * which exposes code that depends on running only once.
 *
 * @throws {Error} A name in the script was never used.
 * @throws {PayloadError} The result does not match the schema of the definition.
 */
export function runTask<T = unknown>(
  handler: HandlerFunction<T>,
  payload?: unknown,
  script?: TaskScript<T>,
): Promise<TaskRun>;
// TypeScript 7 reports a wrong call against the last overload alone.
export function runTask<T extends TaskTypes>(
  task: TaskDefinition<T>,
  handler: TaskHandler<T>,
  ...args: PayloadArguments<T, Omit<TaskScript, "as">>
): Promise<TaskRun<T["result"]>>;
export async function runTask(first: unknown, ...rest: unknown[]): Promise<TaskRun> {
  const task = isDefinition(first) ? first : undefined;
  const [handler, payload, script = {}] = (task ? rest : [first, ...rest]) as [
    HandlerFunction,
    unknown,
    TaskScript?,
  ];
  checkFields(script, SCRIPT, RangeError);
  const { deadlineInMs, pool, priority, retry, tags, timeoutMs } = task?.defaults ?? {};
  const defaults = {
    kind: task?.kind,
    pool,
    priority,
    tags,
    timeoutMs,
    deadline: typeof deadlineInMs === "number" ? new Date(Date.now() + deadlineInMs) : undefined,
    maxAttempts: retry?.maxAttempts,
  };
  const driver = new Driver(
    { ...defaults, ...copyFields(script, SCRIPT, isValidInScript) },
    task?.schemas,
  );
  const run = await driver.drive(handler, payload);
  const { unused } = driver.journal;
  if (unused.length > 0) {
    throw new Error(`scripted but never used: ${unused.join(", ")}; ${summaryOf(run)}`);
  }
  return run;
}

/** The `FieldCheck` of a script. */
function isValidInScript({ deadline, priority, taskId = 1n }: TaskScript): boolean {
  return typeof taskId === "bigint" && isValidOption({ deadlineAt: deadline, priority }, {});
}

function summaryOf({ message, status }: Pick<TaskRun, "status" | "message">): string {
  return `the task's status is ${status}${message === "" ? "" : `: ${message}`}`;
}

interface End {
  readonly status: TaskStatus;
  readonly message: string;
  readonly waitingFor?: string[];
  readonly failure?: FailureInfo | undefined;
  readonly completed?: Completed;
}

/** Plays worker and server for one task. */
class Driver<T> extends FakeHost<T> {
  readonly journal: TestJournal;
  readonly #script: TaskScript<T>;
  readonly #maxAttempts: number;
  readonly #restarts: unknown[] = [];
  readonly #snoozes: number[] = [];
  #snoozesInARow = 0;
  #refusal: Refusal | undefined;
  /** Whether the attempt is followed by a replay, unless it fails. */
  #isCutShort = false;
  /** Whether the run only repeats one that was cut short, which a server would not do. */
  #isRepeat = false;
  /** What it wrote outside steps since then, which that replay writes again. */
  #tentative: (() => unknown)[] = [];
  /** Rejections of the current attempt. */
  #rejections = 0;
  #failures = 0;
  #lastPlace = "";
  #hasProgressed = false;
  /** The last progress that was reported. */
  #progress: RunningAttempt["progress"];
  /** What attempts see of it; the replay after a step sees the same as the run that it repeats. */
  #lastProgress: RunningAttempt["progress"];

  constructor(
    script: TaskScript<T>,
    readonly schemas?: TaskDefinition["schemas"],
  ) {
    super(script, OUTPUT_BYTES_MAX);
    this.#script = script;
    this.#maxAttempts = script.maxAttempts ?? MAX_ATTEMPTS;
    this.journal = new TestJournal(script, this.codec);
  }

  async drive(handler: HandlerFunction<T>, payload: unknown): Promise<TaskRun> {
    const lease = leaseOf(payload, this.#script, this.codec);
    let end: End | undefined;
    try {
      for (let attempt = 1, offer = 1n; end === undefined; offer += 1n) {
        const rejections = this.#rejections;
        end =
          this.#script.signal?.aborted === true
            ? { status: "cancelled", message: "" }
            : await this.#next(await this.#attempt(handler, { ...lease, attempt, lease: offer }));
        if (this.#rejections <= rejections) {
          attempt += 1;
        }
        await nextTurn(); // Lets a test's own timeout end a handler that never does.
      }
    } catch (error) {
      if (!(error instanceof Refusal)) {
        throw error;
      }
      end = { status: "failed", message: error.message };
    }
    const { completed } = end;
    const schema = this.schemas?.result;
    if (completed === undefined || schema === undefined) {
      return this.#resultOf(end);
    }
    const output = { payload: completed.output, contentType: completed.contentType };
    return this.#resultOf(end, { value: await decodeValidated(this.codec, output, schema) });
  }

  /** Returns the attempt's outcome; undefined if its replay is to decide. */
  async #attempt(
    handler: HandlerFunction<T>,
    lease: RunningAttempt["message"],
  ): Promise<Outcome | undefined> {
    const { bytes, entries, generation, rows } = this.journal;
    const renewable = this.#maxAttempts > 1;
    const isLast = this.#failures + 1 >= this.#maxAttempts && !(renewable && this.#hasProgressed);
    const lastAttempt = isLast ? { renewable, place: this.#lastPlace } : undefined;
    const stored = {
      // The handler may change the bytes that it gets.
      payload: copyOf(lease.payload),
      entries: entries.map((entry) =>
        entry.contentType === JSON_TYPE ? entry : { ...entry, content: copyOf(entry.content) },
      ),
      tried: [...this.journal.tried],
      generation,
      journal: rows,
      journalBytes: BigInt(bytes),
      lastProgress: this.#lastProgress ?? lease.lastProgress,
    };
    const run = new RunningAttempt({ ...lease, ...stored, lastAttempt }, 0, Infinity);
    run.replaceStep = (name) => {
      this.#keepTentative(); // A replay is silent up to this step.
      return this.journal.scripted("steps", name);
    };
    this.#isCutShort = false;
    this.#tentative = [];
    Atomics.store(this.limits.stopping, 0, 0);
    const outcome = await this.run(handler, run, this.schemas?.payload);
    run.end();
    if (this.#refusal !== undefined) {
      throw this.#refusal;
    }
    return this.#counted(outcome, run);
  }

  #counted(outcome: Outcome, run: RunningAttempt): Outcome | undefined {
    const isReplayed = ["completed", "suspended", "restarted"].includes(outcome.type);
    this.#isRepeat = this.#isCutShort && isReplayed;
    if (run.isStopped() || this.#isRepeat) {
      return undefined;
    }
    this.#lastProgress = this.#progress;
    this.#keepTentative();
    return outcome;
  }

  #keepTentative(): void {
    this.#tentative.splice(0).forEach((write) => write());
  }

  /** Does what the server would; returns how the run ends, if it does. */
  async #next(outcome: Outcome | undefined): Promise<End | undefined> {
    switch (outcome?.type) {
      case undefined:
        return undefined;
      case "completed":
        return outcome.output.length > OUTPUT_BYTES_MAX
          ? {
              status: "failed",
              message: `output too large (${outcome.output.length} > ${OUTPUT_BYTES_MAX})`,
            }
          : { status: "succeeded", message: "", completed: outcome };
      case "cancelled":
        return { status: "cancelled", message: outcome.reason };
      case "nacked":
        return outcome.unknownChange
          ? { status: "failed", message: outcome.reason }
          : this.#rejected(outcome.reason);
      case "failed":
        return outcome.snoozed === true ? this.#snoozed(outcome) : this.#failed(outcome);
      case "suspended": {
        this.#renew();
        const waitingFor = await this.journal.wait(outcome);
        const message = `waits for ${waitingFor.join(", ")}`;
        return waitingFor.length > 0 ? { status: "blocked", message, waitingFor } : undefined;
      }
      case "restarted": {
        this.#renew();
        this.journal.restart(outcome);
        const count = this.#restarts.push(
          decodeResult(this.codec, outcome.payload, outcome.contentType, undefined),
        );
        const isEnough = count >= (this.#script.maxRestarts ?? MAX_RESTARTS);
        return isEnough ? { status: "ready", message: `restarted ${count} times` } : undefined;
      }
    }
  }

  /** The same attempt is offered again, unless it has been rejected too often. */
  #rejected(reason: string): End | undefined {
    this.#rejections += 1;
    const message = `refused ${this.#rejections} times: ${reason}`;
    return this.#rejections > REJECTIONS_MAX
      ? this.#failed({ message, permanent: false })
      : undefined;
  }

  /** A snooze counts as a failure only after too many in a row. */
  #snoozed(snooze: Failed): End | undefined {
    this.#snoozes.push(snooze.retryAfterMs ?? 0);
    snooze.triedSteps?.forEach((name) => this.journal.tried.add(name));
    if (this.#hasProgressed) {
      this.#failures = this.#snoozesInARow = 0;
      this.#hasProgressed = false;
    }
    this.#rejections = 0;
    this.#snoozesInARow += 1;
    return this.#snoozesInARow > SNOOZES_MAX ? this.#failed(snooze) : undefined;
  }

  #renew(): void {
    this.#snoozesInARow = 0;
    this.#rejections = 0;
    this.#failures = 0;
    this.#lastPlace = "";
  }

  #failed({
    details,
    failure,
    message,
    permanent,
    triedSteps,
  }: Pick<Failed, "details" | "failure" | "message" | "permanent" | "triedSteps">):
    End | undefined {
    this.#rejections = this.#snoozesInARow = 0;
    triedSteps?.forEach((name) => this.journal.tried.add(name));
    if (permanent) {
      return { status: "failed", message, ...failureField(failure) };
    }
    if (details?.stepRetry !== undefined) {
      return undefined;
    }
    const place = details?.place ?? "";
    const hasMoved = place === "" || place !== this.#lastPlace;
    this.#failures = this.#hasProgressed && hasMoved ? 1 : this.#failures + 1;
    this.#lastPlace = place || this.#lastPlace;
    this.#hasProgressed = false;
    return this.#failures >= this.#maxAttempts
      ? { status: "dead_lettered", message, ...failureField(failure) }
      : undefined;
  }

  #resultOf(
    { completed, failure, message, status, waitingFor = [] }: End,
    validated?: { value: unknown },
  ): TaskRun {
    const { compensations, elapsedMs, subtasks } = this.journal;
    return {
      status,
      message,
      ...(failure && { failure }),
      waitingFor,
      steps: Object.fromEntries(this.written.steps),
      subtasks,
      compensations: completed === undefined ? compensations.toReversed() : [],
      restarts: this.#restarts,
      ...(this.#snoozes.length > 0 && { snoozes: this.#snoozes }),
      elapsedMs,
      logs: this.written.logs,
      chunks: this.written.chunks,
      value: <V>(as?: Schema<V>): V => {
        if (completed === undefined) {
          throw new Error(summaryOf({ message, status }));
        }
        if (validated !== undefined && as === undefined) {
          return validated.value as V;
        }
        return decodeOutput(this.codec, completed.output, completed.contentType, as) as V;
      },
    };
  }

  override record(run: RunningAttempt, record: StepRecord): Promise<void> {
    try {
      this.journal.record({ ...record, output: copyOf(record.output) });
    } catch (error) {
      this.#refusal ??= error as Refusal;
      run.requestStop(Stop.ABORTED, this.#refusal.message);
      return Promise.resolve();
    }
    this.#hasProgressed ||= !record.willRetry;
    if (record.compensation !== undefined) {
      this.#keepTentative();
    }
    if (this.#script.replay ?? true) {
      // The next step that begins while no other runs suspends the attempt.
      this.#isCutShort = true;
      Atomics.store(this.limits.stopping, 0, 1);
    }
    return super.record(run, record);
  }

  override noteProgress(run: RunningAttempt): void {
    if (!(this.#isRepeat && run.isReplaying)) {
      this.#progress = run.progress;
    }
    super.noteProgress(run);
  }

  override log(run: RunningAttempt, text: string, level: LogLevel): void {
    this.#write(run, () => {
      super.log(run, text, level);
    });
  }

  override emit(run: RunningAttempt, chunk: Encoded): Promise<void> {
    this.#write(run, () => super.emit(run, chunk));
    return Promise.resolve();
  }

  #write(run: RunningAttempt, write: () => unknown): void {
    if (this.#isCutShort && usedJournal(run)?.delivery.enclosing === undefined) {
      this.#tentative.push(write);
    } else if (!run.isEnded) {
      write();
    }
  }
}
