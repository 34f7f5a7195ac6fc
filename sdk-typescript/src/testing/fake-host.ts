/** A stand-in for the worker, on which the test helpers run attempts. */

import { StepFailedError } from "../ends.js";
import { readFailure, writeFailure } from "../failure-info.js";
import { Priority as WirePriority, TaskStatus as WireStatus } from "../gen/cronoq/v1/task.js";
import { Lease, type Output, type StepRecord } from "../gen/cronoq/v1/workers.js";
import { CONSOLE, type Logger } from "../logger.js";
import {
  type Codec,
  decodeResult,
  decodeWith,
  type Encoded,
  encodeWith,
  JsonCodec,
  type Parser,
} from "../payloads/codecs.js";
import type { Schema } from "../payloads/schema.js";
import type { Instant, LogLevel, Priority, TaskStatus } from "../spec.js";
import { checkedId, numberOf, unixNs, writeMap } from "../transport/convert.js";
import { copyOf } from "../util/bytes.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import type { FailureInfo } from "../views.js";
import { traceOf } from "../util/thrown.js";
import type { Progress } from "../views.js";
import { Attempt, type Interceptor } from "../worker/attempt.js";
import { Handler, isLoggedFailure, type HandlerFunction } from "../worker/handlers.js";
import { type Host, JOURNAL_DEFAULTS, type JournalLimits } from "../worker/host.js";
import type { Outcome } from "../worker/outcome.js";
import { type RunningAttempt, Stop } from "../worker/running-attempt.js";
import { PROTOCOL_VERSION } from "../worker/session.js";

export const SILENT: Logger = { ...CONSOLE, warn: () => undefined };

/** The attempt and worker options that `runHandler` uses. */
export interface FakeAttempt<T = unknown> {
  /** Validates the payload, as it does at `Worker.handler`. */
  readonly as?: Parser<T> | undefined;
  /** Id of the task; 1 if not given. */
  readonly taskId?: bigint | undefined;
  /** Number of the attempt; 1 if not given. */
  readonly number?: number | undefined;
  /** Kind of the task; `test` if not given. */
  readonly kind?: string | undefined;
  /** What `attempt.isLast` starts as; false if not given. */
  readonly isLast?: boolean | undefined;
  readonly key?: string | undefined;
  /** Pool of the task; `default` if not given. */
  readonly pool?: string | undefined;
  readonly priority?: Priority | undefined;
  readonly tags?: Readonly<Record<string, string>> | undefined;
  readonly deadline?: Instant | undefined;
  readonly timeoutMs?: number | undefined;
  readonly traceContext?: Readonly<Record<string, string>> | undefined;
  readonly lastProgress?: Progress | undefined;
  /** Values of parents by task id. */
  readonly outputs?: ReadonlyMap<bigint, unknown> | undefined;
  /** Statuses of parents by task id; those in `outputs` have succeeded. */
  readonly parentStatuses?: ReadonlyMap<bigint, TaskStatus> | undefined;
  /** Codes and details of parents by task id; those without a status have failed. */
  readonly parentFailures?: ReadonlyMap<bigint, FailureInfo> | undefined;
  /** Results of recorded steps, by name. An error stands for a step that failed. */
  readonly steps?: Readonly<Record<string, unknown>> | undefined;
  /** Results of waits that are over, by name. An error stands for a timeout or a failed subtask. */
  readonly waits?: Readonly<Record<string, unknown>> | undefined;
  /** Called with each progress that the handler reports. */
  readonly onProgress?: ((progress: Progress) => void) | undefined;
  /** Asks the handler to stop when aborted. */
  readonly signal?: AbortSignal | undefined;
  /** JSON if not given. */
  readonly codec?: Codec | undefined;
  readonly interceptors?: readonly Interceptor[] | undefined;
}

/** What a handler wrote while it ran. */
export class Written {
  readonly steps = new Map<string, unknown>();
  readonly logs: { readonly level: LogLevel; readonly text: string }[] = [];
  readonly chunks: unknown[] = [];
}

