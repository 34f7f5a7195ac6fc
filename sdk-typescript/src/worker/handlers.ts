/**
 * Calls a handler, and maps its result or error to an outcome (WP-13, WP-14, WP-17).
 *
 * A handler is called with the payload, decoded and validated by a parser if there is one, and with
 * the attempt. Whatever it throws is its attempt's end, never the worker's.
 */

import { AsyncResource } from "node:async_hooks";
import { isDeepEqual } from "../util/equal.js";
import type { TaskDefinition, TaskTypes } from "../definition.js";
import {
  endOf,
  isSnooze,
  kindOfEnd,
  longestDelayMs,
  messageOfEnd,
  outageIn,
  type Retryable,
} from "../ends.js";
import { PayloadError } from "../errors.js";
import { failureOf } from "../failure-info.js";
import { capturing } from "../feeds/capture.js";
import type { RecurringRequest } from "../gen/cronoq/v1/admin.js";
import type { Logger } from "../logger.js";
import { builtInTypeOf, BYTES, type Codec, encodeOutput } from "../payloads/codecs.js";
import { isRecord, type Path, runAsync, runSync } from "../payloads/forms.js";
import { withOmitted } from "../payloads/omitted.js";
import { resultWithDefaults } from "../payloads/outgoing.js";
import { isParser, parsePayload, type Schema, validatePayload } from "../payloads/schema.js";
import { accepted, asPayload, isNone, tryParse } from "../payloads/validation.js";
import { usedJournal } from "../steps/journal.js";
import { describe, textOf } from "../util/thrown.js";
import { type Attempt, type Interceptor, PASSES_OUTPUT } from "./attempt.js";
import {
  cleanMessage,
  delayed,
  type Completed,
  type Failed,
  failed,
  type FailureDetails,
  failedPermanently,
  nacked,
  type Outcome,
  triedStepsOf,
} from "./outcome.js";
import { type RunningAttempt, Stop, StopError } from "./running-attempt.js";

const ENCODED = Symbol.for("cronoq.encodedOutput");

/** A task's handler: returns a value, or a promise of one, or throws. */
export type HandlerFunction<T = unknown> = (payload: T, attempt: Attempt) => unknown;

/** The handler of a definition. */
export type TaskHandler<T extends TaskTypes> = (
  payload: T["payload"],
  attempt: Attempt,
) => T["returned"] | PromiseLike<T["returned"]>;

/** What a handler returns that has encoded its output itself: one that runs elsewhere. */
export class EncodedOutput {
  readonly [ENCODED] = true;

  constructor(readonly outcome: Completed) {}
}

function isEncoded(value: unknown): value is EncodedOutput {
  return typeof value === "object" && value !== null && ENCODED in value;
}

/** On a function: it takes no payload, since it decodes the attempt's own elsewhere. */
export const RUNS_ELSEWHERE = Symbol.for("cronoq.elsewhere");

/** What `next` returns: a promise that notes whether anything has awaited it. */
class NextPromise extends Promise<unknown> {
  static override readonly [Symbol.species] = Promise;
  isAwaited = false;
  isSettled = false;
  hasOutput = false;

  static of(result: Promise<unknown>): NextPromise {
    const promise = new NextPromise((resolve) => {
      resolve(result);
    });
    // It may reject before it is awaited, which would end the process.
    const settle = (): void => {
      promise.isSettled = true;
    };
    promise.then((output) => {
      promise.hasOutput = output !== undefined && output !== null;
      settle();
    }, settle);
    promise.isAwaited = false;
    return promise;
  }

  override then<A = unknown, B = never>(
    onFulfilled?: ((value: unknown) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isAwaited = true;
    return super.then(onFulfilled, onRejected);
  }
}

/** A function of the user, and how to call it. */
export class Handler {
  readonly #wanted: Schema | undefined;
  readonly #function: HandlerFunction<never>;
  readonly #codec: Codec;
  readonly #interceptors: readonly Interceptor[];
  readonly #logger: Logger;
  readonly #warnings = new Set<string>();
  /** The schema whose defaults are added to the result. */
  resultSchema: Schema | undefined;

