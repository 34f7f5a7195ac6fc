/**
 * Task specs, schedule specs and filters.
 *
 * These are plain values: `convert` serializes them and the server validates them. What is absent
 * means the server's or the pool's default, never a zero. Durations are milliseconds, instants are
 * `Date` or, to the nanosecond, `bigint`.
 */

import { randomUUID } from "node:crypto";

/** The priority class of a task; higher classes go first. */
export const Priority = {
  CRITICAL: "critical",
  HIGH: "high",
  NORMAL: "normal",
  LOW: "low",
} as const;
/** One of the classes. */
export type Priority = (typeof Priority)[keyof typeof Priority];

/** The status of a task. Only a redrive leaves a terminal status. */
export const TaskStatus = {
  BLOCKED: "blocked",
  SCHEDULED: "scheduled",
  READY: "ready",
  RUNNING: "running",
  RETRYING: "retrying",
  SUCCEEDED: "succeeded",
  FAILED: "failed",
  DEAD_LETTERED: "dead_lettered",
  CANCELLED: "cancelled",
  SKIPPED: "skipped",
  MISSED: "missed",
  SHED: "shed",
} as const;
/** One of the statuses. */
export type TaskStatus = (typeof TaskStatus)[keyof typeof TaskStatus];

const LIVE: ReadonlySet<TaskStatus> = new Set([
  TaskStatus.BLOCKED,
  TaskStatus.SCHEDULED,
  TaskStatus.READY,
  TaskStatus.RUNNING,
  TaskStatus.RETRYING,
]);

/** True when a task of this status has ended. */
export function isTerminal(status: TaskStatus): boolean {
  return !LIVE.has(status);
}

/** How a parent must end before its child may run. */
export const EdgeCond = {
  ON_SUCCESS: "on_success",
  ON_COMPLETE: "on_complete",
  ON_FAILURE: "on_failure",
} as const;
/** One of the conditions. */
export type EdgeCond = (typeof EdgeCond)[keyof typeof EdgeCond];

/** What happens to a task that did not start in time. */
export const MissPolicy = { RUN_LATE: "run_late", SKIP: "skip", FAIL: "fail" } as const;
/** One of the policies. */
export type MissPolicy = (typeof MissPolicy)[keyof typeof MissPolicy];

/**
 * Which earlier tasks of its sequence a new task cancels: the one that has not started and was itself
 * submitted with `supersede`, or also the one that has started.
 */
export const Supersede = { WAITING: "waiting", ALL: "all" } as const;
/** One of the choices. */
export type Supersede = (typeof Supersede)[keyof typeof Supersede];

/** What `Client.bulk` does to the tasks it finds. */
export const BulkAction = { CANCEL: "cancel", RETRY: "retry", DELETE: "delete" } as const;
/** One of the actions. */
export type BulkAction = (typeof BulkAction)[keyof typeof BulkAction];

/** What happens to an occurrence if the previous one has not ended. */
export const Overlap = {
  SKIP: "skip",
  ALLOW: "allow",
  QUEUE: "queue",
  QUEUE_ON_SUCCESS: "queue_on_success",
} as const;
/** One of the rules. */
export type Overlap = (typeof Overlap)[keyof typeof Overlap];

/** When an occurrence runs whose local time does not exist that day. */
export const Gap = { RUN_AFTER: "run_after", SKIP: "skip" } as const;
/** One of the rules. */
export type Gap = (typeof Gap)[keyof typeof Gap];

/** When an occurrence runs whose local time comes twice that day. */
export const Fold = { FIRST: "first", LAST: "last", BOTH: "both" } as const;
/** One of the rules. */
export type Fold = (typeof Fold)[keyof typeof Fold];

/** What happens to occurrences that could not be created in time. */
export const CatchUp = { LATEST: "latest", NONE: "none", ALL: "all" } as const;
/** One of the rules. */
export type CatchUp = (typeof CatchUp)[keyof typeof CatchUp];

/** The severity of a log line, lowest first. */
export const LogLevel = {
  DEBUG: "debug",
  INFO: "info",
  WARNING: "warning",
  ERROR: "error",
} as const;
/** One of the levels. */
export type LogLevel = (typeof LogLevel)[keyof typeof LogLevel];

/** What a journal entry records; a `signal` is `open` until it is received. */
export const EntryKind = {
  STEP: "step",
  SLEEP: "sleep",
  RECEIVE: "receive",
  SUBTASK: "subtask",
  SIGNAL: "signal",
  COMPENSATION: "compensation",
  RESTART: "restart",
} as const;
/** One of the kinds. */
export type EntryKind = (typeof EntryKind)[keyof typeof EntryKind];

