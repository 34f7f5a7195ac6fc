/**
 * Result types: tasks, results, events, as plain values.
 *
 * Instants are dates, `undefined` means not there (yet). Ids are `bigint`: they have 64 bits.
 */

import type { EdgeCond, EntryKind, EntryState, Priority, TaskSpec, TaskStatus } from "./spec.js";

/** The code and details that a handler gave its failure. */
export interface FailureInfo {
  /** Names the kind of failure, such as `out_of_stock`; empty if there are only details. */
  readonly code: string;
  /** Decoded from JSON; undefined if there are none. */
  readonly details?: unknown;
}

/** The latest progress that a handler reported. */
export interface Progress {
  /** Arbitrary bytes, at most 1 KiB. */
  readonly data: Uint8Array;
  /** Fraction completed, 0 to 1. */
  readonly fraction: number | undefined;
}

/** A task as the server sees it. */
export interface TaskInfo {
  /** 0 while the task's row waits in an outbox. */
  readonly id: bigint;
  readonly status: TaskStatus;
  readonly pool: string;
  readonly kind: string;
  readonly key: string;
  readonly attempt: number;
  readonly maxAttempts: number;
  readonly createdAt: Date | undefined;
  readonly startedAt: Date | undefined;
  readonly finishedAt: Date | undefined;
  readonly nextRunAt: Date | undefined;
  readonly message: string;
  readonly outputAvailable: boolean;
  readonly tenant: string;
  readonly priority: Priority;
  readonly tags: Readonly<Record<string, string>>;
  readonly labels: Readonly<Record<string, string>>;
  readonly progress: Progress | undefined;
  /** Human-readable reasons why it has not started. */
  readonly waitingFor: readonly string[];
  readonly schedule: string;
  /** The task that started this one as a subtask. */
  readonly starter: bigint | undefined;
  /** Rows in its journal. */
  readonly journal: number;
  /** Name of the worker that runs it; empty if none does. */
  readonly worker: string;
  /** Whether it will not succeed, and stays live until its compensations have ended. */
  readonly compensating?: boolean;
  /** Empty if it is in none. */
  readonly sequence?: string;
  /** The task at the head of its sequence, if it waits for that. */
  readonly sequenceHead?: bigint | undefined;
  /** The task that cancelled this one by superseding it. */
  readonly supersededBy?: bigint | undefined;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
}

/** How a task ended. */
export interface TaskResult {
  readonly id: bigint;
  /** Terminal status. */
  readonly status: TaskStatus;
  /** Bytes of a successful task's output; undefined when not kept. */
  readonly output: Uint8Array | undefined;
  /** Of the output; empty when the server does not say. */
  readonly contentType: string;
  /** Why it did not succeed. */
  readonly message: string;
  /** Whether the server has the output. */
  readonly outputAvailable: boolean;
  /** The task that cancelled this one by superseding it. */
  readonly supersededBy?: bigint | undefined;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
}

/** One attempt that did not succeed. */
export interface AttemptRecord {
  readonly number: number;
  readonly worker: string;
  readonly startedAt: Date;
  readonly endedAt: Date | undefined;
  readonly outcome: string;
  readonly message: string;
}

/** One dependency of a task and its status. */
export interface ParentRecord {
  readonly target: bigint | string;
  readonly cond: EdgeCond;
  /** Undefined when it is not known any more. */
  readonly status: TaskStatus | undefined;
}

/** All that the server knows about a task. The payload in `spec` is its bytes. */
export interface TaskDetail {
  readonly task: TaskInfo;
  readonly spec: TaskSpec;
  readonly attempts: readonly AttemptRecord[];
  readonly parents: readonly ParentRecord[];
  readonly children: readonly bigint[];
  /** Its journal, oldest first. */
  readonly entries: readonly JournalEntry[];
  /** How many of the oldest entries did not fit into the response. */
  readonly entriesOmitted: number;
  /** Undefined unless the task is ready. */
  readonly queue: QueuePosition | undefined;
  /** Its error without numbers and ids, to find similar failures; empty if it has not failed. */
  readonly signature: string;
}

