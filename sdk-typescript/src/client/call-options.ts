/** The options of a client's calls, and the shapes that they are checked against. */

import type { Parser } from "../payloads/codecs.js";
import type { Instant, Priority } from "../spec.js";
import type { Shape } from "../util/fields.js";

/** Deadline and cancellation of one call. */
export interface CallOptions {
  /** Time for this call with all its retries, ms; the client's deadline if not given. */
  readonly callDeadlineMs?: number | undefined;
  /** Ends the call; its reason is thrown then. */
  readonly signal?: AbortSignal | undefined;
}

/** Options of `Client.signal`. */
export interface SendSignalOptions extends CallOptions {
  /** Makes a repetition harmless: an id among the task's last 100 is a duplicate. */
  readonly id?: string | undefined;
  /** Overrides the codec's content type, for payloads that are bytes already. */
  readonly contentType?: string | undefined;
}

/** Tells apart schedules with the same name in several shards. */
export interface ScheduleCallOptions extends CallOptions {
  readonly pool?: string | undefined;
}

/** Says which sequence of a name is meant. */
export interface SequenceCallOptions extends CallOptions {
  /** The server's default if not given. */
  readonly pool?: string | undefined;
  /** The credential's tenant, or none, if not given. */
  readonly tenant?: string | undefined;
  /** Release only a hold of the task with this id: another may have failed since you looked. */
  readonly heldBy?: bigint | undefined;
}

/** Options of a backfill. */
export interface BackfillOptions extends ScheduleCallOptions {
  /** Count, but make nothing. */
  readonly dryRun?: boolean | undefined;
}

/** Options of a schedule preview. */
export interface PreviewOptions extends ScheduleCallOptions {
  /** How many instants, at most 100; 10. */
  readonly count?: number | undefined;
}

/** A new size for a resource; absent fields are unchanged. */
export interface ResourceSize {
  /** Of a semaphore. */
  readonly permits?: number | undefined;
  /** Of a token bucket, per second. */
  readonly rate?: number | undefined;
  /** Of a token bucket. */
  readonly burst?: number | undefined;
  /** Goes back to the configured size; excludes the other fields. */
  readonly restore?: boolean | undefined;
}

/** Timeout and cancellation of a wait. */
export interface WaitOptions {
  /**
   * Longest wait, ms; forever if not given. Zero or less polls: it waits only for the server's
   * answer, up to a second.
   */
  readonly timeoutMs?: number | undefined;
  /** Ends the wait; its reason is thrown then. */
  readonly signal?: AbortSignal | undefined;
}

/** Options for decoding an output. */
export interface ResultOptions<T> extends WaitOptions {
  /** Validates the decoded value: a zod schema, or anything that has `parse`. */
  readonly as?: Parser<T> | undefined;
}

/** Options of a cancellation. */
export interface CancelOptions extends CallOptions {
  /**
   * Ends the task at once, skipping its compensations and those of its subtasks. If the task has
   * ended in another way than by a forced cancel, this also acts like `release`.
   */
  readonly force?: boolean | undefined;
  /**
   * Ends the task like `force`, and lets what follows it go on without waiting for its subtasks and
   * aborted handlers.
   */
  readonly release?: boolean | undefined;
}

/** Options of a bulk call. */
export interface BulkOptions extends CallOptions {
  /** Makes a cancel end the tasks at once, skipping their compensations. */
  readonly force?: boolean | undefined;
  /** Makes one request for at most so many tasks; go on with `after`. All tasks if not given. */
  readonly limit?: number | undefined;
  /** Only tasks with a higher id. */
  readonly after?: bigint | undefined;
  /** Count, but change nothing. */
  readonly dryRun?: boolean | undefined;
}

/** Options of a redrive. Forgetting a step does not undo its effect. */
export interface RedriveOptions extends CallOptions {
  /** Also forgets the entry of this name, and all that began after the handler received it. */
  readonly from?: string | undefined;
  /** Forgets every entry since the last restart. */
  readonly fromStart?: boolean | undefined;
  /**
   * Confirms that the compensations registered before `from` undo only steps that are kept. Without
   * it, a redrive that would keep one is refused.
   */
  readonly keepCompensations?: boolean | undefined;
  /** Answer, but change nothing. */
  readonly dryRun?: boolean | undefined;
}

/** Options of `Client.redriveMany`. */
export interface RedriveManyOptions extends RedriveOptions, Pick<BulkOptions, "limit" | "after"> {}

/** What changes about a waiting task. Without a start and a priority, it starts now. */
export interface RescheduleOptions extends CallOptions {
  /** The new start, in ms from now. Excludes `notBefore`. */
  readonly delayMs?: number | undefined;
  /** The new start as an instant. */
  readonly notBefore?: Instant | undefined;
  /** The new priority. Given alone, it leaves the start as it is. */
  readonly priority?: Priority | undefined;
  /** Answer, but change nothing. */
  readonly dryRun?: boolean | undefined;
}

