/** What the server knows of a kind, and the pools and resources that a program declares. */

import type { TaskDefaults } from "./definition.js";
import type { RetryPolicy } from "./spec.js";

/** A kind of one pool: its declaration, if it has one, and its current state. */
export interface KindInfo {
  readonly pool: string;
  readonly name: string;
  /** Whether it has a declaration. */
  readonly declared: boolean;
  /** What the task does. */
  readonly description: string;
  /** The defaults of its tasks. */
  readonly options: TaskDefaults;
  /** JSON Schema of the payload, if there is one; in a listing only if schemas were asked for. */
  readonly payloadSchema: unknown;
  /** The same for the result. */
  readonly resultSchema: unknown;
  /** The worker or program that last changed the declaration. */
  readonly declaredBy: string;
  /** Name and version of that one's SDK. */
  readonly sdk: string;
  /** When the declaration last changed. */
  readonly declaredAt: Date | undefined;
  /** Connected workers that take it. */
  readonly workers: number;
  /** Its tasks that are ready and have not started. */
  readonly waiting: number;
  /** Whether that is 0 only because the credential is bound to a tenant. */
  readonly waitingHidden: boolean;
  readonly paused: boolean;
  /**
   * Set if it is neither declared nor served; names a similar kind, or another pool. Also set if it
   * has options, but its workers declare it without any.
   */
  readonly warning: string;
}

/** A pool, with the settings of `[[pools]]` in the server's file; an absent one has its default. */
export interface PoolSpec {
  readonly name: string;
  /** Fewest slots that the autoscaler recommends. */
  readonly min?: number | undefined;
  /** Most slots in use at a time. */
  readonly max?: number | undefined;
  /** Most pending tasks. */
  readonly maxPending?: number | undefined;
  /** What a full queue does. */
  readonly overflow?: "wait" | "reject" | "shed_lowest" | "shed_oldest" | undefined;
  /** Time without a heartbeat after which a lease is lost, ms. */
  readonly leaseTtlMs?: number | undefined;
  /** Retry policy of its tasks. */
  readonly retry?: RetryPolicy | undefined;
  /** Whether tenants share a priority class by weight. */
  readonly fairShare?: boolean | undefined;
  /** Weight of each tenant; others weigh 1. */
  readonly tenantWeights?: Readonly<Record<string, number>> | undefined;
  /** Most slots that one worker is granted. */
  readonly maxSlotsPerWorker?: number | undefined;
}

/** A resource: a semaphore if it has `permits`, and a token bucket if it has `rate`. */
export interface ResourceSpec {
  readonly name: string;
  /** How much may be held at a time. */
  readonly permits?: number | undefined;
  /** Tokens refilled per second. */
  readonly rate?: number | undefined;
  /** Capacity of the bucket. */
  readonly burst?: number | undefined;
  /** Whether each value (`name:value`) is counted separately. */
  readonly perValue?: boolean | undefined;
}

/** The pools and resources of `declareCapacity`. Those that it does not name stay as they are. */
export interface Capacity {
  /** Each creates a pool, or replaces its earlier declaration. */
  readonly pools?: readonly PoolSpec[] | undefined;
  /** The same for resources. */
  readonly resources?: readonly ResourceSpec[] | undefined;
  /** Pools whose declaration is to be removed. */
  readonly removePools?: readonly string[] | undefined;
  /** The same for resources. */
  readonly removeResources?: readonly string[] | undefined;
  /** Replaces no earlier declaration, and warns of each that differs. */
  readonly keepExisting?: boolean | undefined;
}

/** The outcome of `declareCapacity`. */
export interface CapacityChanges {
  /** The pools that were created, changed or removed. */
  readonly pools: readonly string[];
  /** The same for resources. */
  readonly resources: readonly string[];
  /** Each declaration that is not in effect, and why. */
  readonly warnings: readonly string[];
}
