/** The server's side of a journal for the test driver: stores records, ends waits, enforces limits. */

import { Cancel, endOf, Permanent, ReceiveTimeoutError, SubtaskFailedError } from "../ends.js";
import { failureOf } from "../failure-info.js";
import {
  EntryKind,
  EntryState,
  JournalEntry,
  type TaskSpec,
  TaskStatus,
} from "../gen/cronoq/v1/task.js";
import type { JournalWait, StepRecord } from "../gen/cronoq/v1/workers.js";
import {
  type Codec,
  decodeResult,
  type Encoded,
  encodeWith,
  NO_PAYLOAD,
} from "../payloads/codecs.js";
import { numberOf } from "../transport/convert.js";
import { isError, textOf } from "../util/thrown.js";
import { JOURNAL_DEFAULTS } from "../worker/host.js";
import type { Restarted, Suspension } from "../worker/outcome.js";
import { subtaskProblem } from "./subtask-options.js";

const WAITS_MAX = 1000;
const WAIT_MAX_MS = 366 * 86_400_000;
const ROWS = { step: 1, signal: 1, wait: 2, compensation: 1 };
/** A registered compensation reserves the rows that it will write if it runs. */
const COMPENSATION_RESERVED_ROWS = 2;

/** A subtask or a compensation of the task under test. */
export interface StartedTask {
  readonly name: string;
  readonly kind: string;
  /** Decoded. */
  readonly payload: unknown;
}

/** What happens around the task under test. Every name must be used. */
export interface Script {
  /**
   * Replaces steps by name: with a result, an error to throw, or a function to call. `Permanent`
   * fails the step; any other error fails one try.
   */
  readonly steps?: Readonly<Record<string, unknown>> | undefined;
  /**
   * The payloads that have been sent, by the signal's name. A receive that finds none times out. A
   * `ReceiveTimeoutError` among them lets one receive find none.
   */
  readonly signals?: Readonly<Record<string, readonly unknown[]>> | undefined;
  /**
   * How subtasks end, by their name or else their kind: an output, an error, or a function of the
   * payload. An error ends the subtask as if every attempt threw it, so a retryable one
   * dead-letters it. A subtask that is not here never ends.
   */
  readonly subtasks?: Readonly<Record<string, unknown>> | undefined;
}

/** The server would fail the task with this message. */
export class Refusal extends Error {}

/** Returns how a task ends whose handler throws this error in every attempt. */
function statusAfter(error: unknown): "failed" | "cancelled" | "dead_lettered" {
  const end = endOf(error);
  if (end instanceof Permanent) {
    return "failed";
  }
  return end instanceof Cancel ? "cancelled" : "dead_lettered";
}

type Ending = Partial<JournalEntry>;

/** The journal of the task under test. */
export class TestJournal {
  readonly #script: Script;
  readonly #codec: Codec;
  readonly #signals: Map<string, unknown[]>;
  readonly #used = new Set<string>();
  readonly #beganAt = Date.now();
  #reservedRows = 0;
  entries: JournalEntry[] = [];
  readonly tried = new Set<string>();
  rows = 0;
  bytes = 0;
  generation = 0;
  elapsedMs = 0;
  readonly subtasks: StartedTask[] = [];
  /** In the order of their registration. */
  compensations: StartedTask[] = [];

