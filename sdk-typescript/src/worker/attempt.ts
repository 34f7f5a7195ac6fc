/** The context that a handler receives with its payload. */

import { types } from "node:util";

import { CronoqError, OutputUnavailableError, PayloadError, TooLargeError } from "../errors.js";
import { failureField } from "../failure-info.js";
import { CHUNK_BYTES_MAX } from "../feeds/writer.js";
import { Priority as WirePriority } from "../gen/cronoq/v1/task.js";
import { decodeOutput, decodeWith, encodeOutput, type Parser } from "../payloads/codecs.js";
import type { WithSchema } from "../payloads/schema.js";
import { LogLevel, Priority, type TaskStatus } from "../spec.js";
import { JournalCalls } from "../steps/calls.js";
import { usedJournal } from "../steps/journal.js";
import { warnIfUnhandled } from "../steps/unhandled.js";
import { tagsOf, traceContextOf } from "../transport/columns.js";
import {
  checkedId,
  maybeInstant,
  msOf,
  readMap,
  readProgress,
  readStatus,
  wordOf,
} from "../transport/convert.js";
import { textOf } from "../util/thrown.js";
import type { FailureInfo } from "../views.js";
import type { Progress } from "../views.js";
import type { Host } from "./host.js";
import type { RunningAttempt } from "./running-attempt.js";

export const PROGRESS_BYTES_MAX = 1024;
const NOTHING = new Uint8Array(0);
// Global, so that tracing from the CommonJS build works with a worker from the ES module one.
export const AROUND_STEP = Symbol.for("cronoq.aroundStep");
/** Marks an interceptor that returns the output unread, so a thread's need not be decoded for it. */
export const PASSES_OUTPUT = Symbol.for("cronoq.passesOutput");
const INSIDE = Symbol.for("cronoq.inside");
const LEVELS = Object.values(LogLevel);

/** Goes around every handler; calls `next`, once, and returns what that returned, or throws. */
export type Interceptor = (attempt: Attempt, next: () => Promise<unknown>) => Promise<unknown>;

/** Options for reading a parent's output. */
export interface OutputOptions<T> {
  /** Validates the decoded value. */
  readonly as?: Parser<T> | undefined;
}

/** How a parent ended. */
export interface ParentResult<T = unknown> {
  readonly id: bigint;
  readonly status: TaskStatus;
  /** Decoded; undefined if the parent has none, or it is no longer kept. */
  readonly output: T | undefined;
  /** Set if the parent succeeded, but its output is no longer kept. */
  readonly outputUnavailable?: true;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
}

/** An attempt's internal state. */
export interface Inside {
  readonly run: RunningAttempt;
  readonly host: Host;
}

/** Returns an attempt's internal state, whichever build of this package made it. */
export function insideOf(attempt: Attempt): Inside {
  return attempt[INSIDE]();
}

/**
 * One execution of a task, while its handler runs.
 *
 * Use `fencingToken` to fence writes to other systems: of two attempts of a task, the one with the
 * higher token is the newer.
 */
export class Attempt extends JournalCalls {
  readonly #run: RunningAttempt;
  readonly #host: Host;

  /** Attempts are made by workers, and by `cronoq/testing`. */
  constructor(run: RunningAttempt, host: Host) {
    super(run, host);
    this.#run = run;
    this.#host = host;
  }

  /** @internal */
  [AROUND_STEP](around: RunningAttempt["aroundStep"]): void {
    this.#run.aroundStep = around;
  }

