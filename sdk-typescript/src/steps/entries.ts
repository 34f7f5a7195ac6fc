/** Looks up the entries that an attempt began with. */

import { EntryKind, EntryState, type JournalEntry } from "../gen/cronoq/v1/task.js";
import type { Positioned } from "./delivery.js";

/** Steps and compensations share their names, and so do all waits. */
export type Namespace = "step" | "wait";

/** Returns a name as messages show it, unique across both namespaces. */
export function labelOf(what: string, name: string): string {
  return `${what} '${name}'`;
}

/** Returns an entry's namespace; undefined if no call of a handler made it. */
function namespaceOf({ kind }: JournalEntry): Namespace | undefined {
  if (kind === EntryKind.STEP || kind === EntryKind.COMPENSATION) {
    return "step";
  }
  // The waits that a test gives to `runHandler` have no kind.
  const waits = [EntryKind.SLEEP, EntryKind.RECEIVE, EntryKind.SUBTASK, EntryKind.UNSPECIFIED];
  return waits.includes(kind) ? "wait" : undefined;
}

/** Returns the label of the call that made an entry. */
export function labelOfEntry(entry: JournalEntry): string {
  return labelOf(namespaceOf(entry) ?? "", entry.first || entry.name);
}

/** Whether a call returns at once because of this entry. */
export function isReplayable(entry: JournalEntry): boolean {
  const hasOutcome = entry.state !== EntryState.OPEN && entry.state !== EntryState.LOST;
  return entry.kind === EntryKind.COMPENSATION || (hasOutcome && namespaceOf(entry) !== undefined);
}

/** The entries of a journal by name. A `first` is found by its own name, as its winner. */
export class JournalEntries {
  readonly #replayable = new Map<string, Positioned<JournalEntry>>();
  /** Steps in any state, including those that have only failed tries. */
  readonly #steps = new Map<string, JournalEntry>();
  readonly #changes = new Map<string, Positioned<JournalEntry>>();
  /** Number of replayable entries; their positions count from 0. */
  readonly count: number = 0;

  constructor(entries: readonly JournalEntry[]) {
    for (const entry of entries) {
      if (entry.kind === EntryKind.STEP) {
        this.#steps.set(entry.name, entry);
      }
      if (isReplayable(entry)) {
        const found = { value: entry, position: this.count++ };
        this.#replayable.set(labelOfEntry(entry), found);
        if (entry.before !== "") {
          this.#changes.set(entry.before, found);
        }
      }
    }
  }

  /** Returns the outcome that is recorded under a name. */
  find(namespace: Namespace, name: string): Positioned<JournalEntry> | undefined {
    return this.#replayable.get(labelOf(namespace, name));
  }

  /** Returns the last change whose new code comes before the call of this name. */
  changeBefore(name: string): Positioned<JournalEntry> | undefined {
    return this.#changes.get(name);
  }

  /** Returns a step's entry, even if it has no outcome. */
  step(name: string): JournalEntry | undefined {
    return this.#steps.get(name);
  }

  /** Whether an earlier attempt has reached a call of this name. */
  has(name: string): boolean {
    return (this.step(name) ?? this.find("step", name) ?? this.find("wait", name)) !== undefined;
  }
}
