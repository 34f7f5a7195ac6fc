/**
 * One attempt's view of its task's journal: replays recorded entries and records new ones.
 *
 * The first failed step, misuse, stop or suspension becomes the attempt's verdict. Every later call
 * throws it again, and it replaces whatever the handler returns (WP-53 to WP-55).
 */

import { setImmediate as nextTurn } from "node:timers/promises";

import { untilAborted } from "./abort.js";
import { Delivery, type DeliveryListener, type Positioned } from "./delivery.js";
import { endOf, kindOfEnd, messageOfEnd, Permanent, StepFailedError, Suspended } from "./ends.js";
import { UnsupportedError } from "./errors.js";
import { EntryKind, EntryState, type JournalEntry } from "./gen/cronoq/v1/task.js";
import { type JournalWait, type StepRecord, Suspend } from "./gen/cronoq/v1/workers.js";
import type { Host } from "./host.js";
import { cleanMessage, type Suspension } from "./outcome.js";
import { decodeResult, type Encoded, encodeOutput, type Parser } from "./payload.js";
import { type RunningAttempt, StopError } from "./running-attempt.js";
import { textOf } from "./thrown.js";
import { isUnhandled } from "./unhandled.js";

const NAME = /^[^\p{Cc}\p{Cs}]{1,256}$/u;
const NO_WAITS: Suspension = { type: "suspended", waits: [], size: 0 };
const NO_RESULT: Encoded = { payload: new Uint8Array(0), contentType: "" };
const USE_SUBTASKS = "to run branches that wait, give each its own subtask";

/** Returns an attempt's journal, made on first use. */
export function journalOf(run: RunningAttempt, host: Host): Journal {
  return (run.journal ??= new Journal(run, host));
}

/** The journal of one running attempt. */
export class Journal implements DeliveryListener {
  readonly #run: RunningAttempt;
  readonly #host: Host;
  readonly #delivery = new Delivery(this);
  readonly #entries = new Map<string, Positioned<JournalEntry>>();
  /** Position of the next step to be recorded. */
  #nextPosition = 0;
  /** Position of the newest entry that the attempt began with. */
  readonly #newest: number;
  readonly #positions = new Map<unknown, number>();
  /** The failures that were delivered, with their calls. */
  readonly #failures = new Map<Permanent, { readonly isAwaited: boolean }>();
  readonly #used = new Set<string>();
  /** Names of sleeps and receives that were made and not awaited yet. */
  readonly #unawaited = new Set<string>();
  /** The same for subtasks, which may be collected across steps for one `all`. */
  readonly #unawaitedSubtasks = new Set<string>();
  #isClosed: boolean;
  #open: Suspension | undefined;
  #verdict: { readonly thrown: unknown; readonly suspension?: Suspension } | undefined;

  constructor(run: RunningAttempt, host: Host) {
    this.#run = run;
    this.#host = host;
    this.#isClosed = run.isEnded;
    for (const entry of run.entries) {
      if (entry.kind !== EntryKind.SIGNAL && entry.state !== EntryState.OPEN) {
        const label = labelOf(entry.kind === EntryKind.STEP ? "step" : "wait", entry.name);
        this.#entries.set(label, { value: entry, position: this.#nextPosition++ });
      }
    }
    this.#newest = this.#nextPosition - 1;
  }

  /** Returns the promise through which the handler receives a call's outcome. */
  deliver<T>(outcome: Promise<Positioned<T>>): Promise<T> {
    return this.#delivery.promise(outcome);
  }

  onValue(position: number): void {
    this.#run.isReplaying &&= position < this.#newest;
  }

  onError(error: unknown, call: { readonly isAwaited: boolean }): void {
    const position = this.#positions.get(error);
    if (position !== undefined) {
      this.onValue(position);
      this.#failures.set(error as Permanent, call);
    }
  }

  /** Marks an error as the recorded outcome of the entry at this position. */
  recorded(error: Permanent, position: number): Permanent {
    this.#positions.set(error, position);
    return error;
  }

  /** The attempt's outcome, if its verdict is a suspension. */
  get suspension(): Suspension | undefined {
    return this.#verdict?.suspension;
  }

  /** Throws the verdict, if there is one. */
  throwVerdict(): void {
    if (this.#verdict !== undefined) {
      throw this.#verdict.thrown;
    }
  }

  /** Fails the task permanently, unless there is a verdict already. */
  fail(message: string): never {
    this.#decide(new Permanent(message));
  }