  constructor(script: Script, codec: Codec) {
    this.#script = script;
    this.#codec = codec;
    this.#signals = new Map(
      Object.entries(script.signals ?? {}).map(([name, payloads]: [string, unknown]) => {
        if (!Array.isArray(payloads)) {
          throw new TypeError(`signals.${name}: must be an array of payloads`);
        }
        return [name, [...(payloads as unknown[])]];
      }),
    );
  }

  /** The parts of the script that nothing has asked for. */
  get unused(): string[] {
    const named = (["steps", "subtasks"] as const).flatMap((part) =>
      Object.keys(this.#script[part] ?? {}).map((name) => `${part}.${name}`),
    );
    const unread = [...this.#signals].filter(([, left]) => left.length > 0);
    return [
      ...named.filter((name) => !this.#used.has(name)),
      ...unread.map(([name]) => `signals.${name}`),
    ];
  }

  /** Returns what the script has under a name, as a function. */
  scripted(part: "steps" | "subtasks", name: string): ((payload?: unknown) => unknown) | undefined {
    const given = this.#script[part] ?? {};
    const isInherited = name in given && !(name in Object.prototype);
    if (!Object.hasOwn(given, name) && !isInherited) {
      return undefined;
    }
    this.#used.add(`${part}.${name}`);
    const value = given[name];
    if (isErrorClass(value)) {
      return () => Promise.reject(new value());
    }
    if (typeof value === "function") {
      return (value as (payload?: unknown) => unknown).bind(given);
    }
    return () => (isError(value) ? Promise.reject(value) : value);
  }

  /** Stores a step's outcome, a failed try or a compensation. */
  record(record: StepRecord): void {
    const { compensation, contentType, errorType, failure, name, output, tries } = record;
    if (compensation !== undefined) {
      admit(name, compensation, record.kindDefaults);
      const task = this.#taskOf(name, compensation);
      this.#reservedRows += COMPENSATION_RESERVED_ROWS;
      this.#reserve(ROWS.compensation, compensation.payload.length);
      this.#add({ name, kind: EntryKind.COMPENSATION, state: EntryState.OPEN });
      this.compensations.push(task);
      return;
    }
    this.#reserve(ROWS.step, output.length + (failure?.length ?? 0));
    this.entries = this.entries.filter(
      (entry) => entry.kind !== EntryKind.STEP || entry.name !== name,
    );
    const ended = failure === undefined ? EntryState.DONE : EntryState.FAILED;
    const state = record.willRetry ? EntryState.OPEN : ended;
    const result = {
      content: output,
      contentType,
      message: failure ?? "",
      errorType,
      failure: record.failureInfo,
    };
    this.#add({ name, kind: EntryKind.STEP, state, tries, before: record.before, ...result });
  }

  /** Empties the journal but for the new payload. */
  restart({ contentType, payload }: Restarted): void {
    this.entries = [];
    this.compensations = [];
    this.tried.clear();
    this.rows = this.#reservedRows = this.bytes = 0;
    this.generation += 1;
    this.#reserve(1, payload.length);
    this.#add({ kind: EntryKind.RESTART, content: payload, contentType });
  }

  /** Ends the waits of a suspension as the script says; returns the names of those that never end. */
  async wait({ first, waits }: Suspension): Promise<string[]> {
    if (waits.length > WAITS_MAX) {
      throw new Refusal(`${waits.length} waits at once pass max_waits (${WAITS_MAX})`);
    }
    for (const { kindDefaults, name, what } of waits) {
      if (what?.$case === "subtask") {
        admit(name, what.value, kindDefaults);
      }
    }
    const limits = waits.map((wait) => this.#limitOf(wait));
    this.#reserve(ROWS.wait * waits.length, 0);
    return first === "" ? await this.#all(waits, limits) : await this.#first(first, waits, limits);
  }

  async #all(waits: readonly JournalWait[], limits: readonly number[]): Promise<string[]> {
    const stuck: string[] = [];
    let longestMs = 0;
    for (const [index, wait] of waits.entries()) {
      const limitMs = limits[index] ?? Infinity;
      const ending = this.#takeSignal(wait) ?? (await this.#start(wait)?.());
      if (ending === undefined && limitMs === Infinity) {
        stuck.push(wait.name);
      } else {
        longestMs = Math.max(longestMs, ending === undefined ? limitMs : 0);
        this.#end(wait, ending);
      }
    }
    this.elapsedMs += longestMs;
    return stuck;
  }

  /** What is over at the start wins in argument order; then a subtask; then the shortest limit. */
  async #first(
    first: string,
    waits: readonly JournalWait[],
    limits: readonly number[],
  ): Promise<string[]> {
    for (const [index, wait] of waits.entries()) {
      const ending = this.#takeSignal(wait);
      if (ending !== undefined || limits[index] === 0) {
        this.rows -= ROWS.wait * (waits.length - 1); // A server opens only the winner.
        this.#end(wait, ending, first);
        return [];
      }
    }
    const finishes = waits.map((wait) => this.#start(wait));
    const finishing = finishes.findIndex((finish) => finish !== undefined);
    const shortestMs = Math.min(...limits);
    const winner = waits[finishing >= 0 ? finishing : limits.indexOf(shortestMs)];
    if (winner === undefined || (finishing < 0 && shortestMs === Infinity)) {
      return [first];
    }
    this.elapsedMs += finishing >= 0 ? 0 : shortestMs;
    this.#end(winner, await finishes[finishing]?.(), first);
    return [];
  }

  #limitOf({ limitS, limitUnixNs, name }: JournalWait): number {
    if (limitS === undefined && limitUnixNs === undefined) {
      return Infinity;
    }
    const limitMs =
      limitS === undefined
        ? Number(limitUnixNs) / 1e6 - this.#beganAt - this.elapsedMs
        : limitS * 1000;
    if (limitMs > WAIT_MAX_MS) {
      throw new Refusal(`wait '${name}': its limit is more than a year`);
    }
    return Math.max(0, limitMs);
  }

  #takeSignal({ what }: JournalWait): Ending | undefined {
    const unread = what?.$case === "signal" ? this.#signals.get(what.value) : undefined;
    if (unread === undefined || unread.length === 0) {
      return undefined;
    }
    const payload = unread.shift();
    if (payload instanceof ReceiveTimeoutError) {
      return undefined;
    }
    this.#reserve(ROWS.signal, 0);
    return doneWith(payload === undefined ? NO_PAYLOAD : encodeWith(this.#codec, payload));
  }

  /** Submits a subtask; returns the function that finishes it, if the script has one. */
  #start({ name, what }: JournalWait): (() => Promise<Ending>) | undefined {
    if (what?.$case !== "subtask") {
      return undefined;
    }
    const task = this.#taskOf(name, what.value);
    this.subtasks.push(task);
    const run = this.scripted("subtasks", name) ?? this.scripted("subtasks", task.kind);
    return (
      run &&
      (async () => {
        try {
          return doneWith(encodeWith(this.#codec, await run(task.payload)));
        } catch (error) {
          const given =
            error instanceof SubtaskFailedError
              ? error
              : new SubtaskFailedError(textOf(error), "", statusAfter(error));
          const status = numberOf(TaskStatus, given.status, "status");
          return {
            state: EntryState.FAILED,
            status,
            message: given.taskMessage,
            taskId: given.taskId,
            supersededBy: given.supersededBy ?? 0n,
            failure: failureOf(endOf(error)),
          };
        }
      })
    );
  }

  #taskOf(name: string, { contentType, kind, payload }: TaskSpec): StartedTask {
    return { name, kind, payload: decodeResult(this.#codec, payload, contentType, undefined) };
  }

  /** Without an ending, the wait has reached its limit. */
  #end({ name, what }: JournalWait, ending: Ending | undefined, first = ""): void {
    const kinds = { signal: EntryKind.RECEIVE, subtask: EntryKind.SUBTASK };
    const kind = what === undefined ? EntryKind.SLEEP : kinds[what.$case];
    const state = what === undefined ? EntryState.DONE : EntryState.TIMED_OUT;
    this.#reserve(0, (ending?.content?.length ?? 0) + (ending?.message?.length ?? 0));
    this.#add({ name, kind, first, state, ...ending });
  }

  #add(fields: Partial<JournalEntry>): void {
    const { generation } = this;
    this.entries.push({ ...JournalEntry.create(), state: EntryState.DONE, generation, ...fields });
  }

  #reserve(rows: number, bytes: number): void {
    const { maxJournalBytes, maxJournalRows } = JOURNAL_DEFAULTS;
    if ((this.rows += rows) + this.#reservedRows > maxJournalRows) {
      throw new Refusal(`the journal would pass max_journal_rows (${maxJournalRows})`);
    }
    if ((this.bytes += bytes) > maxJournalBytes) {
      throw new Refusal(`the journal would pass max_journal_bytes (${maxJournalBytes})`);
    }
  }
}

function admit(name: string, spec: TaskSpec, kindDefaults: boolean): void {
  const problem = subtaskProblem(spec, kindDefaults);
  if (problem !== undefined) {
    throw new Refusal(`subtask '${name}': ${problem}`);
  }
}

function doneWith({ contentType, payload }: Encoded): Ending {
  return { state: EntryState.DONE, content: payload, contentType };
}

function isErrorClass(value: unknown): value is new () => Error {
  return value === Error || (typeof value === "function" && isError(value.prototype));
}