  constructor(
    wanted: Schema | undefined,
    handler: HandlerFunction<never>,
    codec: Codec,
    interceptors: readonly Interceptor[],
    logger: Logger,
  ) {
    this.#wanted = wanted;
    this.#function = handler;
    this.#codec = codec;
    this.#interceptors = interceptors;
    this.#logger = logger;
  }

  /** Runs the handler to its end; never rejects. */
  async run(attempt: Attempt, run: RunningAttempt): Promise<Outcome> {
    // Its own scope, or later attempts would inherit what a handler sets with `enterWith`.
    const scope = new AsyncResource("cronoq.attempt");
    const outcome = await scope.runInAsyncScope(() => this.#run(attempt, run));
    return explained(outcome, run);
  }

  async #run(attempt: Attempt, run: RunningAttempt): Promise<Outcome> {
    let value: unknown;
    try {
      if (RUNS_ELSEWHERE in this.#function) {
        const wanted = this.#wanted === BYTES ? undefined : this.#wanted;
        run.payloadCheck = wanted && {
          encoded: (codecType) => this.#checkEncoded(attempt, run, codecType),
          decoded: (copy) => this.#checkDecoded(attempt, run, wanted, copy),
        };
      } else {
        run.unwrapOutput = (outcome) => {
          const decoded = this.#decoded(new EncodedOutput(outcome));
          return isEncoded(decoded)
            ? undefined
            : (run.interceptedOutput = { outcome, value: decoded });
        };
        run.payloadSchema = isParser(this.#wanted) ? undefined : this.#wanted;
        value = isParser(this.#wanted)
          ? parsePayload(this.#codec, run.input, this.#wanted)
          : await validatePayload(this.#codec, run.input, this.#wanted);
        const refusal = run.checkDecoded && (await run.checkDecoded(value));
        if (refusal !== undefined) {
          return refusal;
        }
      }
    } catch (error) {
      return refusedPayload(error);
    }
    let hasReturned = false;
    let own: unknown;
    try {
      try {
        value = await new Promise((resolve, reject) => {
          run.abandon = reject;
          const called = capturing(attempt, () => this.#call(0, value, attempt, run));
          Promise.resolve(called).then(resolve, reject);
        });
        value = this.#originalIfUnchanged(value, attempt, run);
        usedJournal(run)?.checkAwaited("the handler returned", true);
        hasReturned = true;
      } catch (thrown) {
        own = thrown;
        throw thrown;
      } finally {
        const journal = usedJournal(run);
        if (journal !== undefined) {
          await journal.close(hasReturned, own); // Its verdict replaces the handler's own end.
        }
      }
    } catch (thrown) {
      run.thrown = thrown;
      try {
        return this.#outcomeOf(thrown, run);
      } catch {
        return failed(describe(thrown)); // One of its getters threw.
      }
    }
    if (isEncoded(value)) {
      return value.outcome;
    }
    const schema = this.resultSchema;
    if (schema === undefined) {
      return this.#completed(value);
    }
    const filled = await resultWithDefaults(value, schema, this.#codec);
    return this.#completed(filled.value, filled.lost);
  }

  async #checkEncoded(
    { kind }: Attempt,
    { input }: RunningAttempt,
    threadType: string | undefined,
  ): Promise<Outcome | "undecided" | undefined> {
    const ownType = builtInTypeOf(this.#codec);
    if (!ownType || !threadType || (input.contentType === "" && ownType !== threadType)) {
      return "undecided"; // The thread may read another value from the same bytes.
    }
    let given: unknown;
    try {
      given = parsePayload(this.#codec, input, undefined);
    } catch {
      return "undecided"; // The thread's own codec may be able to read it.
    }
    try {
      const validated = await (isParser(this.#wanted)
        ? parsePayload(this.#codec, input, this.#wanted)
        : validatePayload(this.#codec, input, this.#wanted));
      this.#warnIfChanged(kind, given, validated);
      return undefined;
    } catch (error) {
      return refusedPayload(error);
    }
  }

  async #checkDecoded(
    { kind }: Attempt,
    { input }: RunningAttempt,
    wanted: Schema,
    copy: { readonly value: unknown } | undefined,
  ): Promise<Outcome | undefined> {
    if (copy === undefined) {
      this.#warnOnce(
        "unvalidated",
        `a payload of '${kind}' is not validated, because it cannot be copied from its thread; pass the schema to serveThread`,
      );
      return undefined;
    }
    try {
      const forms = asPayload(copy.value, input.contentType);
      const validated = accepted(
        isParser(wanted)
          ? runSync(forms, (form) => tryParse(wanted, form))?.value
          : await runAsync(forms, wanted),
      );
      this.#warnIfChanged(kind, copy.value, validated);
      return undefined;
    } catch (error) {
      return refusedPayload(error);
    }
  }

  /** A thread without a schema gets the payload as it was given, not as it was validated. */
  #warnIfChanged(kind: string, given: unknown, validated: unknown): void {
    const hasNoArguments = (validated === undefined || validated === null) && isNone(given);
    try {
      if (this.#warnings.has("changed") || hasNoArguments || isPartOf(validated, given)) {
        return;
      }
    } catch {
      return; // A value that cannot be compared, such as a circular one, is still valid.
    }
    this.#warnOnce(
      "changed",
      `the schema of '${kind}' adds or changes a value, but its thread gets the payload as it was sent; pass the schema to serveThread`,
    );
  }

  #call(depth: number, payload: unknown, attempt: Attempt, run: RunningAttempt): unknown {
    const interceptor = this.#interceptors[depth];
    if (interceptor === undefined) {
      return this.#function(payload as never, attempt);
    }
    // Its own promise: what the handler throws at once must reach the interceptor's await.
    return this.#intercept(interceptor, attempt, async () => {
      let own: unknown;
      try {
        const output = await this.#call(depth + 1, payload, attempt, run);
        if (!isEncoded(output) || PASSES_OUTPUT in interceptor) {
          return output;
        }
        run.interceptedOutput = { outcome: output.outcome, value: this.#decoded(output) };
        return run.interceptedOutput.value;
      } catch (thrown) {
        own = thrown;
        throw thrown;
      } finally {
        usedJournal(run)?.throwVerdictOver(own);
      }
    });
  }

  /** A thread's output as a value, unless only the thread's codec can read it. */
  #decoded(encoded: EncodedOutput): unknown {
    const { contentType, output } = encoded.outcome;
    try {
      return parsePayload(this.#codec, { contentType, payload: output }, undefined);
    } catch {
      return encoded;
    }
  }

  /** Keeps a thread's own bytes, since the worker's codec may write the same value differently. */
  #originalIfUnchanged(value: unknown, { kind }: Attempt, run: RunningAttempt): unknown {
    const given = run.interceptedOutput;
    if (given === undefined) {
      return value;
    }
    if (Object.is(value, given.value)) {
      const original = new EncodedOutput(given.outcome);
      if (isDeepEqual(value, this.#decoded(original))) {
        return original;
      }
    }
    if (isEncoded(given.value)) {
      this.#warnOnce(
        "unreadable",
        `an interceptor changes an output of '${kind}' that it cannot read; give the worker the thread's codec`,
      );
    }
    return value;
  }

  #warnOnce(topic: string, text: string): void {
    if (!this.#warnings.has(topic)) {
      this.#warnings.add(topic);
      this.#logger.warn(text);
    }
  }

  /** Calls an interceptor, and reports the error of a handler that it has only started. */
  async #intercept(
    interceptor: Interceptor,
    attempt: Attempt,
    next: () => Promise<unknown>,
  ): Promise<unknown> {
    let started: NextPromise | undefined;
    // An interceptor that throws ends the attempt at once, with its own error.
    const output = await interceptor(attempt, () => (started = NextPromise.of(next())));
    if (output === undefined && started?.hasOutput === true) {
      this.#warnOnce(
        "dropped",
        `an interceptor drops the output of '${attempt.kind}'; return the result of next(), or null`,
      );
    }
    if (started === undefined || started.isAwaited) {
      return output;
    }
    if (started.isSettled) {
      await started;
      return output;
    }
    this.#warnOnce(
      "detached",
      `an attempt of '${attempt.kind}' ends before its handler, because an interceptor does not await next()`,
    );
    started.catch((error: unknown) => {
      this.#logger.error(
        `the handler of task ${String(attempt.taskId)} failed after its interceptor had returned: ${cleanMessage(describe(error))}`,
      );
    });
    return output;
  }

