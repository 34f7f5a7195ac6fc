/**
 * The state that the journal calls of one attempt share.
 *
 * The first step error, misuse, stop, suspension or restart becomes the attempt's verdict. Every
 * later call throws it again, and it replaces whatever the handler returns (WP-53 to WP-55).
 */

import {
  endOf,
  extraSnoozeMs,
  isSnooze,
  kindOfEnd,
  longestDelayMs,
  outageIn,
  Permanent,
  Reject,
  Retryable,
  Suspended,
} from "../ends.js";
import { PayloadError, UnsupportedError } from "../errors.js";
import type { JournalEntry } from "../gen/cronoq/v1/task.js";
import {
  type JournalWait,
  type StepRecord,
  type StepRetry,
  Suspend,
} from "../gen/cronoq/v1/workers.js";
import type { Need } from "../gen/needs.js";
import { type Codec, decodeResult, isSealed, NO_PAYLOAD, type Parser } from "../payloads/codecs.js";
import { decodeValidated, type Schema } from "../payloads/schema.js";
import { needOfWaits, tooOld } from "../transport/versions.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { nextTurn } from "../util/clock.js";
import { textOf } from "../util/thrown.js";
import { type Host, JOURNALS_SINCE } from "../worker/host.js";
import type { Restarted, Suspension } from "../worker/outcome.js";
import { type RunningAttempt, StopError } from "../worker/running-attempt.js";
import { KEEPS_BACKOFF_SINCE, longestBackoffMs, replacesBackoff } from "./backoffs.js";
import { Changes } from "./changes.js";
import { Delivery, type DeliveryListener, type Positioned, type RunningStep } from "./delivery.js";
import { JournalEntries, labelOf, type Namespace } from "./entries.js";
import { FailureTracker } from "./failure-tracker.js";
import { isUnhandled } from "./unhandled.js";
import { describeSignals, droppedByRestart, growthOf, missedByWaits } from "./unreplayed.js";

/** Validates a started task and gives it its defaults; a promise if its schema is asynchronous. */
export type Validate = () => Promise<void> | undefined;

interface OpenedWait {
  readonly message: JournalWait;
  readonly validate?: Validate | undefined;
}

const NAME = /^[^\p{Cc}\p{Cs}]{1,256}$/u;
const NEARLY_FULL = 0.98; // The last chance for a handler that checks its fill only at its top.
const NO_WAITS: Suspension = { type: "suspended", waits: [], first: "", size: 0 };
const SIBLING_BYTES_MAX = 8 * 1024; // A server keeps no more.
const WITHHELD_WARNING_MS = 30_000;
const USE_SUBTASKS = "to run branches that wait, give each its own subtask";

/** Returns an attempt's journal, made on first use. */
export function journalOf(run: RunningAttempt, host: Host): Journal {
  return (run.journal ??= new Journal(run, host)) as Journal;
}

/** Returns an attempt's journal if its handler has used it. */
export function usedJournal(run: RunningAttempt): Journal | undefined {
  return run.journal as Journal | undefined;
}

/** WP-53: of the errors of parallel steps, the first of the highest severity ends the attempt. */
const SEVERITIES = { reject: 0, snooze: 1, retryable: 2, cancel: 3, permanent: 3 };

function severityOf(thrown: unknown): number {
  const end = endOf(thrown);
  const kind = end === undefined ? "retryable" : kindOfEnd(end);
  return SEVERITIES[isSnooze(thrown) ? "snooze" : kind];
}

/** The journal of one running attempt. */
export class Journal implements DeliveryListener {
  readonly delivery = new Delivery(this);
  readonly failures: FailureTracker;
  readonly entries: JournalEntries;
  readonly changes: Changes;
  /** Steps that have begun and that no record has named (WP-81). */
  readonly siblings = new Set<string>();
  readonly #used = new Set<string>();
  /** Waits that were made and not awaited yet. */
  readonly #unawaited = new Set<JournalWait>();
  /** By undelivered error, the labels of calls that began after the handler's end. */
  readonly #lateCalls = new Map<unknown, string>();
  #records = 0;
  /** Steps that ended the attempt, by any error. */
  #stepErrors = 0;
  /** The longest delay that the error of a step has asked for. */
  #delayMs = 0;
  /** Of the failed tries that asked for no delay. */
  readonly #backoffs: StepRetry[] = [];
  /** Whether any step has failed without asking for a delay. */
  #wantsBackoff = false;
  #recordedBytes = 0;
  #receipts = 0;
  #isClosed: boolean;
  #open: Suspension | undefined;
  #validating: Promise<void> | undefined;
  #verdict: { readonly thrown: unknown; readonly outcome?: Suspension | Restarted } | undefined;

