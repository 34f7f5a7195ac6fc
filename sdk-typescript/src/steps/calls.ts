/**
 * The journal calls of an `Attempt`: steps, waits, compensations and restarts.
 *
 * After a wait or a failure the handler starts again from the top, and each call that the journal
 * knows by name returns its recorded result.
 */

import {
  isDefinition,
  isSpecOf,
  type PayloadArguments,
  type TaskDefinition,
  type TaskTypes,
} from "../definition.js";
import type * as wire from "../gen/cronoq/v1/task.js";
import { encodeOutput, JsonCodec, NO_PAYLOAD, type Parser } from "../payloads/codecs.js";
import { restartWithDefaults } from "../payloads/outgoing.js";
import type { AfterJson, IfChanged } from "../payloads/json-types.js";
import { RETRY, type RetryPolicy, type TaskOptions, type TaskSpec } from "../spec.js";
import { unixNs, writeRetry } from "../transport/convert.js";
import { copyOptions, copyRetry } from "../transport/inherited.js";
import { checkFields, type Shape, warnIfUnread, warnOnce } from "../util/fields.js";
import { textOf } from "../util/thrown.js";
import { type Host, WORKFLOWS_SINCE } from "../worker/host.js";
import type { RunningAttempt } from "../worker/running-attempt.js";
import type { Positioned } from "./delivery.js";
import { type Journal, journalOf } from "./journal.js";
import { startedOf } from "./started.js";
import { compensate, idempotencyKey, settledChange, step } from "./steps.js";
import { all, allSettled, first, LazyWait, type Wait, type Winner } from "./waits.js";

/** How a recorded result is decoded. */
interface Decoding<T> {
  /** Validates the decoded result, and may convert it. */
  readonly as?: Parser<T> | undefined;
}

/** Options of `Attempt.step`. */
export interface StepOptions<T> extends Decoding<T> {
  /** Tries after the first. They count against this step instead of the task's attempts. */
  readonly retries?: number | undefined;
  /** The step's own policy; it needs `maxAttempts` or `retries`. Other numbers are the task's. */
  readonly retry?: RetryPolicy | undefined;
  /**
   * Time for one try, ms. The function gets a signal that is aborted then, and the try ends when
   * the function does. A late result is recorded.
   */
  readonly timeoutMs?: number | undefined;
}

/** Options of `Attempt.receive`. */
export interface ReceiveOptions<T> extends Decoding<T> {
  /** Unique among the waits of this task; by default the signal's name. */
  readonly name?: string | undefined;
  /** Longest wait, ms, up to a year; no limit if not given. */
  readonly timeoutMs?: number | undefined;
}

/** Options of `Attempt.subtask`. Pool, priority, tenant and trace default to this task's. */
export interface SubtaskOptions<T> extends Decoding<T>, Omit<TaskOptions, "key" | "deps"> {
  /** Unique among the waits of this task; by default the kind. */
  readonly name?: string | undefined;
}

/** The task that `Attempt.compensate` registers. Its defaults are those of a subtask. */
export interface CompensationSpec extends Omit<TaskSpec, "key" | "deps"> {
  readonly kind: string;
}

/** Options of `Attempt.changed`. */
export interface ChangedOptions {
  /** Name of a step, wait or compensation that comes after the new code. */
  readonly before: string;
}

type Waits = readonly Wait<unknown>[] | [];
type Undecoded = StepOptions<never> & { readonly as?: undefined };
type IndexOf<Key> = Key extends `${infer Index extends number}` ? Index : number;
type WinnerOf<W extends Waits> = {
  [Key in keyof W]: Winner<Awaited<W[Key]>, IndexOf<Key>>;
}[number];

const STEP: Shape<StepOptions<unknown>> = {
  as: "parser",
  retries: "count",
  retry: RETRY,
  timeoutMs: "number",
};
const RECEIVE: Shape<ReceiveOptions<unknown>> = {
  as: "parser",
  name: "string",
  timeoutMs: "number",
};
const JSON_CODEC = new JsonCodec();

