/**
 * The retry policy and deadlines of client calls.
 *
 * A call is repeated only on UNAVAILABLE: always when nothing was executed, else only if repeating
 * it changes nothing. Delays grow with full jitter; the deadline covers all tries together.
 */

import { randomUUID } from "node:crypto";

import {
  CronoqError,
  DeadlineError,
  InvalidFieldError,
  NotLeaderError,
  StoppingError,
  UnavailableError,
  UnsupportedError,
} from "../errors.js";
import { needOfTaskSpec } from "../gen/needs.js";
import type { ClientSettings } from "../options.js";
import type { Connection, Method } from "../transport/channel.js";
import { NEEDS_SEQUENCES } from "../transport/convert.js";
import { COLUMNS_MIN, type SplitTask } from "../transport/submit-columns.js";
import { lacksCall } from "../transport/versions.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { clamped, monotonicMs } from "../util/clock.js";
import { randomFraction } from "../util/random.js";
import { textOf } from "../util/thrown.js";

// A call with less time left than this is not made again.
const LAST_TRY_MS = 10;
// The exponent is capped: a float overflows long before the backoff matters.
const DOUBLINGS_MAX = 64;
// As if so many calls had failed in a row, at most, when the answer was that somebody else leads or
// will: where nothing was executed nothing is overloaded, and the leader is one connection away.
const NOT_LEADER_FAILURES = 1;

/** The delays of consecutive failures: full jitter, growing to a bound. */
export class BackoffSeries {
  readonly #bounds: ClientSettings["backoff"];
  #failures = 0;

  constructor(settings: ClientSettings) {
    this.#bounds = settings.backoff;
  }

  /** Returns the next delay in milliseconds, after a call that failed with this if it did. */
  nextDelay(error?: CronoqError): number {
    if (error instanceof NotLeaderError || error instanceof StoppingError) {
      this.#failures = Math.min(this.#failures, NOT_LEADER_FAILURES);
    }
    const { initialMs, maximumMs } = this.#bounds;
    const bound = Math.min(maximumMs, initialMs * 2 ** Math.min(this.#failures, DOUBLINGS_MAX));
    this.#failures += 1;
    return randomFraction() * bound;
  }

  /** Resets the backoff after a success. */
  reset(): void {
    this.#failures = 0;
  }
}

/** True if a call that failed so may be made again. */
export function mayRepeat(error: CronoqError, idempotent: boolean): boolean {
  return error instanceof UnavailableError && (idempotent || error.executed === false);
}

/** True if the call got no answer, and so may have been executed. */
export function isLost(error: CronoqError): boolean {
  const isUnanswered = error instanceof UnavailableError || error instanceof DeadlineError;
  return isUnanswered && error.executed !== false && error.details.executed !== "false";
}

/** Returns the refusal of a retry, adding that an earlier try may have been executed. */
export function afterLostTry(error: CronoqError): CronoqError {
  if (isLost(error) || error.details.executed === "unknown") {
    return error;
  }
  // A copy, since the tasks of a request share its error.
  const kind = error.constructor as typeof CronoqError;
  return new kind(`${error.message}; an earlier try may have been executed`, {
    reason: error.reason,
    details: { ...error.details, executed: "unknown" },
    cause: error.cause,
  });
}

/** Rethrows anything that is not a call's error: a bug, or an aborted signal's reason. */
export function cronoqErrorOf(error: unknown): CronoqError {
  if (error instanceof CronoqError) {
    return error;
  }
  throw error;
}

/** How one call may be made. */
export interface CallPlan {
  /** Whether it is safe to repeat. */
  readonly idempotent: boolean;
  /** When to give up, by the monotonic clock. */
  readonly endsAt: number;
  readonly signal?: AbortSignal | undefined;
}

/** Makes single calls for a client, with deadline and repetition. */
export class Caller {
  readonly #settings: ClientSettings;
  readonly #pauses = new Set<(reason: Error) => void>();
  #closedBy: CronoqError | undefined;
  #hasColumns = true;

  constructor(
    settings: ClientSettings,
    readonly connection: Connection,
  ) {
    this.#settings = settings;
  }

  /** A getter, so that logging a client does not show its token. */
  get settings(): ClientSettings {
    return this.#settings;
  }

  /** Throws if the signal is aborted or the client closed. */
  throwIfEnded(signal: AbortSignal | undefined): void {
    signal?.throwIfAborted();
    if (this.#closedBy !== undefined) {
      throw this.#closedBy;
    }
  }

  /** Waits; throws when the client is closed or the signal aborted meanwhile. */
  pause(ms: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve, reject) => {
      this.throwIfEnded(signal);
      const end = (): void => {
        clearTimeout(timer);
        this.#pauses.delete(fail);
        removeAbortCallback(signal, onAbort);
      };
      const fail = (reason: Error): void => {
        end();
        reject(reason);
      };
      const onAbort = (): void => {
        fail(signal?.reason as Error);
      };
      const timer = setTimeout(() => {
        end();
        resolve();
      }, clamped(ms));
      this.#pauses.add(fail);
      addAbortCallback(signal, onAbort);
    });
  }