/** Options of `Client.rescheduleMany`. */
export interface RescheduleManyOptions
  extends RescheduleOptions, Pick<BulkOptions, "limit" | "after"> {}

/** Options of a listing. */
export interface ListOptions {
  /** Only tasks beyond this id. */
  readonly after?: bigint | undefined;
  /** Tasks per request; the server's choice if not given. */
  readonly pageSize?: number | undefined;
  /** Highest ids first. */
  readonly newestFirst?: boolean | undefined;
  readonly signal?: AbortSignal | undefined;
}

/** Selects the entries of a listing by name. The client's deadline applies to each request. */
export interface PageQuery {
  /** Only those of this pool. */
  readonly pool?: string | undefined;
  /** Only those whose name contains this, in any case. */
  readonly text?: string | undefined;
  /** Entries per request; the server's limit if not given. */
  readonly pageSize?: number | undefined;
  readonly signal?: AbortSignal | undefined;
}

/** Selects the events of a watch. */
export interface WatchOptions {
  /** Tasks of these pools; with neither pools, ids nor keys: all. */
  readonly pools?: readonly string[] | undefined;
  /** These tasks. */
  readonly ids?: readonly bigint[] | undefined;
  /** Tasks with these keys. */
  readonly keys?: readonly string[] | undefined;
  /** Report every status change, not only terminal ones. */
  readonly allTransitions?: boolean | undefined;
  /** Resume after an event seen before. */
  readonly afterCursor?: Uint8Array | undefined;
  /** Ends the watch; its reason is thrown then. */
  readonly signal?: AbortSignal | undefined;
}

export const CALL_OPTIONS: Shape<CallOptions> = { callDeadlineMs: "number", signal: "signal" };
export const SIGNAL_OPTIONS: Shape<SendSignalOptions> = {
  ...CALL_OPTIONS,
  id: "string",
  contentType: "string",
};
export const SCHEDULE_OPTIONS: Shape<ScheduleCallOptions> = { ...CALL_OPTIONS, pool: "string" };
export const SEQUENCE_OPTIONS: Shape<SequenceCallOptions> = {
  ...CALL_OPTIONS,
  pool: "string",
  tenant: "string",
  heldBy: "any",
};
export const BACKFILL_OPTIONS: Shape<BackfillOptions> = { ...SCHEDULE_OPTIONS, dryRun: "boolean" };
export const PREVIEW_OPTIONS: Shape<PreviewOptions> = { ...SCHEDULE_OPTIONS, count: "count" };
export const RESOURCE_SIZE: Shape<ResourceSize> = {
  permits: "count",
  rate: "number",
  burst: "number",
  restore: "boolean",
};
export const WAIT_OPTIONS: Shape<ResultOptions<unknown>> = {
  timeoutMs: "number",
  signal: "signal",
  as: "any",
};
export const CANCEL_OPTIONS: Shape<CancelOptions> = {
  ...CALL_OPTIONS,
  force: "boolean",
  release: "boolean",
};
export const REDRIVE_OPTIONS: Shape<RedriveOptions> = {
  ...CALL_OPTIONS,
  from: "string",
  fromStart: "boolean",
  keepCompensations: "boolean",
  dryRun: "boolean",
};
export const REDRIVE_MANY_OPTIONS: Shape<RedriveManyOptions> = {
  ...REDRIVE_OPTIONS,
  limit: "count",
  after: "any",
};
export const RESCHEDULE_OPTIONS: Shape<RescheduleOptions> = {
  ...CALL_OPTIONS,
  delayMs: "number",
  notBefore: "any",
  priority: "string",
  dryRun: "boolean",
};
export const RESCHEDULE_MANY_OPTIONS: Shape<RescheduleManyOptions> = {
  ...RESCHEDULE_OPTIONS,
  limit: "count",
  after: "any",
};
export const BULK_OPTIONS: Shape<BulkOptions> = {
  ...CALL_OPTIONS,
  force: "boolean",
  limit: "count",
  after: "any",
  dryRun: "boolean",
};
export const LIST_OPTIONS: Shape<ListOptions> = {
  after: "any",
  pageSize: "count",
  newestFirst: "boolean",
  signal: "signal",
};
export const PAGE_QUERY: Shape<PageQuery> = {
  pool: "string",
  text: "string",
  pageSize: "count",
  signal: "signal",
};
export const WATCH_OPTIONS: Shape<WatchOptions> = {
  pools: "strings",
  ids: "array",
  keys: "strings",
  allTransitions: "boolean",
  afterCursor: "bytes",
  signal: "signal",
};