function limitOf(ms: number): number {
  if (!Number.isFinite(ms)) {
    throw new RangeError(`${textOf(ms)} is not a number of milliseconds`);
  }
  return ms / 1000;
}

function policyOf(options: StepOptions<unknown>): wire.RetryPolicy | undefined {
  const { retries, retry } = options;
  const hasRetries = typeof retries === "number";
  if (!hasRetries && !retry) {
    return undefined;
  }
  if (hasRetries === (retry?.maxAttempts ?? 0) > 0) {
    throw new RangeError("give either retries or retry.maxAttempts");
  }
  const given = copyRetry(retry);
  const policy = writeRetry(hasRetries ? { ...given, maxAttempts: retries + 1 } : given);
  const { initialBackoffS, maxBackoffS, multiplier } = policy;
  if (![initialBackoffS, maxBackoffS, multiplier].every((n) => n >= 0 && Number.isFinite(n))) {
    throw new RangeError("retry: its numbers must be finite and not negative");
  }
  return policy;
}

/** The part of `Attempt` that uses the journal. */
export class JournalCalls {
  readonly #run: RunningAttempt;
  readonly #host: Host;

  protected constructor(run: RunningAttempt, host: Host) {
    this.#run = run;
    this.#host = host;
  }

  get #journal(): Journal {
    return journalOf(this.#run, this.#host);
  }