  /**
   * Submits tasks in columns if that pays and the server reads them, else in rows. Tasks with a
   * marked option never go in rows, and always ask again: the server may have been upgraded.
   */
  async submitEitherWay<T>(
    tasks: readonly SplitTask[],
    inColumns: () => Promise<T>,
    inRows: () => Promise<T>,
  ): Promise<T> {
    const hasNewer = tasks.some(({ spec }) => needOfTaskSpec(spec).version > 0);
    if (hasNewer || (this.#hasColumns && tasks.length >= COLUMNS_MIN)) {
      try {
        const answer = await inColumns();
        this.#hasColumns = true;
        return answer;
      } catch (error) {
        if (!(error instanceof UnsupportedError) || (hasNewer && !lacksCall(error))) {
          throw error;
        }
        this.#hasColumns = false; // An older server, which executed nothing.
        if (hasNewer) {
          const refusal = new UnsupportedError(NEEDS_SEQUENCES, { cause: error });
          throw error.details.executed === "unknown" ? afterLostTry(refusal) : refusal;
        }
      }
    }
    return await inRows();
  }

  /** Ends every pause and every call, and the connection. */
  close(reason: CronoqError): void {
    this.#closedBy = reason;
    this.connection.close(reason);
    for (const fail of [...this.#pauses]) {
      fail(reason);
    }
  }

  /**
   * Makes a call, again if that is safe, until its time is up.
   *
   * @throws {CronoqError} The last try failed, or the deadline passed.
   */
  async call<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    plan: CallPlan,
  ): Promise<Response> {
    const { endsAt, idempotent, signal } = plan;
    const prepared = serializedOnce(method, request);
    const backoff = new BackoffSeries(this.settings);
    let lastError: CronoqError | undefined;
    let left = endsAt - monotonicMs();
    const callId = randomUUID();
    for (let number = 1; left > 0; number += 1) {
      try {
        const bounds = { timeoutMs: left, signal, tryId: `${callId}/${String(number)}` };
        return await this.connection.unary(prepared, request, bounds);
      } catch (thrown) {
        let error = cronoqErrorOf(thrown);
        if (error instanceof DeadlineError && lastError !== undefined) {
          throw outOfTime(method, lastError);
        }
        if (lastError !== undefined && isLost(lastError) && error !== signal?.reason) {
          error = afterLostTry(error);
        }
        left = endsAt - monotonicMs();
        if (!mayRepeat(error, idempotent) || left < LAST_TRY_MS) {
          throw error;
        }
        lastError = error;
      }
      // Near its end the delays shrink, so that the deadline is used up.
      await this.pause(Math.min(backoff.nextDelay(lastError), left / 2), signal);
      left = endsAt - monotonicMs();
    }
    throw outOfTime(method, lastError);
  }
}

/** Every try sends what the caller passed, even if it changes its buffers meanwhile. */
function serializedOnce<Request, Response>(
  method: Method<Request, Response>,
  request: Request,
): Method<Request, Response> {
  try {
    const bytes = method.requestSerialize(request);
    return { ...method, requestSerialize: () => bytes };
  } catch (error) {
    throw new InvalidFieldError(`cannot encode the request: ${textOf(error)}`, { cause: error });
  }
}

/** What to say when the deadline passes: what stood in the way, if anything did. */
function outOfTime(
  method: { readonly path: string },
  lastError: CronoqError | undefined,
): CronoqError {
  const name = method.path.slice(method.path.lastIndexOf("/") + 1);
  if (lastError === undefined) {
    return new DeadlineError(`${name}: the deadline passed`);
  }
  const text = `${name}: no server answered before the deadline: ${lastError.message}`;
  return new UnavailableError(text, { reason: lastError.reason, cause: lastError });
}
