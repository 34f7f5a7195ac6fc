/**
 * The sequences of a list's tasks, named or declared, and the gaps that failures leave in them
 * (SR-07 and SR-08 of docs/internals/worker-protocol.md).
 */

import {
  type CronoqError,
  DeadlineError,
  ExhaustedError,
  PredecessorRefusedError,
  UnavailableError,
} from "../errors.js";
import { type SequenceDefaults, TasksService } from "../gen/cronoq/v1/tasks.js";
import type { TaskSpec } from "../spec.js";
import { monotonicMs } from "../util/clock.js";
import { type Caller, cronoqErrorOf } from "./calls.js";

// A silent shard must not hold up a list's other pools. Going on without its answer costs only speed.
const LOOKUP_WAIT_MS = 1000;

/** A task that has failed. */
interface Gap {
  readonly index: number;
  readonly error?: unknown;
}

const NO_GAP: Gap = { index: Infinity };

/** A spec may be one that could not be encoded. */
function stringOf(field: unknown): string {
  return typeof field === "string" ? field : "";
}

/** What one list knows about the sequences of one pool. */
class PoolSequences {
  wasAsked = false;
  /** By kind; undefined until the server has answered. */
  declared: Map<string, SequenceDefaults> | undefined;
  /** The first of each tenant and sequence. */
  readonly gaps = new Map<string, Gap>();
  firstGap = NO_GAP;
  /** Failed tasks whose sequence is not known yet. */
  readonly unplaced: [SequencePlace, unknown][] = [];

  constructor(
    readonly name: string,
    readonly budget: { leftMs: number },
  ) {}

  /** Asks once what the kinds declare; returns the error if that is still unknown. */
  async lookUp(caller: Caller, timeoutMs: number): Promise<CronoqError | undefined> {
    this.wasAsked = true;
    let kinds: SequenceDefaults[] = [];
    try {
      ({ kinds } = await caller.connection.unary(
        TasksService.getSequenceDefaults,
        { pool: this.name },
        { timeoutMs },
      ));
    } catch (thrown) {
      const error = cronoqErrorOf(thrown);
      if ([UnavailableError, DeadlineError, ExhaustedError].some((type) => error instanceof type)) {
        return error;
      }
      // The server has no kinds, or it refuses the submits too.
    }
    this.declared = new Map(kinds.map((one) => [one.kind, one]));
    for (const [place, error] of this.unplaced.splice(0)) {
      place.noteFailure(error);
    }
    return undefined;
  }
}

/** A task's place among those of its list and pool. */
export class SequencePlace {
  readonly #index: number;
  readonly #tenant: string;
  readonly #ownSequence: string;
  readonly #holds: boolean;
  /** Undefined if it gets no defaults. */
  readonly #kind: string | undefined;

  constructor(
    readonly pool: PoolSequences,
    index: number,
    task: TaskSpec,
  ) {
    this.#index = index;
    this.#tenant = stringOf(task.tenant);
    this.#ownSequence = stringOf(task.sequence);
    this.#holds = task.holdOnFailure === true;
    const isComplete = task.skipKindDefaults === true || (this.#ownSequence !== "" && this.#holds);
    this.#kind = isComplete ? undefined : stringOf(task.kind);
  }

  get #defaults(): SequenceDefaults | undefined {
    return this.#kind === undefined ? undefined : this.pool.declared?.get(this.#kind);
  }

  /** Its tenant and sequence; empty if it is not known to have one. */
  get key(): string {
    const name = this.#ownSequence || (this.#defaults?.sequence ?? "");
    return name && `${this.#tenant}\0${name}`;
  }

  /** Whether only the declarations can tell its sequence. */
  get isUnknown(): boolean {
    return this.pool.declared === undefined && this.#ownSequence === "";
  }

  /** Whether only the declarations can tell if an earlier failure stops the task. */
  get needsLookup(): boolean {
    const { declared, firstGap, unplaced } = this.pool;
    return (
      declared === undefined &&
      firstGap.index < this.#index &&
      (this.#kind !== undefined || (this.#holds && unplaced.length > 0))
    );
  }

  /** Looks it up if need be, but only once for its pool, and briefly. */
  async mayHaveSequence(caller: Caller, endsAt: number): Promise<boolean> {
    const { budget } = this.pool;
    if (this.isUnknown && !this.pool.wasAsked && budget.leftMs > 0) {
      const now = monotonicMs();
      const waitMs = Math.min(budget.leftMs, (endsAt - now) / 4);
      const error = await this.pool.lookUp(caller, waitMs);
      // A timer may fire early.
      budget.leftMs = error instanceof DeadlineError ? 0 : now + waitMs - monotonicMs();
    }
    return this.isUnknown || this.key !== "";
  }

  /** Lets an optional lookup that has failed be made again. */
  allowLookup(): void {
    this.pool.wasAsked = false;
    this.pool.budget.leftMs = LOOKUP_WAIT_MS;
  }

  /** The task will not be sent again. */
  noteFailure(error: unknown): void {
    const [pool, key, gap] = [this.pool, this.key, { index: this.#index, error }];
    if (gap.index < pool.firstGap.index) {
      pool.firstGap = gap;
    }
    if (this.isUnknown) {
      pool.unplaced.push([this, error]);
    } else if (key !== "" && gap.index < (pool.gaps.get(key) ?? NO_GAP).index) {
      pool.gaps.set(key, gap);
    }
  }

  /** Returns the error of a task that must not be sent. In doubt, it must not. */
  refusal(): Error | undefined {
    const holds = this.#holds || this.#defaults?.holdOnFailure === true;
    const known = holds ? this.pool.gaps.get(this.key) : undefined;
    const { error, index } = this.needsLookup ? this.pool.firstGap : (known ?? NO_GAP);
    if (index >= this.#index) {
      return undefined;
    }
    if (error instanceof UnavailableError || error instanceof DeadlineError) {
      return error; // This task may have been in the same unanswered request.
    }
    return new PredecessorRefusedError(`task ${index} of this list and sequence was refused`);
  }
}

/** Gives out the places of one list. */
export class SequencePlaces {
  readonly #pools = new Map<string, PoolSequences>();
  /** How much longer the list, whatever its number of pools, waits for lookups that are optional. */
  readonly #budget = { leftMs: LOOKUP_WAIT_MS };

  /** Undefined for a task that is known to have no sequence. */
  add(task: TaskSpec | null | undefined, index: number): SequencePlace | undefined {
    if (task === null || task === undefined) {
      return undefined;
    }
    // The empty name also finds an only pool that has another.
    const name = task.pool === "default" ? "" : stringOf(task.pool);
    const pool = this.#pools.get(name) ?? new PoolSequences(name, this.#budget);
    this.#pools.set(name, pool);
    const getsNone =
      task.skipKindDefaults === true || pool.declared?.has(stringOf(task.kind)) === false;
    return getsNone && stringOf(task.sequence) === ""
      ? undefined
      : new SequencePlace(pool, index, task);
  }
}
