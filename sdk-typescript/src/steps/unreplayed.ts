/** What the entries that a handler has not called say about its restart or its next wait. */

import { EntryKind, EntryState, type JournalEntry } from "../gen/cronoq/v1/task.js";
import type { JournalWait } from "../gen/cronoq/v1/workers.js";
import { labelOfEntry } from "./entries.js";

type Entries = readonly JournalEntry[];

const NAMES_SHOWN = 3;

/**
 * WP-87: returns the most that one attempt has added to a journal whose limits are so far used.
 * An entry may stand for several rows, so each attempt gets its share of the stated use.
 */
export function growthOf(entries: Entries, rows: number, bytes: number): number {
  const attempts = new Map<number, { count: number; size: number }>();
  let total = 0;
  for (const { attempt, content, kind, message } of entries) {
    const weight = content.length + message.length + 1;
    total += weight;
    if (attempt > 0 && kind !== EntryKind.RESTART) {
      const { count = 0, size = 0 } = attempts.get(attempt) ?? {};
      attempts.set(attempt, { count: count + 1, size: size + weight });
    }
  }
  let growth = 0;
  for (const { count, size } of attempts.values()) {
    growth = Math.max(growth, (rows * count) / entries.length, (bytes * size) / total);
  }
  return growth;
}

/** Returns the receives that have taken a signal, after the last entry that was called. */
export function droppedByRestart(entries: Entries, called: ReadonlySet<string>): Entries {
  const last = entries.findLastIndex((entry) => called.has(labelOfEntry(entry)));
  return entries.slice(last + 1).filter(hasSignal);
}

/** Returns the receives that have taken a signal of these waits, and were not called. */
export function missedByWaits(
  entries: Entries,
  called: ReadonlySet<string>,
  waits: readonly JournalWait[],
): Entries {
  const signals = new Set(waits.map(({ what }) => what?.$case === "signal" && what.value));
  return entries.filter(
    (entry) => signals.has(entry.signal) && hasSignal(entry) && !called.has(labelOfEntry(entry)),
  );
}

/** Returns their number, and the first few of their waits. */
export function describeSignals(receives: Entries): string {
  const names = receives.slice(0, NAMES_SHOWN).map(({ first, name }) => `'${first || name}'`);
  const more = receives.length > NAMES_SHOWN ? ", …" : "";
  return `${receives.length} signal${receives.length > 1 ? "s" : ""} (${names.join(", ")}${more})`;
}

function hasSignal({ kind, state }: JournalEntry): boolean {
  return kind === EntryKind.RECEIVE && state === EntryState.DONE;
}
