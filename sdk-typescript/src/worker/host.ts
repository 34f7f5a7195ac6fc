/** What an attempt needs of whatever runs it: a worker, a thread or a test. */

import type { Output, StepRecord } from "../gen/cronoq/v1/workers.js";
import type { Logger } from "../logger.js";
import type { Codec, Encoded } from "../payloads/codecs.js";
import type { LogLevel } from "../spec.js";
import type { RunningAttempt } from "./running-attempt.js";

/** The first protocol version with journals. */
export const JOURNALS_SINCE = 5;
/** The first with step retries, `first`, compensations and restarts. */
export const WORKFLOWS_SINCE = 6;
/** The server's defaults, which also stand for servers that state no limits. */
export const JOURNAL_DEFAULTS = { maxJournalRows: 10_000, maxJournalBytes: 16 * 1024 * 1024 };

/** What restricts journal calls. Plain data, so that it can be posted to a thread. */
export interface JournalLimits {
  /** The session's protocol version. */
  readonly version: number;
  /** The highest version that a subtask or compensation may need. */
  readonly subtaskVersion: number;
  readonly maxJournalRows: number;
  readonly maxJournalBytes: number;
  /** The most that one report may carry. */
  readonly maxOutputBytes: number;
  /** One cell of shared memory; not 0 once the worker is stopping. */
  readonly stopping: Int32Array;
  /** For a test driver: `stopping` has no effect beside a running step. */
  readonly stopsOnlyWhenIdle?: boolean;
}

/** Runs attempts. */
export interface Host {
  readonly codec: Codec;
  readonly logger: Logger;
  readonly limits: JournalLimits;
  /** Callbacks for when the worker has stopped; absent where there is no worker. */
  readonly onStopped?: Set<() => void>;
  /** An attempt has new progress. */
  noteProgress(run: RunningAttempt): void;
  /** Fetches a parent's output. */
  fetchOutput(lease: bigint, taskId: bigint): Promise<Output>;
  /** Reports a step. Resolves at its receipt, which may never come for a stopped attempt. */
  record(run: RunningAttempt, record: StepRecord): Promise<void>;
  /** Adds a log line. */
  log(run: RunningAttempt, text: string, level: LogLevel): void;
  /** Adds a chunk at once, and resolves when there is room for the next. */
  emit(run: RunningAttempt, chunk: Encoded): Promise<void>;
}