/** Returns the lease of a fake attempt. */
export function leaseOf<T>(payload: unknown, fake: FakeAttempt<T>, codec: Codec): Lease {
  const encoded = payload === undefined ? undefined : encodeWith(codec, payload);
  return {
    ...Lease.create(),
    lease: BigInt(fake.number ?? 1),
    taskId: checkedId(fake.taskId ?? 1n, "taskId"),
    attempt: fake.number ?? 1,
    payload: encoded?.payload ?? new Uint8Array(0),
    contentType: encoded?.contentType ?? "",
    kind: fake.kind ?? "test",
    key: fake.key ?? "",
    tags: writeMap(fake.tags, "tags"),
    timeoutS: fake.timeoutMs === undefined ? undefined : fake.timeoutMs / 1000,
    deadlineUnixNs: fake.deadline === undefined ? undefined : unixNs(fake.deadline, "deadline"),
    pool: fake.pool ?? "default",
    priority: numberOf(WirePriority, fake.priority, "priority"),
    traceContext: writeMap(fake.traceContext, "traceContext"),
    lastProgress: fake.lastProgress,
    lastAttempt: fake.isLast === true ? { renewable: false, place: "" } : undefined,
    parents: [
      ...new Map([
        ...(fake.outputs ?? []),
        ...(fake.parentStatuses ?? []),
        ...(fake.parentFailures ?? []),
      ]).keys(),
    ],
  };
}

/** A fake worker that serves parents' outputs and records progress. */
export class FakeHost<T> implements Host {
  readonly logger = SILENT;
  readonly limits: JournalLimits;
  readonly codec: Codec;
  readonly written = new Written();

  constructor(
    readonly fake: FakeAttempt<T>,
    maxOutputBytes = Infinity,
  ) {
    this.codec = fake.codec ?? new JsonCodec();
    const stopping = new Int32Array(new SharedArrayBuffer(4));
    this.limits = {
      version: PROTOCOL_VERSION,
      subtaskVersion: Infinity,
      ...JOURNAL_DEFAULTS,
      maxOutputBytes,
      stopping,
      stopsOnlyWhenIdle: true, // A running step may wait for a later one.
    };
  }

  /** Runs one attempt to its end. */
  async run(handler: HandlerFunction<T>, run: RunningAttempt, schema?: Schema): Promise<Outcome> {
    const { as, interceptors, signal } = this.fake;
    const onAbort = (): void => {
      run.requestStop(Stop.ABORTED);
    };
    run.isTest = true;
    addAbortCallback(signal, onAbort);
    if (signal?.aborted === true) {
      onAbort();
    }
    const called = new Handler(as ?? schema, handler, this.codec, interceptors ?? [], SILENT);
    try {
      const logged = this.written.logs.length;
      const outcome = await called.run(new Attempt(run, this), run);
      if (this.written.logs.length > logged && isLoggedFailure(run, outcome)) {
        this.log(run, traceOf(run.thrown ?? outcome.message), "error"); // WP-61
      }
      return outcome;
    } finally {
      removeAbortCallback(signal, onAbort);
    }
  }

  noteProgress(run: RunningAttempt): void {
    if (run.progress !== undefined) {
      this.fake.onProgress?.(run.progress);
    }
  }

  record(_run: RunningAttempt, record: StepRecord): Promise<void> {
    const { compensation, contentType, errorType, failure, name, output, willRetry } = record;
    if (compensation === undefined && !willRetry) {
      this.written.steps.set(
        name,
        failure === undefined
          ? decodeResult(this.codec, copyOf(output), contentType, undefined)
          : new StepFailedError(failure, name, errorType, readFailure(record.failureInfo)),
      );
    }
    return Promise.resolve();
  }

  log(_run: RunningAttempt, text: string, level: LogLevel): void {
    this.written.logs.push({ level, text });
  }

  emit(_run: RunningAttempt, { contentType, payload }: Encoded): Promise<void> {
    this.written.chunks.push(decodeWith(this.codec, payload, contentType, undefined));
    return Promise.resolve();
  }

  fetchOutput(_lease: bigint, taskId: bigint): Promise<Output> {
    const { contentType, payload } = encodeWith(this.codec, this.fake.outputs?.get(taskId));
    const failure = writeFailure(this.fake.parentFailures?.get(taskId));
    const ended = this.fake.parentStatuses?.get(taskId) ?? (failure ? "failed" : "succeeded");
    const status = numberOf(WireStatus, ended, "parentStatuses");
    return Promise.resolve(
      ended === "succeeded"
        ? { output: payload, contentType, status, failure: undefined }
        : { output: undefined, contentType: "", status, failure },
    );
  }
}