/** The state of a journal entry; a wait is `lost` if another one won its `first`. */
export const EntryState = {
  OPEN: "open",
  DONE: "done",
  TIMED_OUT: "timed_out",
  FAILED: "failed",
  LOST: "lost",
} as const;
/** One of the states. */
export type EntryState = (typeof EntryState)[keyof typeof EntryState];

/** An instant: a date, or Unix nanoseconds. */
export type Instant = Date | bigint;

/** When a failed attempt is followed by another. What is absent or zero takes the pool's value. */
export interface RetryPolicy {
  /** Attempts in total. */
  readonly maxAttempts?: number | undefined;
  /** Backoff after the first attempt, ms. */
  readonly initialBackoffMs?: number | undefined;
  /** Growth per attempt. */
  readonly multiplier?: number | undefined;
  /** Upper bound of the backoff, ms. */
  readonly maxBackoffMs?: number | undefined;
  /** Whether the delay is drawn from [0, backoff]; the pool's choice if not given. */
  readonly jitter?: boolean | undefined;
}

/** Anything with a task id, such as a handle, result or `TaskInfo`. */
export interface HasId {
  readonly id: bigint;
}

/** A task by id, by key, or by whatever has its id, such as a handle or its parsed JSON. */
export type Target = bigint | string | HasId | { readonly id: string };

/** A task that must end first, by id or key. */
export interface Dep {
  readonly target: bigint | string;
  /** How it must end; `on_success` if not given. */
  readonly cond?: EdgeCond | undefined;
}

/** A task's options besides kind and payload. */
export interface TaskOptions {
  /** Overrides the codec's content type, for payloads that are bytes already. */
  readonly contentType?: string | undefined;
  /** Pool to run in; the server's default if not given. */
  readonly pool?: string | undefined;
  /** Priority class; if not given, the kind's, or else normal. */
  readonly priority?: Priority | undefined;
  /** Idempotency key: submitting it again returns the same task. */
  readonly key?: string | undefined;
  /** Time within which the task should be done, ms; it raises urgency but is not enforced. */
  readonly deadlineInMs?: number | undefined;
  /** The same as an instant. */
  readonly deadlineAt?: Instant | undefined;
  /** Fixed start, ms from now. */
  readonly startInMs?: number | undefined;
  /** Fixed start as an instant. */
  readonly startAt?: Instant | undefined;
  /** How late a fixed start may be, ms. */
  readonly toleranceMs?: number | undefined;
  /** What happens when it is later. */
  readonly onMiss?: MissPolicy | undefined;
  /** Expected run time, ms. */
  readonly durationHintMs?: number | undefined;
  /** Longest time for one attempt, ms. */
  readonly timeoutMs?: number | undefined;
  /** Retry policy; the kind's, or else the pool's, if not given. */
  readonly retry?: RetryPolicy | undefined;
  /** Tasks that must end first: handles, ids, keys or `Dep`. */
  readonly deps?: readonly (Dep | HasId | bigint | string)[] | undefined;
  /** Amounts of named resources, held while an attempt runs. */
  readonly resources?: Readonly<Record<string, number>> | undefined;
  /** Arbitrary key-value pairs, for listings and filters. */
  readonly tags?: Readonly<Record<string, string>> | undefined;
  /** Labels that the worker must have. */
  readonly labels?: Readonly<Record<string, string>> | undefined;
  /** Whom the task belongs to. */
  readonly tenant?: string | undefined;
  /** W3C trace context of the submitter. */
  readonly traceContext?: Readonly<Record<string, string>> | undefined;
  /** Not to run before this time has passed, ms. */
  readonly delayMs?: number | undefined;
  /** Not to run before this instant. */
  readonly notBefore?: Instant | undefined;
  /** Ends as missed when not started by then, ms. */
  readonly expiresInMs?: number | undefined;
  /**
   * Tasks of one pool and tenant with the same sequence run one at a time, in the order of admission.
   * A server older than 0.5 refuses such a task with `UnsupportedError`.
   */
  readonly sequence?: string | undefined;
  /** Cancels earlier tasks of the sequence; excludes `deps`. With `delayMs`, it debounces. */
  readonly supersede?: Supersede | undefined;
  /** Bounds `delayMs`, counted from the oldest submit in the chain of superseded tasks, ms. */
  readonly maxDelayMs?: number | undefined;
  /** Stops the sequence if this task fails, until it is redriven or the sequence is released. */
  readonly holdOnFailure?: boolean | undefined;
}

/** A task to submit. */
export interface TaskSpec extends TaskOptions {
  /**
   * Leaves unset options so, instead of giving them the defaults that the kind has declared. A
   * definition with options of its own sets it.
   */
  readonly skipKindDefaults?: boolean | undefined;
  /** Name of the handler; `default` if not given. */
  readonly kind?: string | undefined;
  /**
   * Value for the handler, encoded by the client's codec; bytes stay bytes. `undefined` is no
   * payload, `null` is one.
   */
  readonly payload?: unknown;
  /** Keeps a definition from passing for a task: call its `spec`. */
  readonly spec?: never;
}