  #completed(value: unknown, unsent?: readonly Path[]): Outcome {
    try {
      const encoded = encodeOutput(this.#codec, value);
      const { contentType, payload } = unsent ? withOmitted(encoded, unsent, this.#codec) : encoded;
      return { type: "completed", output: payload, contentType };
    } catch (error) {
      return failedPermanently(`output not encodable: ${textOf(error)}`);
    }
  }

  #outcomeOf(thrown: unknown, run: RunningAttempt): Outcome {
    if (run.stop === Stop.EXPIRED) {
      // WP-24: the task may be another worker's by now; only success counts.
      return failed(run.stop);
    }
    const unwound = usedJournal(run)?.outcome;
    if (unwound !== undefined) {
      return unwound;
    }
    const end = endOf(thrown);
    if (end !== undefined) {
      const text = messageOfEnd(thrown);
      switch (kindOfEnd(end)) {
        case "retryable": {
          const { retryAfterMs } = end as Retryable;
          const own = {
            ...failed(text, Number.isFinite(retryAfterMs) ? retryAfterMs : undefined),
            failure: failureOf(end),
            ...(isSnooze(end) && { snoozed: true }),
          };
          return delayed(own, longestDelayMs(thrown));
        }
        case "permanent":
          return { ...failedPermanently(text), failure: failureOf(end) };
        case "reject":
          return nacked(text);
        case "cancel":
          this.#logger.info(`task ${run.taskId} cancels itself: ${text}`);
          return { type: "cancelled", reason: text };
      }
    }
    if (run.isStopped()) {
      return failed(isAbort(thrown) ? (run.stop ?? run.stopText) : describe(thrown));
    }
    return delayed(failed(describe(thrown)), longestDelayMs(thrown));
  }
}