  constructor(
    readonly run: RunningAttempt,
    readonly host: Host,
  ) {
    this.entries = new JournalEntries(run.entries);
    this.changes = new Changes(this.entries, run.message.tried);
    this.failures = new FailureTracker(run.message, this.entries, run.entries);
    this.#isClosed = run.isEnded;
  }

  /** The attempt's outcome, if its verdict is a suspension or a restart. */
  get outcome(): Suspension | Restarted | undefined {
    return this.#verdict?.outcome;
  }

  /** How many of this attempt's records are durable. */
  get receipts(): number {
    return this.#receipts;
  }

  /** How long a retry must wait for the sake of the steps that have ended the attempt. */
  get delayMs(): number {
    if (this.#stepErrors < 2 || this.host.limits.version < KEEPS_BACKOFF_SINCE) {
      return this.#delayMs;
    }
    const applied = replacesBackoff(this.#verdict?.thrown) ? undefined : this.failures.stepRetry;
    return Math.max(this.#delayMs, longestBackoffMs(this.#backoffs, applied));
  }

  /** Whether the task's backoff applies to one step, although another has asked for a delay. */
  get keepsBackoff(): boolean {
    return (
      this.#wantsBackoff &&
      this.failures.stepRetry === undefined &&
      replacesBackoff(this.#verdict?.thrown) &&
      this.host.limits.version >= KEEPS_BACKOFF_SINCE
    );
  }

  /** See `Attempt.journalFill`. */
  get fill(): number {
    const { journal, journalBytes } = this.run.message;
    const { maxJournalBytes, maxJournalRows } = this.host.limits;
    const rows = (journal + this.#records) / maxJournalRows;
    const bytes = (Number(journalBytes) + this.#recordedBytes) / maxJournalBytes;
    const fill = Math.max(rows, bytes);
    const { entries, isReplaying } = this.run;
    if (
      isReplaying &&
      (this.#used.size > 0 || fill + growthOf(entries, rows, bytes) < NEARLY_FULL)
    ) {
      return 0; // A restart here would drop the outcomes that are yet to be replayed.
    }
    return Math.min(1, fill);
  }

  onValue(position: number): void {
    this.run.isReplaying &&= position < this.entries.count - 1; // WP-64
  }

  onError(error: unknown, call: { readonly isAwaited: boolean }): void {
    this.onValue(this.failures.delivered(error, call) ?? -1);
    this.#warnIfForgotten(error);
  }

  positionOf(error: unknown): number | undefined {
    return this.failures.positionOf(error);
  }

  /** A step that indirectly awaits the error would never end, so an abort releases it. */
  onWithheld(): () => void {
    const { signal, taskId } = this.run;
    const release = (): void => {
      this.delivery.release();
    };
    const timer = setTimeout(() => {
      this.host.logger.warn(
        `task ${taskId}: an error is waiting for step '${this.delivery.running?.name ?? ""}' to end; ` +
          "if that step awaits another step's result, await the result before the step instead",
      );
    }, WITHHELD_WARNING_MS).unref();
    addAbortCallback(signal, release);
    if (signal.aborted) {
      release();
    }
    return () => {
      clearTimeout(timer);
      removeAbortCallback(signal, release);
    };
  }

  onEndlessLoop(): void {
    const text = "its handler catches the errors of its steps or waits in an endless loop";
    this.host.logger.warn(
      `task ${this.run.taskId}: ${text}, and is abandoned; rethrow them, and give a step its own retries`,
    );
    this.run.abandon?.(new Error(text));
  }

  // --- verdicts ---------------------------------------------------------------------------------

  /**
   * Whether a step's function only passes on the verdict. A sibling's ordinary error may be its own
   * too, as when both await one promise.
   */
  isPassedOn(thrown: unknown, step: RunningStep): boolean {
    if (this.#verdict === undefined || this.#verdict.thrown !== thrown) {
      return false;
    }
    const isOrdinary = this.outcome === undefined && severityOf(thrown) === SEVERITIES.retryable;
    return (
      !(isOrdinary && this.failures.hasFailedStep) ||
      thrown instanceof StopError ||
      step.received?.has(thrown) === true
    );
  }

  /** Throws the verdict, if there is one. */
  throwVerdict(): void {
    if (this.#verdict !== undefined) {
      throw this.#verdict.thrown;
    }
  }

  /** Throws the verdict, unless the handler answers the only error of a step with a snooze (WP-94). */
  throwVerdictOver(thrown: unknown): void {
    if (this.#stepErrors === 1 && this.outcome === undefined && isSnooze(thrown)) {
      const end = endOf(this.#verdict?.thrown);
      if (this.failures.hasFailedStep && (end === undefined || kindOfEnd(end) === "retryable")) {
        return;
      }
    }
    this.throwVerdict();
  }

  /** Makes an error the verdict, unless there is one; returns the verdict. */
  decide(thrown: unknown): unknown {
    // A restart would erase the unfinished step that threw this.
    if (this.#verdict === undefined || this.outcome?.type === "restarted") {
      this.#verdict = { thrown };
    }
    return this.#verdict.thrown;
  }

  /**
   * The same for the error of a step, which a stop that waited for the step must not hide. Nor must
   * a milder error of another step. `retry` is set if the step's own policy retries it, and
   * `original` if `thrown` has replaced the function's error, whose delays still apply.
   */
  failStep(thrown: unknown, retry?: StepRetry, original: unknown = thrown): unknown {
    this.#stepErrors += 1;
    this.#delayMs = Math.max(this.#delayMs, longestDelayMs(original));
    if (severityOf(thrown) === SEVERITIES.retryable && !replacesBackoff(thrown)) {
      this.#wantsBackoff = true;
      if (retry !== undefined) {
        this.#backoffs.push(retry);
      }
    }
    const isLongerSnooze = extraSnoozeMs(endOf(this.#verdict?.thrown), endOf(thrown)) > 0;
    const isGraver = severityOf(thrown) > severityOf(this.#verdict?.thrown);
    if (this.outcome === NO_WAITS || isLongerSnooze || isGraver) {
      this.#verdict = undefined;
    }
    return this.decide(thrown);
  }

  /** Fails the task permanently, unless there is a verdict already. */
  fail(message: string): never {
    throw this.decide(new Permanent(message));
  }

  /** Runs the checks of a step's result. A sibling's milder verdict must not hide their error. */
  checkResult<T>(check: () => T): T {
    const earlier = this.#verdict;
    this.#verdict = undefined;
    try {
      const result = check();
      this.#verdict = earlier ?? this.#verdict;
      return result;
    } catch (thrown) {
      this.#verdict = earlier;
      throw this.failStep(thrown);
    }
  }

  /** Returns what `make` returns; its error fails the task. */
  orFail<T>(what: string, make: () => T): T {
    try {
      return make();
    } catch (error) {
      this.fail(`${what}: ${textOf(error)}`);
    }
  }

  /** Unwinds the handler for a suspension or a restart, unless there is a verdict already. */
  unwind(outcome: Suspension | Restarted): never {
    if (this.#verdict === undefined) {
      this.#verdict = { thrown: new Suspended(), outcome };
      this.#warnOfUnreplayedSignals(outcome);
    }
    throw this.#verdict.thrown;
  }

  /** No error, since a deploy may have removed these receives. */
  #warnOfUnreplayedSignals(outcome: Suspension | Restarted): void {
    const { entries, taskId } = this.run;
    const isRestart = outcome.type === "restarted";
    const receives = isRestart
      ? droppedByRestart(entries, this.#used)
      : missedByWaits(entries, this.#used, outcome.waits);
    if (receives.length > 0) {
      const signals = describeSignals(receives);
      this.host.logger.warn(
        isRestart
          ? `task ${taskId}: its restart drops ${signals} that the replay has not reached; ` +
              "restart only after the recorded receives, and guard a lower count with changed()"
          : `task ${taskId}: its new wait misses ${signals} taken by receives that this code has not called; ` +
              "if one was renamed, or moved into or out of a first, keep its old form with changed()",
      );
    }
  }

  /** A verdict too: a handler that catches it must not succeed with steps left out. */
  throwIfStopped(): void {
    if (this.run.isStopped()) {
      throw this.decide(new StopError(this.run.stopText));
    }
  }

  /** Whether a test driver wants to replay the handler. */
  get isReplayDue(): boolean {
    const { stopping, stopsOnlyWhenIdle = false } = this.host.limits;
    return stopsOnlyWhenIdle && Atomics.load(stopping, 0) !== 0;
  }

  /** Suspends for a test driver once the running steps have ended, unless that takes too long. */
  async awaitReplay(): Promise<void> {
    await this.delivery.awaitReplay();
    this.throwVerdict();
    this.throwIfStopped();
    this.suspendIfStopping();
  }

  /** WP-57: a stopping worker leaves the next step to another. */
  suspendIfStopping(): void {
    const { stopping, stopsOnlyWhenIdle = false } = this.host.limits;
    if (Atomics.load(stopping, 0) !== 0 && !(stopsOnlyWhenIdle && this.delivery.running)) {
      this.unwind(NO_WAITS);
    }
  }

  // --- beginning a call -------------------------------------------------------------------------

  /** Fails the task unless a server accepts this name. */
  checkName(what: string, name: unknown): void {
    if (typeof name !== "string" || !NAME.test(name)) {
      const label = labelOf(what, textOf(name).slice(0, 300));
      this.fail(`${label}: a name has 1 to 256 characters and no control characters`);
    }
  }

  /** Fails the task unless this many bytes fit into a report. */
  checkSize(what: string, size: number): void {
    const limit = this.host.limits.maxOutputBytes;
    if (size > limit) {
      this.fail(`${what} too large (${size} > ${limit})`);
    }
  }

  /** WP-90: fails the task if the server is too old for the options of a task that it starts. */
  requireOptions(label: string, need: Need): void {
    if (need.version > this.host.limits.subtaskVersion) {
      this.#unsupported(`${label}: unsupported: ${tooOld(need).message}`);
    }
  }

  #unsupported(text: string): never {
    this.decide(new Permanent(text));
    throw new UnsupportedError(text);
  }

  /** The checks that every call begins with. `since` is the protocol version that it needs. */
  begin(label: string, since = JOURNALS_SINCE): void {
    this.throwVerdict();
    this.throwIfStopped();
    if (this.#isClosed) {
      throw this.#refuseLate(label);
    }
    this.failures.callBegan();
    const { version } = this.host.limits;
    if (version < since) {
      const reason =
        version < JOURNALS_SINCE ? "or its store keeps no journals" : "is older than 0.4";
      this.#unsupported(`${label}: unsupported: this server ${reason}`);
    }
    const outer = this.delivery.enclosing;
    if (outer !== undefined) {
      this.fail(
        `${label} is inside step '${outer.name}': steps do not nest (in a shared queue, use AsyncResource.bind)`,
      );
    }
    const open = this.#open?.waits[0];
    if (open !== undefined) {
      const advice = `one wait at a time, or attempt.all() or attempt.first(); ${USE_SUBTASKS}`;
      this.fail(`${label} began beside wait '${open.name}': ${advice}`);
    }
  }

  /** Returns the error for a call that outlives the handler. The loser of a race may do that. */
  #refuseLate(label: string): StopError {
    const error = new StopError("the attempt has ended");
    this.#lateCalls.set(error, label);
    return error;
  }

  /** Node would report the error of a forgotten branch, had it not been hidden. */
  #warnIfForgotten(error: unknown): void {
    const label = this.#lateCalls.get(error);
    if (this.#lateCalls.delete(error)) {
      void nextTurn().then(() => {
        if (isUnhandled(error as StopError)) {
          this.host.logger.warn(
            `task ${this.run.taskId}: ${label ?? ""} did not run, since the handler had ended: ` +
              "await the function that calls it",
          );
        }
      });
    }
  }

  /** Begins a call with a name; returns its recorded outcome. */
  claim(
    namespace: Namespace,
    name: string,
    since?: number,
    fallback?: Positioned<JournalEntry>,
  ): Positioned<JournalEntry> | undefined {
    this.checkName(namespace, name);
    const label = labelOf(namespace, name);
    this.begin(label, since);
    if (this.#used.has(label)) {
      this.fail(`${label}: the name is used twice; in a loop, add the index to it`);
    }
    this.#used.add(label);
    const found = this.entries.find(namespace, name) ?? fallback;
    if (!this.changes.visit(namespace, name, found?.position)) {
      throw this.decide(new Reject(`this code predates the change '${this.changes.unknown}'`));
    }
    this.run.isReplaying &&= found !== undefined;
    return found;
  }

  /** Decodes the content of an entry, or fails the task. */
  decode(
    entry: Pick<JournalEntry, "name" | "content" | "contentType">,
    as: Parser<unknown> | undefined,
    codec: Codec = this.host.codec,
  ): unknown {
    try {
      return decodeResult(codec, entry.content, entry.contentType, as);
    } catch (error) {
      this.#retryOutage(`the result of '${entry.name}' cannot be unwrapped`, error);
      this.fail(`the result of '${entry.name}' is not decodable: ${textOf(error)}`);
    }
  }

  /** A codec's `Retryable` fails only the attempt. */
  #retryOutage(what: string, error: unknown): void {
    const outage = outageIn(error);
    if (outage !== undefined) {
      const { message, retryAfterMs } = outage;
      throw this.decide(new Retryable(`${what}: ${message}`, { retryAfterMs }));
    }
  }

  /** Like `orFail`, where no effect would repeat in a retry. */
  orRetry<T>(what: string, make: () => T): T {
    try {
      return make();
    } catch (error) {
      this.#retryOutage(what, error);
      this.fail(`${what}: ${textOf(error)}`);
    }
  }

  /** The same with a Standard Schema, whose own error fails only the attempt. */
  async decodeValidated(entry: JournalEntry, schema: Schema): Promise<unknown> {
    const { content: payload, contentType, name } = entry;
    try {
      return await decodeValidated(this.host.codec, { payload, contentType }, schema);
    } catch (error) {
      this.#retryOutage(`the result of '${entry.name}' cannot be unwrapped`, error);
      if (error instanceof PayloadError) {
        this.fail(`the result of '${name}' is not decodable: ${textOf(error)}`);
      }
      throw this.decide(error);
    }
  }

  /** Decodes the signal that a receive took, or fails the task (WP-54). */
  decodeSignal(entry: JournalEntry, as: Parser<unknown> | undefined): unknown {
    try {
      return decodeResult(this.host.codec, entry.content, entry.contentType, as);
    } catch (error) {
      this.#retryOutage(`the result of '${entry.name}' cannot be unwrapped`, error);
      if (isSealed(this.host.codec, entry.content, entry.contentType)) {
        this.fail(
          `the signal for '${entry.name}' cannot be unwrapped: ${textOf(error)}; ` +
            "a redrive keeps it, unless it goes back to this wait",
        );
      }
      if (this.#verdict === undefined) {
        this.failures.undecodableSignal = entry.first || entry.name;
      }
      // WP-54: servers of version 5 recognize this wording.
      this.fail(`the signal for '${entry.name}' is not decodable: ${textOf(error)}`);
    }
  }

  /**
   * Applies the schema of a task that is about to be sent. Returns a promise if this or an earlier
   * schema is asynchronous, so that tasks are sent in the order of their calls. It never rejects:
   * a refusal becomes the verdict.
   */
  validate(validate: Validate | undefined): Promise<void> | undefined {
    const own = validate?.();
    if (own !== undefined) {
      this.#validating = Promise.allSettled([this.#validating, own]).then(() => undefined);
    }
    return this.#validating;
  }

  // --- recording --------------------------------------------------------------------------------

  /** The position of the next record's entry. */
  get nextPosition(): number {
    return this.entries.count + this.#records;
  }

  /**
   * Sends a record and returns its position once it is durable.
   *
   * @param receiptsBefore The value of `receipts` when its step began (WP-81).
   */
  async record(fields: Partial<StepRecord>, receiptsBefore: number): Promise<number> {
    const position = this.nextPosition;
    const record: StepRecord = {
      lease: this.run.lease,
      kindDefaults: fields.kindDefaults ?? false,
      name: fields.name ?? "",
      output: fields.output ?? NO_PAYLOAD.payload,
      contentType: fields.contentType ?? "",
      failure: fields.failure,
      failureInfo: fields.failureInfo,
      errorType: fields.errorType ?? "",
      tries: fields.tries ?? 0,
      willRetry: fields.willRetry ?? false,
      durationS: fields.durationS,
      overlaps: this.#records - receiptsBefore,
      withheld: this.failures.withheld,
      compensation: fields.compensation,
      before: fields.before ?? "",
      siblings: this.#takeSiblings(fields.name ?? ""),
      excludesOlderWorkers: false,
    };
    this.#records += 1;
    this.#recordedBytes +=
      (record.compensation?.payload ?? record.output).length + (record.failure?.length ?? 0);
    await this.run.untilStopped(this.host.record(this.run, record));
    this.throwIfStopped(); // WP-52: after a stop, a receipt does not mean that it was taken.
    this.#receipts += 1;
    if (!record.willRetry) {
      this.changes.unfinished.delete(record.name);
    }
    this.failures.hasProgressed ||= !record.willRetry;
    return position;
  }

  /** Removes a step, and as many others as its record can name. */
  #takeSiblings(step: string): string[] {
    this.siblings.delete(step);
    const names: string[] = [];
    let room = SIBLING_BYTES_MAX;
    for (const name of this.siblings) {
      room -= Buffer.byteLength(name) + 1;
      if (room < 0) {
        break;
      }
      names.push(name);
      this.siblings.delete(name);
    }
    return names;
  }

  // --- waiting ----------------------------------------------------------------------------------

  /** Notes a new wait. One that is never awaited would silently be skipped. */
  expect(wait: JournalWait): void {
    this.#unawaited.add(wait);
  }

  /** Notes that a wait is awaited. */
  awaited(wait: JournalWait): void {
    this.#unawaited.delete(wait);
  }

  /** A step has failed, so the handler has a reason to leave the `all` of its subtasks out. */
  excuseSubtasks(): void {
    for (const wait of this.#unawaited) {
      if (wait.what?.$case === "subtask") {
        this.#unawaited.delete(wait);
      }
    }
  }

  /** Fails the task if a wait was never awaited. Subtasks may be collected until the end. */
  checkAwaited(event: string, isEnd = false): void {
    for (const { name, what } of this.#unawaited) {
      if (isEnd || what?.$case !== "subtask") {
        this.fail(`wait '${name}' was never awaited before ${event}: await it where it is made`);
      }
    }
  }

  /** Suspends the attempt until all of the waits are over, or one of them if `first` has a name. */
  async suspend(parts: readonly OpenedWait[], first = ""): Promise<never> {
    const waits = parts.map((part) => part.message);
    const label = labelOf("wait", first || (waits[0]?.name ?? ""));
    const step = this.delivery.running;
    if (step !== undefined) {
      this.fail(`${label} began while step '${step.name}' is running; ${USE_SUBTASKS}`);
    }
    this.requireOptions(label, needOfWaits(waits));
    const suspension = (): Suspension => {
      const size = Suspend.encode({ lease: 0n, waits, first }).finish().length;
      this.checkSize("waits", size);
      return { type: "suspended", waits, first, size };
    };
    for (const { validate } of parts) {
      void this.validate(validate);
    }
    this.#open = suspension();
    if (this.#validating !== undefined) {
      await this.#validating;
      this.#open = suspension();
    }
    // Calls in the same Promise.all or race get to fail, instead of silently running in sequence.
    await nextTurn();
    this.checkAwaited(label);
    this.unwind(this.#open);
  }

  /**
   * Waits for steps that outlive the handler, so that no retry overlaps them. Throws the verdict,
   * or a failure that nobody awaited if the task would otherwise succeed or restart.
   */
  async close(hasReturned: boolean, thrown?: unknown): Promise<void> {
    this.#isClosed = true;
    await this.delivery.idle();
    this.delivery.close();
    if (this.#validating !== undefined) {
      await this.#validating;
    }
    if (this.#open !== undefined) {
      this.unwind(this.#open);
    }
    if (this.#verdict === undefined ? hasReturned : this.outcome?.type === "restarted") {
      const ignored = await this.failures.ignored();
      if (ignored !== undefined) {
        this.decide(ignored);
      }
    }
    this.throwVerdictOver(thrown);
  }
}