/**
 * Selects tasks for a listing or bulk call. All non-empty conditions must match, so `{ keys: [] }`
 * selects every task.
 */
export interface TaskFilter {
  /** Any of these pools. */
  readonly pools?: readonly string[] | undefined;
  /** Any of these statuses. */
  readonly statuses?: readonly TaskStatus[] | undefined;
  /** Any of these kinds. */
  readonly kinds?: readonly string[] | undefined;
  /** Any of these keys. */
  readonly keys?: readonly string[] | undefined;
  /** All of these pairs. */
  readonly tags?: Readonly<Record<string, string>> | undefined;
  /** Any of these tenants. */
  readonly tenants?: readonly string[] | undefined;
  /** Has no tenant; cannot be combined with `tenants`. */
  readonly withoutTenant?: boolean | undefined;
  /** Shards to treat as unavailable, such as those that a dry run lacked. */
  readonly excludedShards?: readonly string[] | undefined;
  /** Made by this schedule. */
  readonly schedule?: string | undefined;
  /** Part of a key, kind, tag, tenant, sequence or message; ASCII letters match in any case. */
  readonly text?: string | undefined;
  /** Ended at or after this instant. */
  readonly endedSince?: Instant | undefined;
  /** Ended before this instant. */
  readonly endedBefore?: Instant | undefined;
  /** Failed with this `TaskDetail.signature`. */
  readonly signature?: string | undefined;
  /** Needs this resource, or any value of it. */
  readonly resource?: string | undefined;
  /** In a sequence of this name. */
  readonly sequence?: string | undefined;
}

/** Selects tasks for a listing. */
export interface ListFilter extends TaskFilter {
  /** Subtasks and compensations of this task. */
  readonly starter?: Exclude<Target, string> | undefined;
}

/** A schedule's definition; saving it again under the same name replaces it. */
export interface ScheduleSpec {
  /** Unique within a shard. */
  readonly name: string;
  /** Five fields, or six with leading seconds, or `@hourly` and the like. */
  readonly cron?: string | undefined;
  /** Interval between occurrences instead of `cron`, ms; at least a second. */
  readonly everyMs?: number | undefined;
  /** No occurrence is before this instant; with `everyMs`, the first is at it. */
  readonly startAt?: Instant | undefined;
  /** No occurrence is after this instant. */
  readonly endAt?: Instant | undefined;
  /** Each occurrence is delayed by up to this time, ms; less than the interval. */
  readonly jitterMs?: number | undefined;
  /** Whether a day must match both day fields of `cron`, instead of either. */
  readonly bothDays?: boolean | undefined;
  /** The task of each occurrence; without dependencies and fixed times. */
  readonly template: TaskSpec;
  /** IANA time zone; UTC if not given. */
  readonly tz?: string | undefined;
  /** What happens if the previous occurrence has not ended; `skip` if not given. */
  readonly overlap?: Overlap | undefined;
  /** Local times that do not exist; `run_after` if not given. */
  readonly gap?: Gap | undefined;
  /** Local times that come twice; `first` if not given. */
  readonly fold?: Fold | undefined;
  /** Occurrences that were missed; `latest` if not given. */
  readonly catchUp?: CatchUp | undefined;
  /** Whether it is paused. */
  readonly paused?: boolean | undefined;
}

/** Returns a unique idempotency key, which makes a submit safe to retry. */
export function newKey(): string {
  return randomUUID().replaceAll("-", "");
}

/** The fields of a retry policy, for `checkFields` and `copyFields`. */
export const RETRY = {
  maxAttempts: "count",
  initialBackoffMs: "number",
  multiplier: "number",
  maxBackoffMs: "number",
  jitter: "boolean",
} as const satisfies Record<keyof RetryPolicy, unknown>;

/** The fields of a task spec, for `checkFields` and `copyFields`. */
export const TASK_SPEC = {
  kind: "string",
  payload: "any",
  contentType: "string",
  pool: "string",
  priority: "string",
  key: "string",
  deadlineInMs: "number",
  deadlineAt: "any",
  startInMs: "number",
  startAt: "any",
  toleranceMs: "number",
  onMiss: "string",
  durationHintMs: "number",
  timeoutMs: "number",
  retry: RETRY,
  deps: "array",
  resources: "amounts",
  tags: "pairs",
  labels: "pairs",
  tenant: "string",
  traceContext: "pairs",
  delayMs: "number",
  notBefore: "any",
  expiresInMs: "number",
  sequence: "string",
  supersede: "string",
  maxDelayMs: "number",
  holdOnFailure: "boolean",
  skipKindDefaults: "boolean",
} as const satisfies Record<keyof Omit<TaskSpec, "spec">, unknown>;