  /** Suspends the attempt, unless there is a verdict already. */
  suspend(suspension: Suspension): never {
    this.#verdict ??= { thrown: new Suspended(), suspension };
    throw this.#verdict.thrown;
  }

  #decide(thrown: unknown): never {
    this.#verdict ??= { thrown };
    throw this.#verdict.thrown;
  }

  /** A verdict too: a handler that catches it must not succeed with steps left out. */
  #throwIfStopped(): void {
    if (this.#run.isStopped()) {
      this.#decide(new StopError(this.#run.stopText));
    }
  }

  /** Fails the task unless a server accepts this name. */
  checkName(what: string, name: unknown): void {
    if (typeof name !== "string" || !NAME.test(name)) {
      const label = labelOf(what, textOf(name).slice(0, 300));
      this.fail(`${label}: a name has 1 to 256 characters and no control characters`);
    }
  }

  /** The checks that every call begins with; returns the recorded entry. */
  #claim(what: "step" | "wait", name: string): Positioned<JournalEntry> | undefined {
    this.throwVerdict();
    this.#throwIfStopped();
    if (this.#isClosed) {
      throw new StopError("the attempt has ended");
    }
    this.checkName(what, name);
    const label = labelOf(what, name);
    if (!this.#host.limits.hasJournals) {
      const text = `${label}: unsupported: this server or its store keeps no journals`;
      this.#verdict = { thrown: new Permanent(text) };
      throw new UnsupportedError(text);
    }
    const outer = this.#delivery.enclosing;
    if (outer !== undefined) {
      this.fail(`${label} is inside step '${outer.name}': steps do not nest`);
    }
    const open = this.#open?.waits[0];
    if (open !== undefined) {
      this.fail(
        `${label} began beside wait '${open.name}': one wait at a time, or attempt.all(); ${USE_SUBTASKS}`,
      );
    }
    if (this.#used.has(label)) {
      this.fail(`${label}: the name is used twice; in a loop, add the index to it`);
    }
    this.#used.add(label);
    const entry = this.#entries.get(label);
    this.#run.isReplaying &&= entry !== undefined;
    return entry;
  }

  /** Decodes the content of an entry, or fails the task. */
  decode(
    entry: Pick<JournalEntry, "name" | "content" | "contentType">,
    as?: Parser<unknown>,
    isSignal = false,
  ): unknown {
    try {
      return decodeResult(this.#host.codec, entry.content, entry.contentType, as);
    } catch (error) {
      // WP-54: a redrive recognizes the wording for a signal.
      const what = isSignal ? "signal for" : "result of";
      this.fail(`the ${what} '${entry.name}' is not decodable: ${textOf(error)}`);
    }
  }

  /** See `Attempt.step`. */
  async step(name: string, work: () => unknown, as?: Parser<unknown>): Promise<Positioned> {
    const found = this.#claim("step", name);
    this.#checkAwaited(`step '${name}'`);
    if (typeof work !== "function") {
      this.fail(`step '${name}': pass a function, not its result`);
    }
    if (found?.value.state === EntryState.FAILED) {
      throw this.#stepFailed(found.value.message, name, found.position);
    }
    if (found !== undefined) {
      return { value: this.decode(found.value, as), position: found.position };
    }
    if (Atomics.load(this.#host.limits.stopping, 0) !== 0) {
      this.suspend(NO_WAITS); // WP-57
    }
    return await this.#delivery.run(name, (enter) => this.#runStep(name, () => enter(work), as));
  }

  async #runStep(name: string, work: () => unknown, as?: Parser<unknown>): Promise<Positioned> {
    const { aroundStep, lease } = this.#run;
    const call = async (): Promise<unknown> => await work();
    let value: unknown;
    try {
      value = await (aroundStep === undefined ? call() : aroundStep(name, call));
    } catch (thrown) {
      const end = endOf(thrown);
      // A misuse inside the step is not the step's result.
      if (end === undefined || kindOfEnd(end) !== "permanent" || end === this.#verdict?.thrown) {
        this.#decide(thrown);
      }
      this.#throwIfStopped();
      const failure = cleanMessage(messageOfEnd(thrown)) || "failed";
      const record = { lease, name, output: NO_RESULT.payload, contentType: "", failure };
      throw this.#stepFailed(failure, name, await this.#record(record));
    }
    const { contentType, payload } = this.orFail(`step '${name}': result not encodable`, () =>
      value === undefined ? NO_RESULT : encodeOutput(this.#host.codec, value),
    );
    this.#checkSize(`step '${name}': result`, payload.length);
    const decoded = this.decode({ name, content: payload, contentType }, as);
    const position = await this.#record({ lease, name, output: payload, contentType });
    return { value: decoded, position };
  }

  /** Returns the position of the new entry once it is durable. */
  async #record(record: StepRecord): Promise<number> {
    const position = this.#nextPosition++;
    await untilAborted(this.#host.record(this.#run, record), this.#run.signal);
    this.#throwIfStopped(); // WP-52: after a stop, a receipt does not mean that it was taken.
    return position;
  }

  /** Returns what `make` returns; its error fails the task. */
  orFail<T>(what: string, make: () => T): T {
    try {
      return make();
    } catch (error) {
      this.fail(`${what}: ${textOf(error)}`);
    }
  }

  #checkSize(what: string, size: number): void {
    const limit = this.#host.limits.maxOutputBytes;
    if (size > limit) {
      this.fail(`${what} too large (${size} > ${limit})`);
    }
  }

  /** Notes a new wait. One that is never awaited would silently be skipped. */
  expect({ name, what }: JournalWait): void {
    (what?.$case === "subtask" ? this.#unawaitedSubtasks : this.#unawaited).add(name);
  }

  /** Fails the task if a wait was never awaited; for a handler that has returned. */
  checkAwaited(): void {
    this.#checkAwaited("the handler returned", [...this.#unawaited, ...this.#unawaitedSubtasks]);
  }

  #checkAwaited(event: string, [name]: Iterable<string> = this.#unawaited): void {
    if (name !== undefined) {
      this.fail(`wait '${name}' was never awaited before ${event}: await it where it is made`);
    }
  }

  #stepFailed(message: string, name: string, position: number): Permanent {
    this.#unawaitedSubtasks.clear(); // The handler has a reason to leave their `all` out.
    return this.recorded(new StepFailedError(message, name), position);
  }

  /** Returns each wait with its entry if all are over; else suspends the attempt. */
  async wait<T extends { readonly message: JournalWait }>(
    wanted: readonly T[],
  ): Promise<[T, Positioned<JournalEntry>][]> {
    const over: [T, Positioned<JournalEntry>][] = [];
    const waits: JournalWait[] = [];
    for (const wait of wanted) {
      const entry = this.#claim("wait", wait.message.name);
      this.#unawaited.delete(wait.message.name);
      this.#unawaitedSubtasks.delete(wait.message.name);
      if (entry === undefined) {
        waits.push(wait.message);
      } else if (isOfKind(entry.value, wait.message)) {
        over.push([wait, entry]);
      } else {
        this.fail(`wait '${wait.message.name}' is recorded as another kind; give it a new name`);
      }
    }
    if (waits[0] === undefined) {
      return over;
    }
    const step = this.#delivery.running;
    if (step !== undefined) {
      this.fail(
        `wait '${waits[0].name}' began while step '${step.name}' is running; ${USE_SUBTASKS}`,
      );
    }
    const size = Suspend.encode({ lease: 0n, waits }).finish().length;
    this.#checkSize("waits", size);
    this.#open = { type: "suspended", waits, size };
    // Calls in the same Promise.all or race get to fail, instead of silently running in sequence.
    await nextTurn();
    this.#checkAwaited(`wait '${waits[0].name}'`);
    this.suspend(this.#open);
  }

  /**
   * Waits for steps that outlive the handler, so that no retry overlaps them. Throws the verdict,
   * or else a failure that a handler which `hasReturned` never awaited.
   */
  async close(hasReturned: boolean): Promise<void> {
    this.#isClosed = true;
    this.#entries.clear();
    await this.#delivery.idle();
    if (this.#open !== undefined) {
      this.suspend(this.#open);
    }
    this.throwVerdict();
    if (hasReturned && this.#failures.size > 0) {
      await nextTurn(); // Node reports unhandled rejections first.
      for (const [error, { isAwaited }] of this.#failures) {
        if (!isAwaited || isUnhandled(error)) {
          throw error;
        }
      }
    }
  }
}

function labelOf(what: string, name: string): string {
  return `${what} '${name}'`;
}

/** The waits that a test gives to `runHandler` have no kind. */
function isOfKind({ kind }: JournalEntry, { what }: JournalWait): boolean {
  const kinds = { sleep: EntryKind.SLEEP, signal: EntryKind.RECEIVE, subtask: EntryKind.SUBTASK };
  return kind === EntryKind.UNSPECIFIED || kind === kinds[what?.$case ?? "sleep"];
}