  /** @internal */
  [INSIDE](): Inside {
    return { run: this.#run, host: this.#host };
  }

  /** Id of the task. */
  get taskId(): bigint {
    return this.#run.message.taskId;
  }

  /** Number of this attempt, from 1, rising. */
  get number(): number {
    return this.#run.message.attempt;
  }

  /** Higher in each later attempt of the task, even after the store has lost commits. */
  get fencingToken(): bigint {
    return this.#run.message.lease;
  }

  /** Kind of the task. */
  get kind(): string {
    return this.#run.message.kind;
  }

  /** Key of the task, empty if it has none. */
  get key(): string {
    return this.#run.message.key;
  }

  /** Pool the task belongs to. */
  get pool(): string {
    return this.#run.message.pool;
  }

  /** Priority of the task. */
  get priority(): Priority {
    return wordOf(WirePriority, Priority, this.#run.message.priority) ?? "normal";
  }

  /** The raw payload; after a restart, that of the restart. */
  get payload(): Uint8Array {
    return this.#run.input.payload;
  }

  /** Content type of the payload. */
  get contentType(): string {
    return this.#run.input.contentType;
  }

  /** Tags of the task. */
  get tags(): Readonly<Record<string, string>> {
    return readMap(tagsOf(this.#run.message));
  }

  /** When the task should be done; it is not enforced. */
  get deadline(): Date | undefined {
    return maybeInstant(this.#run.message.deadlineUnixNs);
  }

  /** Longest time of this attempt, ms; the server ends it then. */
  get timeoutMs(): number | undefined {
    return msOf(this.#run.message.timeoutS);
  }

  /** W3C trace context of the submitter. */
  get traceContext(): Readonly<Record<string, string>> {
    return readMap(traceContextOf(this.#run.message));
  }

  /** The last progress that the previous attempt reported. */
  get lastProgress(): Progress | undefined {
    return readProgress(this.#run.message.lastProgress);
  }

  /**
   * Ids of the tasks this one depended on, each once, in the order of its dependencies.
   * 0 stands for one that was named by key and is not stored; reading its output fails.
   */
  get parents(): readonly bigint[] {
    return this.#run.message.parents;
  }

  /** Aborted when the handler should stop. Read inside a step, it includes the step's timeout. */
  get signal(): AbortSignal {
    return this.#stepSignal ?? this.#run.signal;
  }

  get #stepSignal(): AbortSignal | undefined {
    return usedJournal(this.#run)?.delivery.enclosing?.signal;
  }

  /** True once `signal` is aborted. In a thread a stop shows at once, even in a busy loop. */
  get isCancelled(): boolean {
    return this.#run.isStopped() || this.#stepSignal?.aborted === true;
  }

  /** Why the handler should stop, empty while it need not. */
  get cancelReason(): string {
    return this.#run.stopText;
  }

  /**
   * Reports progress. Updates are coalesced, so only the latest is sent (WP-25).
   *
   * @param data Anything, at most 1024 bytes; handed to the next attempt. A number alone is the
   *   fraction.
   * @param fraction Fraction completed, 0 to 1.
   * @throws {RangeError} The data is too long or the fraction outside its range.
   */
  progress(data: Uint8Array | string | number = NOTHING, fraction?: number): void {
    if (typeof data === "number" && fraction === undefined) {
      this.progress(NOTHING, data);
      return;
    }
    if (typeof data !== "string" && !types.isUint8Array(data)) {
      throw new TypeError("progress: data must be a string or a Uint8Array");
    }
    const raw = Buffer.from(data); // A copy: it is sent later.
    if (raw.length > PROGRESS_BYTES_MAX) {
      throw new RangeError(`progress: ${raw.length} bytes, at most ${PROGRESS_BYTES_MAX}`);
    }
    if (fraction !== undefined && !(Number.isFinite(fraction) && fraction >= 0 && fraction <= 1)) {
      throw new RangeError(`progress: fraction ${fraction} is outside 0 to 1`);
    }
    this.#run.setProgress({ data: raw, fraction });
    this.#host.noteProgress(this.#run);
  }

  /**
   * Adds a line to this attempt's log, unless the handler is replaying its journal. Never blocks or
   * throws; cuts a line over 16 KiB.
   */
  log(text: string, level: LogLevel = "info"): void {
    if (!this.#run.isReplaying) {
      this.#host.log(this.#run, textOf(text), LEVELS.includes(level) ? level : "info");
    }
  }

  /**
   * Sends a chunk of live output to the readers of `Client.follow`, encoded like an output. Waits up
   * to 5 s while the server is behind. Sends nothing while the handler is replaying its journal. If the
   * promise is dropped, as by an event listener, a refused chunk only causes a warning.
   *
   * @throws {PayloadError} The value cannot be encoded.
   * @throws {TooLargeError} It takes more than 64 KiB.
   */
  async emit(value: unknown): Promise<void> {
    let chunk;
    try {
      chunk = encodeOutput(this.#host.codec, value);
      if (chunk.payload.length > CHUNK_BYTES_MAX) {
        throw new TooLargeError(`chunk too large (${chunk.payload.length} > ${CHUNK_BYTES_MAX})`);
      }
    } catch (error) {
      if (error instanceof CronoqError) {
        warnIfUnhandled(error, () => {
          const text = `a chunk of live output was dropped: ${error.message}`;
          this.#host.logger.warn(`task ${this.taskId}: ${text}`);
          this.log(text, "warning");
        });
      }
      throw error;
    }
    if (!this.#run.isReplaying) {
      await this.#host.emit(this.#run, chunk);
    }
  }

  /**
   * Returns the output of a parent, decoded.
   *
   * @param parent Id of one of `parents`.
   * @throws {CronoqError} The server refused or could not be reached.
   * @throws {OutputUnavailableError} The parent succeeded, but its output is no longer kept.
   * @throws {PayloadError} The output is not what is wanted.
   */
  async output<T = unknown>(
    parent: bigint,
    options: WithSchema<OutputOptions<T>, T> = {},
  ): Promise<T> {
    const answer = await this.#host.fetchOutput(this.#run.lease, checkedId(parent, "parent"));
    const { codec } = this.#host;
    if (answer.output !== undefined) {
      return decodeOutput(codec, answer.output, answer.contentType, options.as) as T;
    }
    const status = readStatus(answer.status);
    if (status === "succeeded") {
      throw new OutputUnavailableError(`the output of task ${parent} is no longer kept`);
    }
    try {
      return decodeWith(codec, NOTHING, answer.contentType, options.as) as T;
    } catch {
      throw new PayloadError(
        `parent ${parent} ended as ${status} and has no output; use parentResult`,
      );
    }
  }

  /** Returns the status of a parent, and its output if it has one. A missing output is no error. */
  async parentResult<T = unknown>(
    parent: bigint,
    options: WithSchema<OutputOptions<T>, T> = {},
  ): Promise<ParentResult<T>> {
    const id = checkedId(parent, "parent");
    const { contentType, failure, output, status } = await this.#host.fetchOutput(
      this.#run.lease,
      id,
    );
    return {
      id,
      status: readStatus(status),
      output: output && (decodeOutput(this.#host.codec, output, contentType, options.as) as T),
      ...(!output && readStatus(status) === "succeeded" && { outputUnavailable: true }),
      ...failureField(failure),
    };
  }
}