/** Whether a value equals another, except for keys that it lacks at any depth. */
function isPartOf(part: unknown, whole: unknown): boolean {
  if (Object.is(part, whole)) {
    return true;
  }
  if (isRecord(part) && isRecord(whole)) {
    return Object.keys(part).every((key) => isPartOf(part[key], whole[key]));
  }
  if (Array.isArray(part) && Array.isArray(whole)) {
    return part.length === whole.length && part.every((item, at) => isPartOf(item, whole[at]));
  }
  if (
    (part instanceof Map && whole instanceof Map) ||
    (part instanceof Set && whole instanceof Set)
  ) {
    return isPartOf([...part], [...whole]);
  }
  return isDeepEqual(part, whole);
}

/** WP-14. An asynchronous validator's own error may be temporary. */
function refusedPayload(error: unknown): Outcome {
  if (outageIn(error) !== undefined) {
    return delayed(failed(textOf(error)), longestDelayMs(error));
  }
  return error instanceof PayloadError ? failedPermanently(textOf(error)) : failed(describe(error));
}

/** Adds what a redrive, the attempt budget and later attempts need to know. */
function explained(outcome: Outcome, run: RunningAttempt): Outcome {
  const { threadOutcome } = run;
  const changes = usedJournal(run)?.changes;
  switch (outcome.type) {
    case "failed": {
      const triedSteps = triedStepsOf(threadOutcome) ?? changes?.tried;
      const delayMs = run.isStopped() ? 0 : (usedJournal(run)?.delayMs ?? 0);
      const keepsBackoff =
        (!run.isStopped() && usedJournal(run)?.keepsBackoff === true) ||
        (threadOutcome?.type === "failed" &&
          threadOutcome.keepsBackoff === true &&
          threadOutcome.retryAfterMs === outcome.retryAfterMs);
      return {
        ...delayed(outcome, delayMs),
        ...(keepsBackoff && { keepsBackoff }),
        details: detailsOf(outcome, run),
        triedSteps,
      };
    }
    case "cancelled":
      return { ...outcome, triedSteps: triedStepsOf(threadOutcome) ?? changes?.tried };
    case "nacked":
      return threadOutcome?.type === "nacked"
        ? threadOutcome
        : { ...outcome, unknownChange: changes?.unknown };
    case "completed":
    case "restarted":
    case "suspended":
      return outcome;
  }
}