/** A step, wait, signal, compensation or restart, in its latest state. */
export interface JournalEntry {
  readonly name: string;
  readonly kind: EntryKind;
  readonly state: EntryState;
  /** The encoded result or payload; undefined if it did not fit into the response. */
  readonly content: Uint8Array | undefined;
  readonly contentType: string;
  /** When it reached this state. */
  readonly at: Date;
  readonly attempt: number;
  /** When a wait ends at the latest. */
  readonly limitAt: Date | undefined;
  /** The signal that a receive waits for. */
  readonly signal: string;
  /** The id of a subtask. */
  readonly taskId: bigint | undefined;
  /** How a subtask ended. */
  readonly status: TaskStatus | undefined;
  /** Why it failed. */
  readonly message: string;
  /** When the step's function was called, the wait opened or the compensation was submitted. */
  readonly beganAt?: Date | undefined;
  /** Name of the `first` that this wait is part of; empty if none. */
  readonly first?: string;
  /** Tries of a step with its own retry policy. */
  readonly tries?: number;
  /** Class of the error that failed a step or its last try. */
  readonly errorType?: string;
  /** The generation in a step's idempotency key. */
  readonly generation?: number;
  /** The task that cancelled the subtask by superseding it. */
  readonly supersededBy?: bigint | undefined;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
}

/** Where a ready task stands in its pool's queue. */
export interface QueuePosition {
  readonly waitedMs: number;
  /** Estimated number of tasks that start first; hidden from a tenant's credential. */
  readonly ahead: number | undefined;
  /** Estimated time until it starts. */
  readonly startInMs: number | undefined;
}

/** One change of a task's status. */
export interface StatusEvent {
  readonly id: bigint;
  readonly pool: string;
  readonly key: string;
  readonly status: TaskStatus;
  readonly attempt: number;
  readonly at: Date;
  readonly message: string;
  /** Where a watch can resume after this event; empty on old servers. */
  readonly cursor: Uint8Array;
  readonly progress: Progress | undefined;
  /** The task that cancelled this one by superseding it. */
  readonly supersededBy?: bigint | undefined;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure?: FailureInfo | undefined;
}

/** What a bulk call did. */
export interface BulkOutcome {
  /** Tasks that the filter found. */
  readonly matched: number;
  /** Tasks that were changed. */
  readonly changed: number;
  /** Subtasks that a redrive skipped; they return through their starter, or by id. */
  readonly skippedSubtasks?: number;
  /** Matched tasks that could not be changed. */
  readonly refused?: number;
  /** Matched tasks that were already as a reschedule wants them; absent if there are none. */
  readonly unchanged?: number;
  /** The refused tasks of a reschedule or cancel, by cause; absent if there are none. */
  readonly refusedByCause?: Readonly<Record<string, number>>;
  /** In a redrive's dry run, the finished steps that would run again; absent if there are none. */
  readonly repeatedSteps?: number;
  /** Each warning that applies to any task or waiting outbox row; absent if there are none. */
  readonly warnings?: readonly string[];
  /** Pass it as `after` to continue; 0 when there is no more. */
  readonly nextAfter: bigint;
  /** Shards that did not answer. */
  readonly unavailableShards: readonly string[];
}

/** What a reschedule did, or would do. */
export interface RescheduleOutcome {
  /** False if the task was already as wanted. */
  readonly changed: boolean;
  /** What still keeps it from running, in words. */
  readonly waitingFor: readonly string[];
}

/** What a cancellation did. */
export interface CancelOutcome {
  /** Whether the task is cancelled, or will be after its compensations. */
  readonly cancelled: boolean;
  /** Whether it stays live until its compensations have ended. */
  readonly compensating: boolean;
  /** Whether this call released what still waited for its subtasks or aborted handlers. */
  readonly released?: boolean;
}

/** What a redrive did, or would do. Each list holds at most 1000 members. */
export interface RedriveOutcome {
  /** False if the task has succeeded. */
  readonly redriven: boolean;
  /** The entries that are forgotten, oldest first, without contents and messages. */
  readonly forgotten: readonly JournalEntry[];
  readonly forgottenCount: number;
  /** The successful steps and subtasks among them, which run again. */
  readonly repeatedSteps: readonly string[];
  /** Received signals that are dropped, and must be sent again. */
  readonly droppedSignals: readonly string[];
  /** Unread signals, which are kept. */
  readonly unreadSignals: readonly string[];
  /** Subtasks at any depth that are redriven too, under their own ids. */
  readonly redrivenSubtasks: readonly bigint[];
  /** Live subtasks that are forgotten, and so cancelled. */
  readonly cancelledSubtasks: readonly bigint[];
  /** Whether the handler will replay to the same recorded failure, unless its code has changed. */
  readonly repeatsFailure: boolean;
  /** Whether the task is a subtask whose starter will get its new outcome. */
  readonly starterWaits?: boolean;
  /** For a person to read, such as that a starter will not see the result. */
  readonly warnings?: readonly string[];
}