  /** Every error of a call, invalid arguments included, reaches the handler through its promise. */
  #call<T>(make: (journal: Journal) => Promise<Positioned<T>>, name?: string): Promise<T> {
    const journal = this.#journal;
    try {
      return journal.delivery.promise(make(journal), name);
    } catch (error) {
      // oxlint-disable-next-line typescript/prefer-promise-reject-errors -- a step may throw anything
      return journal.delivery.promise<T>(Promise.reject(error), name);
    }
  }

  /**
   * Whether a retryable failure now would end the task. Inside a step with its own retry policy:
   * whether this is the step's last try. Always false on a server older than 0.4.
   */
  get isLast(): boolean {
    const { delivery, failures } = this.#journal;
    const running = delivery.enclosing;
    return running?.isLastTry ?? failures.isLast(running?.name);
  }

  /**
   * How full the task's journal is, 0 to 1. Call `restart` before it is full. It is 0 in a replay,
   * except before the first call if another attempt might fill the journal.
   */
  get journalFill(): number {
    return this.#journal.fill;
  }

  /**
   * Returns a key with which an outside system can recognize a repetition of the step `name`. It is
   * the same in every try; a restart, or a redrive that forgets the step with `from`, changes it.
   */
  idempotencyKey(name: string): string {
    this.#journal.checkName("step", name);
    return idempotencyKey(this.#journal, name);
  }

  /**
   * Returns the result recorded under `name`, or calls `work` and records its result.
   *
   * The result always passes through the codec: with JSON a `Date` comes back as a string, unless
   * `as` converts it. The inferred type says so; an explicit type argument is taken as it is. An error other than `Permanent` ends the attempt even if the handler catches
   * it, and the next attempt calls `work` again. Errors are thrown once no other step is running.
   *
   * @param name Unique among the steps and compensations of this task; 1 to 256 characters.
   * @throws {StepFailedError} `work` threw `Permanent` or used up its own retries, now or in an
   *   earlier attempt.
   * @throws {UnsupportedError} The server keeps no journals, or is too old for a retry policy.
   */
  // oxlint-disable-next-line typescript/no-unnecessary-type-parameters -- so that step<T>() skips it
  step<T, Options extends Undecoded & { readonly timeoutMs: number }>(
    name: string,
    work: ((signal: AbortSignal) => T | PromiseLike<T>) & IfChanged<T>,
    options: Options,
  ): Promise<AfterJson<T>>;
  // oxlint-disable-next-line typescript/no-unnecessary-type-parameters -- so that step<T>() skips it
  step<T, Options extends Undecoded>(
    name: string,
    work: (() => T | PromiseLike<T>) & IfChanged<T>,
    options?: Options,
  ): Promise<AfterJson<T>>;
  step<T>(
    name: string,
    work: (signal: AbortSignal) => T | PromiseLike<T>,
    options: Undecoded & { readonly timeoutMs: number },
  ): Promise<T>;
  step<T = unknown>(
    name: string,
    work: (signal: AbortSignal) => unknown,
    options: StepOptions<T> & { readonly timeoutMs: number },
  ): Promise<T>;
  step<T>(name: string, work: () => T | PromiseLike<T>, options?: Undecoded): Promise<T>;
  step<T = unknown>(name: string, work: () => unknown, options: StepOptions<T>): Promise<T>;
  step(
    name: string,
    work: (signal: AbortSignal) => unknown,
    options: StepOptions<unknown> = {},
  ): Promise<unknown> {
    return this.#call((journal) => {
      const checked = journal.orFail(`step '${textOf(name)}'`, () => {
        checkFields(options, STEP);
        const timeoutMs = options.timeoutMs ?? undefined;
        if (timeoutMs !== undefined && timeoutMs <= 0) {
          throw new RangeError("timeoutMs: must be above 0");
        }
        return { as: options.as ?? undefined, policy: policyOf(options), timeoutMs };
      });
      return step(journal, {
        name,
        work: work as () => unknown,
        codec: this.#host.codec,
        ...checked,
      });
    }, textOf(name));
  }

  /**
   * Returns whether to run new code here: false for a task that had already recorded or tried the
   * call named `before`. The answer is recorded as the step `name`.
   */
  changed(name: string, options: ChangedOptions): Promise<boolean> {
    return this.#call((journal) => {
      journal.orFail(`changed '${textOf(name)}'`, () => {
        checkFields(options, { before: "string" });
      });
      journal.checkName("before", options.before);
      const settled = settledChange(journal, name, options.before);
      if (settled !== undefined) {
        return Promise.resolve(settled);
      }
      const work = (): boolean => !journal.changes.hasReached(options.before);
      return step(journal, { name, work, codec: JSON_CODEC, before: options.before }) as Promise<
        Positioned<boolean>
      >;
    });
  }

  /**
   * Registers a subtask that runs if this task fails, is dead-lettered or is cancelled. Await it
   * before the step that it undoes; it must cope with that step never having run. Compensations run
   * one at a time, the last registered first.
   *
   * @param name Unique among the steps and compensations of this task.
   */
  compensate(name: string, task: CompensationSpec): Promise<void> {
    return this.#call((journal) => {
      const label = `compensation '${textOf(name)}'`;
      const started = journal.orRetry(label, () =>
        startedOf(journal, label, task, this.#host.codec),
      );
      return compensate(journal, name, started);
    });
  }

  /**
   * Ends the handler once its steps have finished, and starts it again with this payload, an empty
   * journal and all of its attempts. The task keeps its id, its key and its unread signals; its
   * compensations are dropped.
   *
   * @throws {Suspended} Always.
   */
  restart(payload?: unknown): Promise<never> {
    return this.#call<never>((journal: Journal) => {
      journal.begin("restart", WORKFLOWS_SINCE);
      journal.checkAwaited("the restart", true);
      const { kind } = this.#run.message;
      if (isSpecOf(kind, payload)) {
        // No error: a handler may ignore or unwrap the spec.
        warnOnce(`restart of ${kind}: the whole spec becomes the payload; pass the payload itself`);
      }
      // A random default would otherwise differ in each attempt.
      const schema = this.#run.payloadSchema;
      const filled = schema ? restartWithDefaults(payload, schema, this.#host.codec) : payload;
      const encoded = journal.orRetry("restart: payload not encodable", () =>
        filled === undefined ? NO_PAYLOAD : encodeOutput(this.#host.codec, filled),
      );
      journal.checkSize("restart: payload", encoded.payload.length);
      journal.unwind({ type: "restarted", ...encoded });
    });
  }

  /** Suspends the task for so many milliseconds or until a date, up to a year. */
  sleep(name: string, time: number | Date): Wait<void> {
    return this.#journal.orFail(`sleep '${textOf(name)}'`, () => {
      const limit =
        typeof time === "object"
          ? { limitUnixNs: unixNs(time, "time") }
          : { limitS: limitOf(time) };
      return new LazyWait<undefined>(this.#journal, {
        name,
        what: undefined,
        kindDefaults: false,
        ...limit,
      });
    });
  }

  /**
   * Suspends the task until `Client.signal` has sent this signal, and returns its payload.
   *
   * @throws {ReceiveTimeoutError} The time ran out first.
   */
  receive<T = unknown>(signal: string, options: ReceiveOptions<T> = {}): Wait<T> {
    this.#journal.checkName("signal", signal);
    return this.#journal.orFail(`receive '${signal}'`, () => {
      checkFields(options, RECEIVE);
      const { as, name } = options;
      const timeoutMs = options.timeoutMs ?? undefined;
      const limitS = timeoutMs === undefined ? undefined : limitOf(timeoutMs);
      const what = { $case: "signal", value: signal } as const;
      return new LazyWait(
        this.#journal,
        { name: name ?? signal, what, limitS, kindDefaults: false },
        as,
      );
    });
  }

  /**
   * Submits a task once, suspends until it has ended, and returns its output.
   *
   * @throws {SubtaskFailedError} It ended without success.
   */
  subtask<T extends TaskTypes>(
    task: TaskDefinition<T>,
    ...args: PayloadArguments<T, Omit<SubtaskOptions<never>, "as">>
  ): Wait<T["result"]>;
  subtask<T = unknown>(kind: string, payload?: unknown, options?: SubtaskOptions<T>): Wait<T>;
  // TypeScript 7 reports a wrong call against the last overload alone.
  subtask<T extends TaskTypes>(
    task: TaskDefinition<T> | string,
    ...args: PayloadArguments<T, SubtaskOptions<unknown>>
  ): Wait<unknown>;
  subtask(
    task: string | TaskDefinition,
    payload?: unknown,
    options: SubtaskOptions<unknown> = {},
  ): Wait<unknown> {
    const [kind, schema] = isDefinition(task) ? [task.kind, task.schemas.result] : [task];
    const label = `subtask '${textOf(kind)}'`;
    return this.#journal.orRetry(label, () => {
      warnIfUnread(options, "options");
      const {
        as = options.as,
        name = options.name,
        ...rest
      } = copyOptions(options, isDefinition(task) ? task.defaults : undefined);
      checkFields({ as }, STEP);
      const spec = isDefinition(task) ? task.spec(payload, rest) : { ...rest, kind, payload };
      const { codec } = this.#host;
      const { kindDefaults, message, validate } = startedOf(this.#journal, label, spec, codec);
      const what = { $case: "subtask", value: message } as const;
      return new LazyWait(
        this.#journal,
        { name: name ?? kind, what, kindDefaults },
        as ?? schema,
        validate,
      );
    });
  }

  /** Suspends until all waits are over; returns their results, or throws the first error. */
  all<W extends Waits>(waits: W): Promise<{ -readonly [Index in keyof W]: Awaited<W[Index]> }>;
  all(waits: Waits): Promise<unknown> {
    return this.#call((journal) => all(journal, waits));
  }

  /** Suspends until all waits are over, and returns their outcomes as `Promise.allSettled` does. */
  allSettled<W extends Waits>(
    waits: W,
  ): Promise<{ -readonly [Index in keyof W]: PromiseSettledResult<Awaited<W[Index]>> }>;
  allSettled(waits: Waits): Promise<unknown> {
    return this.#call((journal) => allSettled(journal, waits));
  }

  /**
   * Suspends until one of the waits is over, and returns its name, index and value, or throws its
   * error. A losing receive takes no signal, and a losing subtask is cancelled. If several are over
   * at the start, the earliest in the array wins.
   *
   * @param name Unique among the waits of this task. The names of `waits` need only differ from
   *   each other.
   */
  first<W extends Waits>(name: string, waits: W): Promise<WinnerOf<W>>;
  first(name: string, waits: Waits): Promise<Winner> {
    return this.#call((journal) => first(journal, name, waits));
  }
}