/** WP-42: returns the outcome of a handler that a stopping worker could not stop. */
export function leftRunning(run: RunningAttempt): Failed {
  const triedSteps = usedJournal(run)?.changes.tried;
  return { ...failed(Stop.STOPPED), interrupted: true, stillRunning: true, triedSteps };
}

function detailsOf({ permanent }: Failed, run: RunningAttempt): FailureDetails | undefined {
  if (run.isStopped() && !permanent) {
    return undefined;
  }
  if (run.threadOutcome?.type === "failed" && run.threadOutcome.permanent === permanent) {
    return run.threadOutcome.details;
  }
  return (
    usedJournal(run)?.failures.details(permanent) ?? {
      isLast: run.message.lastAttempt !== undefined,
    }
  );
}

/** What functions throw that listen to a signal. */
export function isAbort(thrown: unknown): boolean {
  return thrown instanceof StopError || (thrown instanceof Error && thrown.name === "AbortError");
}

/** The handlers of a worker, by kind. */
export class Handlers {
  readonly #byKind = new Map<string, Handler>();
  #default: Handler | undefined;
  /** Those of the handlers that have one. */
  readonly definitions: TaskDefinition[] = [];
  /** The names of the schedules that they declare. */
  readonly schedules: string[] = [];
  /** Their definitions, for the server to restore. */
  readonly scheduleDeclarations: RecurringRequest[] = [];

  get isEmpty(): boolean {
    return this.#byKind.size === 0 && this.#default === undefined;
  }

  /** Takes the handler of a kind; throws if there is one. */
  add(kind: string, handler: Handler): void {
    if (typeof kind !== "string" || !kind.isWellFormed()) {
      throw new TypeError("kind: must be a well-formed string");
    }
    if (this.#byKind.has(kind)) {
      throw new RangeError(`kind '${kind}' has a handler already`);
    }
    this.#byKind.set(kind, handler);
  }

  /** Takes the handler of all other kinds; throws if there is one. */
  addDefault(handler: Handler): void {
    if (this.#default !== undefined) {
      throw new RangeError("there is a default handler already");
    }
    this.#default = handler;
  }

  /** Returns the handler of a kind, if there is one. */
  find(kind: string): Handler | undefined {
    return this.#byKind.get(kind) ?? this.#default;
  }

  /** Returns the kinds that the server may send; none means any (WP-01). */
  declaredKinds(): string[] {
    return this.#default === undefined ? [...this.#byKind.keys()].sort() : [];
  }
}

/** Whether an attempt's log ends with its error: not after a snooze, or a stop that it obeyed. */
export function isLoggedFailure(
  run: RunningAttempt,
  outcome: Outcome,
): outcome is Extract<Outcome, { type: "failed" }> {
  const hasObeyed = run.isStopped() && isAbort(run.thrown);
  return outcome.type === "failed" && outcome.snoozed !== true && !hasObeyed;
}
