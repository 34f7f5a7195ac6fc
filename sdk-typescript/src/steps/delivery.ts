/**
 * Decides when a handler receives the outcomes of its journal calls.
 *
 * Values arrive one at a time in their recorded order, so concurrent branches interleave the same
 * way in every attempt. Errors arrive together, also in that order, once no step is running and no
 * value is waiting, so the code that handles them never runs beside a step.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { MessageChannel } from "node:worker_threads";

import { nextTurn } from "../util/clock.js";
import { Interceptor } from "./unhandled.js";

/** How long a test driver waits for running steps, which may themselves wait for a later one. */
const REPLAY_WAIT_MS = 1000;
/** A handler that has caught so many unrecorded errors, one after another, will never stop. */
const ERROR_ROUNDS_MAX = 100_000;

// Taken at load, because fake timers replace it. If they have already, it has their clock.
const nextTick: (callback: () => void) => void =
  "clock" in Reflect.get(process, "nextTick")
    ? (callback) => void nextTurn().then(callback)
    : process.nextTick.bind(process);
// Weak, because a socket that a step opens keeps its async context.
const currentStep = new AsyncLocalStorage<WeakRef<RunningStep>>();

/** Starts a timer that fake timers cannot replace. Returns a function that cancels it. */
function startRealTimer(callback: () => void, delayMs: number): () => void {
  const cell = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
  const { port1 } = new MessageChannel();
  port1.ref(); // The wait alone does not keep the process alive.
  void Promise.resolve(Atomics.waitAsync(cell, 0, 0, delayMs).value).then((end) => {
    port1.close();
    if (end === "timed-out") {
      callback();
    }
  });
  return () => Atomics.notify(cell, 0);
}

/** A step whose function has been called and whose outcome is not durable yet. */
export interface RunningStep {
  readonly name: string;
  /** Undefined if the step has no retry policy. */
  readonly isLastTry?: boolean | undefined;
  /** Undefined if the step has no timeout. */
  readonly signal?: AbortSignal | undefined;
  /** The other steps that its function has awaited, by name. */
  awaited?: Map<string, AwaitedStep>;
  /** The errors that its function has got from other calls. */
  received?: Set<unknown>;
}

/** What is known of a step that another step's function has awaited. */
interface AwaitedStep {
  readonly hasSucceeded: boolean;
  readonly isAwaitedOutsideSteps: boolean;
}

/** A call's value, with the position of its entry in the journal. */
export interface Positioned<T = unknown> {
  readonly value: T;
  readonly position: number;
}

/** Is notified of each outcome just before the handler receives it. */
export interface DeliveryListener {
  onValue(position: number): void;
  onError(error: unknown, call: { readonly isAwaited: boolean }): void;
  /** Returns the position of an error's entry, if it has one. */
  positionOf(error: unknown): number | undefined;
  /** An error has to wait for a step. Returns what to call when it waits no longer. */
  onWithheld(): () => void;
  /** The handler answers each error with another call, so it gets no more of them. */
  onEndlessLoop(): void;
}

interface Undelivered<Position = number> {
  readonly position: Position;
  readonly deliver: () => void;
}

/** Sorts the errors that have an entry; the others keep their places. */
function inRecordedOrder(errors: Undelivered<number | undefined>[]): typeof errors {
  const recorded = errors
    .filter((error): error is Undelivered => error.position !== undefined)
    .sort((a, b) => b.position - a.position);
  return errors.map((error) => (error.position === undefined ? error : (recorded.pop() ?? error)));
}

/** The promise of a journal call, which knows whether anything waits for it. */
class CallPromise<T> extends Promise<T> {
  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  isAwaited = false;
  isAwaitedOutsideSteps = false;
  hasSucceeded = false;
  /** Returns the promise to subscribe to instead of this one, if any. */
  redirect: (() => Promise<T> | undefined) | undefined;

  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isAwaited = true;
    const other = this.redirect?.();
    this.isAwaitedOutsideSteps ||= other === undefined;
    return other?.then(onValue, onError) ?? super.then(onValue, onError);
  }
}

/** The running steps and undelivered outcomes of one attempt. */
export class Delivery {
  readonly #listener: DeliveryListener;
  readonly #running = new Set<RunningStep>();
  /** Highest position first, if `#isSorted`. */
  readonly #values: Undelivered[] = [];
  readonly #errors: Undelivered<number | undefined>[] = [];
  readonly #interceptor = new Interceptor();
  #errorRounds = 0;
  #isSorted = true;
  #isScheduled = false;
  #withholds = true;
  #endWithholding: (() => void) | undefined;
  #onIdle: (() => void) | undefined;
  #replayWait: Promise<void> | undefined;
  #endReplayWait: (() => void) | undefined;

