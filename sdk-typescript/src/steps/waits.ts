/** Opens and replays waits: alone, all of several, or the first of several. */

import { type Permanent, ReceiveTimeoutError, SubtaskFailedError } from "../ends.js";
import { readFailure } from "../failure-info.js";
import { EntryKind, EntryState, type JournalEntry, TaskStatus } from "../gen/cronoq/v1/task.js";
import type { JournalWait } from "../gen/cronoq/v1/workers.js";
import { isParser, type Schema } from "../payloads/schema.js";
import { readStatus } from "../transport/convert.js";
import { WORKFLOWS_SINCE } from "../worker/host.js";
import type { Positioned } from "./delivery.js";
import type { Journal, Validate } from "./journal.js";

const KINDS = { sleep: EntryKind.SLEEP, signal: EntryKind.RECEIVE, subtask: EntryKind.SUBTASK };

/**
 * A sleep, receive or subtask. It must be awaited, or passed to `all`, `allSettled` or `first` of
 * its attempt, and begins then.
 */
export interface Wait<T> extends Promise<T> {
  readonly name: string;
}

/** The wait that ended first. */
export interface Winner<T = unknown, Index extends number = number> {
  readonly name: string;
  /** Its position among the waits. */
  readonly index: Index;
  readonly value: T;
}

/** A wait that begins when something subscribes to it. */
export class LazyWait<T> implements Wait<T> {
  readonly [Symbol.toStringTag] = "Wait";
  readonly #journal: Journal;
  #promise: Promise<T> | undefined;
  /** Set once a `first` has decided this wait; awaiting it afterwards must not open it again. */
  #decided: (() => Positioned) | undefined;
  /** Its entry, if it won its latest `first` with a result. */
  won: Positioned<JournalEntry> | undefined;
  /** How often it has ended, or lost a `first`. */
  uses = 0;

  constructor(
    journal: Journal,
    readonly message: JournalWait,
    readonly as?: Schema<T>,
    readonly validate?: Validate,
  ) {
    this.#journal = journal;
    journal.expect(message);
  }

  get name(): string {
    return this.message.name;
  }

  readonly then: Promise<T>["then"] = (onValue, onError) => this.#begin().then(onValue, onError);
  readonly catch: Promise<T>["catch"] = (onError) => this.then(undefined, onError);
  readonly finally: Promise<T>["finally"] = (onEnd) => this.#begin().finally(onEnd);

  /** Replaces the outcome of any earlier `first` or `await`. */
  decide(outcome: () => Positioned): void {
    this.#decided = outcome;
    this.#promise = undefined;
  }

  /** A loser that was awaited before keeps that result. */
  lose(fail: () => never): void {
    this.#decided = fail;
  }

  #begin(): Promise<T> {
    return (this.#promise ??= this.#journal.delivery.promise(this.#outcome()) as Promise<T>);
  }

  async #outcome(): Promise<Positioned> {
    if (this.#decided !== undefined) {
      return this.#decided();
    }
    const { position, value } = await all(this.#journal, [this]);
    return { position, value: value[0] };
  }
}

/** WP-56: returns the results of all waits, or throws the first error. */
export async function all(journal: Journal, waits: unknown): Promise<Positioned<unknown[]>> {
  const { position, value: outcomes } = await allSettled(journal, waits, "all");
  return { position, value: outcomes.map(unwrap) };
}

/** Returns the outcomes of all waits if all are over; else suspends the attempt. */
export async function allSettled(
  journal: Journal,
  waits: unknown,
  call = "allSettled",
): Promise<Positioned<PromiseSettledResult<unknown>[]>> {
  const over: [LazyWait<unknown>, JournalEntry][] = [];
  const open: LazyWait<unknown>[] = [];
  let position = -1;
  for (const wait of awaited(journal, waits, call)) {
    // Other winners begin again: a handler may count on a second approval or pause.
    const kept = wait.message.what?.$case === "subtask" ? wait.won : undefined;
    // An older worker may have submitted a subtask again; its record then counts.
    const found = journal.claim("wait", wait.name, undefined, kept);
    if (found === undefined) {
      open.push(wait);
    } else {
      if (found !== kept) {
        checkKind(journal, wait, found.value, "");
      }
      over.push([wait, found.value]);
      position = Math.max(position, found.position);
    }
  }
  if (open.length > 0) {
    warnOfReopened(journal, open);
    await journal.suspend(open);
  }
  const outcomes = [];
  for (const [wait, entry] of over) {
    wait.uses ||= 1;
    outcomes.push(await settle(journal, wait, entry, position));
  }
  return { position, value: outcomes };
}

