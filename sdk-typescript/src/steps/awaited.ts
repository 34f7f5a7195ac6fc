/** Remembers the steps that only another step's function has awaited, which a replay skips. */

import { createHash } from "node:crypto";

import { EntryKind, type JournalEntry } from "../gen/cronoq/v1/task.js";
import type { Lease } from "../gen/cronoq/v1/workers.js";
import { isReplayable, type JournalEntries } from "./entries.js";

// The awaited step, a digest of the awaiting one, and the attempt, which makes the name unique.
const MARKER = /^awaited: (.*) \(([0-9a-f]{12})-\d+\)$/su;

function shortened(step: string): string {
  return Array.from(step).slice(-220).join("");
}

function digestOf(step: string): string {
  return createHash("sha256").update(step).digest("hex").slice(0, 12);
}

/**
 * A marker is a step of its own, which a redrive may keep. So it counts only while the outcome of
 * the awaiting step stands, and until going back starts the awaited step anew.
 */
export class AwaitedSteps {
  readonly #lease: Lease;
  readonly #entries: JournalEntries;
  readonly #all: readonly JournalEntry[];
  /** By awaited step, the generation of its latest marker that counts. */
  #generations: Map<string, number> | undefined;

  constructor(lease: Lease, entries: JournalEntries, all: readonly JournalEntry[]) {
    this.#lease = lease;
    this.#entries = entries;
    this.#all = all;
  }

  /** Whether a step's function has awaited the present run of this step. */
  has(step: string): boolean {
    const { generation } = this.#entries.step(step) ?? this.#lease;
    return (this.#read().get(shortened(step)) ?? -1) >= generation;
  }

  /** Returns the name of a marker, to be recorded directly before the outcome of `by`. */
  add(step: string, by: string): string {
    this.#read().set(shortened(step), this.#lease.generation);
    return `awaited: ${shortened(step)} (${digestOf(by)}-${this.#lease.attempt})`;
  }

  #read(): Map<string, number> {
    if (this.#generations !== undefined) {
      return this.#generations;
    }
    this.#generations = new Map();
    const steps = this.#all.filter((entry) => entry.kind === EntryKind.STEP && isReplayable(entry));
    let attempts: Map<string, number> | undefined;
    for (const { attempt, generation, name } of steps) {
      const [, step, by] = MARKER.exec(name) ?? [];
      if (step !== undefined && by !== undefined) {
        attempts ??= new Map(steps.map((entry) => [digestOf(entry.name), entry.attempt]));
        if (attempts.get(by) === attempt) {
          this.#generations.set(step, generation);
        }
      }
    }
    return this.#generations;
  }
}
