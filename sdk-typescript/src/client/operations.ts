/**
 * Result types of the operator calls: pools, workers, schedules, resources.
 *
 * Plain values like those of `views`. Durations are milliseconds, instants dates; counters are
 * numbers, since none of them grows beyond what a number holds exactly.
 */

import type { CatchUp, Fold, Gap, Overlap, ScheduleSpec } from "../spec.js";

/** A list gathered from all shards that answered. */
export interface Gathered<T> extends ReadonlyArray<T> {
  /** Shards that the list lacks. */
  readonly unavailableShards: readonly string[];
  /** Of resources: how many of the less busy values the list lacks. */
  readonly omitted?: number;
}

/** Returns a list that says which shards it lacks. */
export function gathered<T>(items: T[], unavailableShards: readonly string[]): Gathered<T> {
  return Object.assign(items, { unavailableShards });
}

/** Workers with the same labels. */
export interface WorkerGroup {
  readonly labels: Readonly<Record<string, string>>;
  readonly capacity: number;
  readonly busy: number;
}

/** A pool at one moment. */
export interface PoolSnapshot {
  readonly name: string;
  readonly capacity: number;
  readonly busy: number;
  /** Slots kept free for fixed starts. */
  readonly held: number;
  /** Slots that the autoscaler wants. */
  readonly desired: number;
  /** Waiting tasks from the highest class to the lowest. */
  readonly pendingByClass: readonly number[];
  readonly reservations: number;
  readonly dispatched: number;
  readonly succeeded: number;
  readonly failed: number;
  readonly priorityAdherence: number;
  readonly fixedStartHitRate: number;
  readonly utilization: number;
  readonly scheduleEfficiency: number;
  readonly waitP50Ms: number;
  readonly waitP90Ms: number;
  readonly waitP99Ms: number;
  /** Slot seconds used by attempts. */
  readonly cost: number;
  readonly workersConnected: number;
  /** At most the 100 groups with the most slots. */
  readonly groups: readonly WorkerGroup[];
  readonly groupsOmitted?: number;
  readonly paused: boolean;
  /** How long the longest waiting ready task has waited. */
  readonly oldestReadyMs: number;
  readonly ready: number;
  /** Tasks that wait for their next attempt after a failure. */
  readonly retrying: number;
  /** What the oldest ready task waits for, for people. */
  readonly waitingFor: readonly string[];
}

/** What has happened since the leader began. */
export interface Totals {
  readonly submitted: number;
  readonly dispatched: number;
  readonly succeeded: number;
  readonly failed: number;
  readonly deadLettered: number;
  readonly cancelled: number;
  readonly skipped: number;
  readonly missed: number;
  readonly shed: number;
  readonly retries: number;
  readonly timeouts: number;
  readonly leaseExpiries: number;
  readonly staleCompletions: number;
}

/** A resource at one moment. */
export interface ResourceInfo {
  readonly name: string;
  /** `semaphore` or `token_bucket`. */
  readonly kind: string;
  readonly permits: number;
  readonly rate: number;
  readonly burst: number;
  readonly held: number;
  readonly tokens: number;
  readonly waiting: number;
  /** Whether its size was changed at run time. */
  readonly overridden: boolean;
  /** Whether each value counts alone. */
  readonly perValue: boolean;
  /** Values in use, if each counts alone. */
  readonly values?: number;
}

/** Everything at one moment. */
export interface Snapshot {
  readonly pools: readonly PoolSnapshot[];
  readonly liveTasks: number;
  readonly running: number;
  readonly pending: number;
  readonly totals: Totals;
  readonly workersConnected: number;
  readonly unavailableShards: readonly string[];
  readonly resources: readonly ResourceInfo[];
  /** How many of the less busy resource values `resources` lacks. */
  readonly valuesOmitted?: number;
}

/** A connected worker. */
export interface WorkerInfo {
  readonly id: bigint;
  readonly name: string;
  readonly pool: string;
  readonly labels: Readonly<Record<string, string>>;
  readonly slots: number;
  readonly busy: number;
  readonly connectedAt: Date;
  readonly sdk: string;
  /** What it handles; empty means anything. */
  readonly kinds: readonly string[];
  /** Whether its heartbeat is overdue. */
  readonly unresponsive?: boolean;
  /** If it handles anything: the kinds that it knows, such as a Celery app's tasks. */
  readonly knownKinds?: readonly string[];
  /** Of a pool's webhook: why its endpoint is down; empty while it is up. */
  readonly outage?: string;
  /** The most leases that it may hold beyond its slots; 0 if it does not prefetch. */
  readonly prefetch?: number;
  /** Leases that wait in it for a slot; they are not part of `busy`. */
  readonly ahead?: number;
  /** Handlers that still run a lease TTL after they were aborted; they are part of `busy`. */
  readonly hung?: number;
}

/** A schedule and when it is due next. */
export interface ScheduleInfo {
  readonly name: string;
  readonly cron: string;
  readonly tz: string;
  readonly pool: string;
  readonly kind: string;
  readonly overlap: Overlap;
  readonly nextAt: Date | undefined;
  readonly lastTaskId: bigint | undefined;
  readonly paused: boolean;
  readonly gap: Gap;
  readonly fold: Fold;
  readonly catchUp: CatchUp;
  /** When an occurrence was last skipped. */
  readonly skippedAt: Date | undefined;
  readonly skipReason: string;
  /** Whether its stored row is unreadable; it does not fire until it is put again. */
  readonly quarantined?: boolean;
  /** Its interval; undefined if it has a cron expression. */
  readonly everyMs?: number | undefined;
  /** Notes on an expression that probably does not do what was meant. */
  readonly warnings?: readonly string[];
}

/** All that is known about a schedule. The payload in its template is bytes. */
export interface ScheduleDetail {
  readonly schedule: ScheduleInfo;
  readonly spec: ScheduleSpec & { readonly cron: string };
  /** Occurrences that were left out. */
  readonly skipped: number;
  /** Whether a chain waits for a repair or a put. */
  readonly chainBroken: boolean;
}

/** What a backfill did. */
export interface Backfill {
  /** Tasks made (or that would be made). */
  readonly created: number;
  /** Where to continue if the bound was reached. */
  readonly nextAt: Date | undefined;
}

/** A sequence that has stopped because a task with `holdOnFailure` failed. */
export interface HeldSequence {
  readonly sequence: string;
  readonly pool: string;
  readonly tenant: string;
  /** The task that holds it. A redrive of that task lets the sequence continue with it. */
  readonly taskId: bigint;
  /** When that task ended. */
  readonly since: Date;
  /** Live tasks behind it. */
  readonly waiting: number;
}
