/**
 * Coalesces concurrent submits: hands each task, or group of tasks, to the batcher of its pool.
 *
 * Tasks of different pools share no request and do not wait for each other, since they may be of
 * different shards, one of which is slow or gone.
 */

import type { CronoqError } from "../errors.js";
import type { TaskSpec } from "../spec.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { clamped, monotonicMs } from "../util/clock.js";
import type { Caller } from "./calls.js";
import { type Member, PoolBatcher, unsent } from "./pool-batcher.js";
import { findOrder } from "./sequence-order.js";

// While more bytes than this wait for full pools, a list takes no further tasks.
const PARKED_BYTES_MAX = 32 * 1024 * 1024;
/** How many requests a list fills ahead of those in flight. */
const FILL_AHEAD = 2;
// Pools beyond which those are forgotten for which nothing is under way.
const BATCHERS_KEPT = 64;

/**
 * Up to one request's worth of a call's tasks. Queued one by one, they could be split over two
 * concurrent requests and be admitted out of order.
 */
export class TaskGroup {
  readonly #byPool = new Map<PoolBatcher, Member[]>();
  #count = 0;
  #size = 0;
  /** The list has other groups, so the server alone cannot keep its order. */
  isSplit = false;

  fits(member: Member): boolean {
    return member.batcher.fitsRequest(this.#count + 1, this.#size + member.size);
  }

  add(member: Member): void {
    const members = this.#byPool.get(member.batcher);
    if (members === undefined) {
      this.#byPool.set(member.batcher, [member]);
    } else {
      members.push(member);
    }
    this.#count += 1;
    this.#size += member.size;
  }

  /** Queues the tasks and empties the group. */
  async flush(caller: Caller): Promise<void> {
    for (const [batcher, members] of this.#byPool) {
      if (this.isSplit) {
        await findOrder(members, caller);
      }
      batcher.enqueue(members);
    }
    this.#byPool.clear();
    this.#count = 0;
    this.#size = 0;
  }
}

/** Joins the submits of one client into requests, those to each pool by themselves. */
export class SubmitCoalescer {
  readonly #caller: Caller;
  readonly #batchers = new Map<string, PoolBatcher>();
  #roomWaiters: (() => void)[] = [];

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /** Whether so much waits to be sent that a list should take no further tasks. */
  get hasBacklog(): boolean {
    let [queued, parkedBytes] = [0, 0];
    for (const batcher of this.#batchers.values()) {
      queued += batcher.queued;
      parkedBytes += batcher.parkedBytes;
    }
    return queued > FILL_AHEAD || parkedBytes > PARKED_BYTES_MAX;
  }

  /** Waits out the backlog. If the deadline comes first, returns the error for further tasks. */
  async room(endsAt: number, signal: AbortSignal | undefined): Promise<CronoqError | undefined> {
    let wake = (): void => undefined;
    const onEnd = (): void => {
      wake();
    };
    addAbortCallback(signal, onEnd);
    try {
      for (let left = endsAt - monotonicMs(); left > 0; left = endsAt - monotonicMs()) {
        if (!this.hasBacklog || signal?.aborted === true) {
          return undefined;
        }
        const timer = setTimeout(onEnd, clamped(Math.ceil(left)));
        await new Promise<void>((resolve) => this.#roomWaiters.push((wake = resolve)));
        clearTimeout(timer);
      }
      return unsent();
    } finally {
      removeAbortCallback(signal, onEnd);
    }
  }

  /**
   * Puts a task into the next request.
   *
   * @throws {InvalidFieldError} The spec does not fit the wire.
   * @throws {PayloadError} The payload cannot be encoded.
   * @throws {TooLargeError} The task is larger than a message may be.
   */
  enqueue(spec: TaskSpec, endsAt: number): Member {
    const member = this.prepare(spec, endsAt);
    member.batcher.enqueue([member]);
    return member;
  }

  /** Like `enqueue`, but leaves the queueing to a `TaskGroup`. */
  prepare(spec: TaskSpec, endsAt: number): Member {
    // Both names of the default pool share a queue, so that a sequence keeps its order across them.
    const pool = spec.pool ?? "";
    return this.#batcherOf(pool === "" ? "default" : pool).prepare(spec, endsAt);
  }

  #batcherOf(pool: string): PoolBatcher {
    const found = this.#batchers.get(pool);
    if (found !== undefined) {
      return found;
    }
    if (this.#batchers.size >= BATCHERS_KEPT) {
      for (const [name, batcher] of this.#batchers) {
        if (batcher.isIdle) {
          this.#batchers.delete(name);
        }
      }
    }
    const batcher = new PoolBatcher(this.#caller, () => {
      for (const wake of this.#roomWaiters.splice(0)) {
        wake();
      }
    });
    this.#batchers.set(pool, batcher);
    return batcher;
  }

  /** Ends one caller's wait. */
  forget(member: Member, reason: unknown): void {
    member.wasLost = false; // The caller gets its own reason back unchanged.
    member.batcher.forget(member, reason);
  }

  /** Ends all that is in flight. */
  close(reason: unknown): void {
    for (const batcher of this.#batchers.values()) {
      batcher.close(reason);
    }
  }
}