  constructor(listener: DeliveryListener) {
    this.#listener = listener;
  }

  /** One of the running steps. */
  get running(): RunningStep | undefined {
    const [step] = this.#running;
    return step;
  }

  /** The running step whose function is the caller. */
  get enclosing(): RunningStep | undefined {
    const step = currentStep.getStore()?.deref();
    return step !== undefined && this.#running.has(step) ? step : undefined;
  }

  /** Counts a step as running. */
  began(step: RunningStep): void {
    this.#running.add(step);
  }

  /** Undoes `began`; the step's outcome must follow. */
  ended(step: RunningStep): void {
    this.#running.delete(step);
    if (this.#running.size === 0) {
      this.#endReplayWait?.();
    }
  }

  /** Resolves when the running steps have ended, or have taken too long in this attempt. */
  awaitReplay(): Promise<void> {
    return (this.#replayWait ??= new Promise((resolve) => {
      const cancel = startRealTimer(resolve, REPLAY_WAIT_MS);
      this.#endReplayWait = () => {
        cancel();
        resolve();
      };
    }));
  }

  /** Calls a step's function, for which the step is then `enclosing`. */
  enter<T>(step: RunningStep, body: () => T): T {
    return currentStep.run(new WeakRef(step), body);
  }

  /** Returns the promise through which the handler receives an outcome; a step's has a name. */
  promise<T>(outcome: Promise<Positioned<T>>, name?: string): Promise<T> {
    const call: CallPromise<T> = new CallPromise<T>((resolve, reject) => {
      outcome.then(
        ({ position, value }) => {
          call.hasSucceeded = true;
          this.#values.push({
            position,
            deliver: () => {
              this.#listener.onValue(position);
              resolve(value);
            },
          });
          this.#isSorted = false;
          this.#schedule();
        },
        (error: unknown) => {
          this.#interceptor.add(error);
          this.#errors.push({
            position: this.#listener.positionOf(error),
            deliver: () => {
              this.#listener.onError(error, call);
              void Promise.prototype.then.call(call, undefined, () => undefined);
              reject(error);
            },
          });
          this.#schedule();
        },
      );
    });
    // A step that awaits another call would otherwise wait for its own end.
    call.redirect = () => {
      const step = this.enclosing;
      if (step !== undefined && name !== undefined) {
        (step.awaited ??= new Map()).set(name, call);
      }
      return (
        step &&
        outcome.then(
          ({ value }) => value,
          (error: unknown) => {
            (step.received ??= new Set()).add(error);
            throw error;
          },
        )
      );
    };
    return call;
  }

  /** Lets errors through although steps are running. */
  release(): void {
    this.#withholds = false;
    this.#schedule();
  }

  /** Resolves once no step is running and every outcome is delivered. */
  idle(): Promise<void> {
    return new Promise((resolve) => {
      this.#onIdle = resolve;
      this.#schedule();
    });
  }

  /** The attempt is over. */
  close(): void {
    this.#interceptor.close();
  }

  /** A tick that a microtask queues runs after all microtasks: the handler has gone as far as it can. */
  #schedule(): void {
    if (!this.#isScheduled) {
      this.#isScheduled = true;
      void Promise.resolve().then(() => {
        nextTick(() => {
          this.#isScheduled = false;
          this.#deliverNext();
        });
      });
    }
  }

  #deliverNext(): void {
    if (!this.#isSorted) {
      this.#values.sort((a, b) => b.position - a.position);
      this.#isSorted = true;
    }
    const next = this.#values.pop();
    if (next !== undefined) {
      next.deliver();
    } else if (this.#errors.length === 0) {
      if (this.#running.size === 0) {
        this.#onIdle?.();
      }
      return;
    } else if (this.#running.size > 0 && this.#withholds) {
      this.#endWithholding ??= this.#listener.onWithheld();
      return;
    } else {
      this.#endWithholding?.();
      this.#endWithholding = undefined;
      this.#deliverErrors();
    }
    if (this.#values.length + this.#errors.length > 0 || this.#onIdle !== undefined) {
      this.#schedule();
    }
  }

  #deliverErrors(): void {
    const errors = this.#errors.splice(0);
    if (errors.some((error) => error.position === undefined)) {
      this.#errorRounds += 1;
    }
    if (this.#errorRounds < ERROR_ROUNDS_MAX) {
      for (const { deliver } of inRecordedOrder(errors)) {
        deliver();
      }
    } else if (this.#errorRounds === ERROR_ROUNDS_MAX) {
      this.#listener.onEndlessLoop();
    }
  }
}