/** WP-85: returns the recorded winner, or suspends the attempt. */
export async function first(
  journal: Journal,
  name: string,
  waits: unknown,
): Promise<Positioned<Winner>> {
  const parts = awaited(journal, waits, "first");
  const found = journal.claim("wait", name, WORKFLOWS_SINCE) ?? givenByTest(journal, parts);
  for (const part of parts) {
    journal.checkName("wait", part.name);
  }
  if (parts.length === 0 || new Set(parts.map((part) => part.name)).size < parts.length) {
    journal.fail(`first '${name}' needs at least one wait, and a different name for each`);
  }
  if (found === undefined) {
    warnOfRestarts(journal, parts);
    return await journal.suspend(parts, name);
  }
  const { position, value: entry } = found;
  const index = parts.findIndex((part) => part.name === entry.name);
  const winner = parts[index];
  if (winner === undefined) {
    journal.fail(
      `first '${name}' was won by '${entry.name}', which is not among its waits; give it a new name`,
    );
  }
  checkKind(journal, winner, entry, name);
  const outcome = await settle(journal, winner, entry, position);
  for (const part of parts) {
    part.uses += 1;
    part.won = part === winner && outcome.status === "fulfilled" ? found : undefined;
    part.lose(() => journal.fail(`wait '${part.name}' is awaited after it lost first '${name}'`));
  }
  winner.decide(() => ({ position, value: unwrap(outcome) }));
  return { position, value: { name: winner.name, index, value: unwrap(outcome) } };
}

function warnOfReopened(journal: Journal, waits: readonly LazyWait<unknown>[]): void {
  for (const wait of waits) {
    if (wait.won !== undefined && wait.message.what?.$case === "signal") {
      journal.host.logger.warn(
        `receive '${wait.name}' won a first and now waits for another signal; ` +
          "make a new wait if that is intended, or use the winner's value",
      );
    } else {
      warnOfRestarts(journal, [wait]);
    }
  }
}

/** Not an error: a handler may want this, as for an idle timeout. */
function warnOfRestarts(journal: Journal, waits: readonly LazyWait<unknown>[]): void {
  for (const { uses, message } of waits) {
    const hasDuration = (message.limitS ?? 0) > 0;
    if (uses === 1 && (hasDuration || message.what?.$case === "subtask")) {
      journal.host.logger.warn(
        `wait '${message.name}' was used before and begins again, with a new time limit or ` +
          "subtask; make a new wait if that is intended, or use an instant for a shared deadline",
      );
    }
  }
}

/** The waits that a test gives to `runHandler` have no kind, and belong to no `first`. */
function givenByTest(
  journal: Journal,
  parts: readonly LazyWait<unknown>[],
): Positioned<JournalEntry> | undefined {
  return parts
    .map((part) => journal.entries.find("wait", part.name))
    .find((found) => found?.value.kind === EntryKind.UNSPECIFIED);
}

function awaited(journal: Journal, waits: unknown, call: string): LazyWait<unknown>[] {
  if (
    !Array.isArray(waits) ||
    !waits.every((wait): wait is LazyWait<unknown> => wait instanceof LazyWait)
  ) {
    journal.fail(
      `${call}() takes an array of sleeps, receives and subtasks; ` +
        "combine steps with Promise's own methods, and put a nested all() into a subtask",
    );
  }
  for (const { message } of waits) {
    journal.awaited(message);
  }
  return waits;
}

function checkKind(
  journal: Journal,
  { message }: LazyWait<unknown>,
  entry: JournalEntry,
  group: string,
): void {
  const fits = entry.kind === KINDS[message.what?.$case ?? "sleep"] && entry.first === group;
  if (!fits && entry.kind !== EntryKind.UNSPECIFIED) {
    journal.fail(`wait '${group || message.name}' is recorded as another kind; give it a new name`);
  }
}

async function settle(
  journal: Journal,
  { as, message: { name, what } }: LazyWait<unknown>,
  entry: JournalEntry,
  position: number,
): Promise<PromiseSettledResult<unknown>> {
  if (what === undefined) {
    return { status: "fulfilled", value: undefined };
  }
  const isSignal = what.$case === "signal";
  if (entry.state === EntryState.DONE) {
    if (isSignal && (as === undefined || "parse" in as)) {
      return { status: "fulfilled", value: journal.decodeSignal(entry, as) };
    }
    if (!isParser(as)) {
      return { status: "fulfilled", value: await journal.decodeValidated(entry, as) };
    }
    return { status: "fulfilled", value: journal.decode(entry, as) };
  }
  const status = entry.status === TaskStatus.UNSPECIFIED ? "failed" : readStatus(entry.status);
  const reason: Permanent = isSignal
    ? new ReceiveTimeoutError(`no signal '${what.value}' in time`, name)
    : new SubtaskFailedError(
        entry.message,
        name,
        status,
        entry.taskId,
        entry.supersededBy || undefined,
        readFailure(entry.failure),
      );
  journal.failures.waitFailed(entry.first || name, reason, position);
  return { status: "rejected", reason };
}

function unwrap(outcome: PromiseSettledResult<unknown>): unknown {
  if (outcome.status === "rejected") {
    throw outcome.reason;
  }
  return outcome.value;
}
