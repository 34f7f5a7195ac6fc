/** The public worker: handler registration and lifecycle. */

import { isDefinition, type TaskDefinition, type TaskTypes } from "../definition.js";
import { ClosedError, GaveUpError } from "../errors.js";
import { OPTIONS, type WorkerOptions, workerSettings, type WorkerSettings } from "../options.js";
import type { Parser } from "../payloads/codecs.js";
import type { Schema } from "../payloads/schema.js";
import type { ScheduleSpec } from "../spec.js";
import { checkFields, copyFields } from "../util/fields.js";
import { textOf } from "../util/thrown.js";
import { Handler, type HandlerFunction, Handlers, type TaskHandler } from "./handlers.js";
import { type HealthAddress, parseHealthAddr, serveHealth } from "./health.js";
import { type Leftovers, WorkerRun } from "./run.js";
import { declarationsOf, type HandlerOptions, putSchedules, scheduleOf } from "./schedules.js";

/** Options of `Worker.stop`. */
export interface StopOptions {
  /** Time for running handlers, ms, instead of the option's. */
  readonly drainTimeoutMs?: number | undefined;
}

/** What may end a wait or a run. */
export interface SignalOptions {
  readonly signal?: AbortSignal | undefined;
}

/**
 * Runs handlers for the tasks of one pool.
 *
 * `start()` and `stop()` it, or `await run()`, or call `runForever()` from a program that does
 * nothing else. `await using` stops it, too.
 */
export class Worker implements AsyncDisposable {
  readonly #settings: WorkerSettings;
  readonly #handlers = new Handlers();
  readonly #options: WorkerOptions;
  readonly #healthAddress: HealthAddress | undefined;
  readonly #schedules: ScheduleSpec[] = [];
  readonly #leftovers: Leftovers = { runs: new Set() };
  #workerRun: WorkerRun | undefined;
  /** Ends the probes and the putting of schedules. */
  #stopped = new AbortController();
  #isPrepared = false;

  /**
   * Makes a worker; nothing is sent before it is started.
   *
   * @throws {EndpointError} The endpoint is malformed.
   * @throws {RangeError} An option is out of its range.
   */
  constructor(options: WorkerOptions = {}) {
    this.#settings = workerSettings(options);
    this.#options = copyFields(options, OPTIONS);
    this.#healthAddress = options.healthAddr ? parseHealthAddr(options.healthAddr) : undefined;
  }

  // --- handlers ---------------------------------------------------------------------------------

  /**
   * Makes a function the handler of a definition, or of a kind.
   *
   * With a schema the payload is validated before the handler is called; what the schema refuses
   * fails the task permanently.
   *
   * @throws {RangeError} The kind has a handler already.
   */
  handler<T = unknown>(kind: string, handler: HandlerFunction<T>, options?: HandlerOptions): this;
  handler<T>(
    kind: string,
    payload: Parser<T>,
    handler: HandlerFunction<T>,
    options?: HandlerOptions,
  ): this;
  // TypeScript 7 reports a wrong call against the last overload alone.
  handler<T extends TaskTypes>(
    task: TaskDefinition<T> | string,
    handler: TaskHandler<T>,
    options?: HandlerOptions<T["input"]>,
  ): this;
  handler(
    task: string | TaskDefinition,
    second: Parser<unknown> | HandlerFunction,
    third?: unknown,
    fourth?: unknown,
  ): this {
    const hasParser = typeof third === "function" || typeof second !== "function";
    const [handler, options] = hasParser ? [third, fourth] : [undefined, third];
    const [kind, schemas] = isDefinition(task) ? [task.kind, task.schemas] : [task];
    const made = this.#handlerOf(second, handler as HandlerFunction | undefined, schemas?.payload);
    made.resultSchema = schemas?.result;
    const schedule = scheduleOf(task, options ?? {}, this.#settings);
    if (schedule && this.#schedules.some(({ name }) => name === schedule.name)) {
      throw new RangeError(`schedule '${schedule.name}' is declared already`);
    }
    this.#handlers.add(kind, made);
    this.#handlers.definitions.push(...(isDefinition(task) ? [task] : []));
    if (schedule) {
      this.#schedules.push(schedule);
      this.#handlers.schedules.push(schedule.name);
      this.#handlers.scheduleDeclarations.push(...declarationsOf(schedule, this.#settings));
      if (this.#workerRun !== undefined) {
        this.#settings.logger.warn(
          `schedule '${schedule.name}' was added after start() and may not be saved until the next start`,
        );
      }
    }
    this.#warnIfStarted(`the handler of '${kind}'`);
    return this;
  }

  /**
   * Makes a function the handler of every kind that has no other.
   *
   * @throws {RangeError} There is a default handler already.
   */
  defaultHandler<T = unknown>(handler: HandlerFunction<T>): this;
  defaultHandler<T>(payload: Parser<T>, handler: HandlerFunction<T>): this;
  defaultHandler<T>(
    payloadOrHandler: Parser<T> | HandlerFunction,
    handler?: HandlerFunction<T>,
  ): this {
    this.#warnIfStarted("the default handler");
    this.#handlers.addDefault(this.#handlerOf(payloadOrHandler, handler));
    return this;
  }

  /** The server sends only the kinds that the worker declared at its start (WP-01). */
  #warnIfStarted(handler: string): void {
    if (this.#workerRun !== undefined && this.#handlers.declaredKinds().length > 0) {
      this.#settings.logger.warn(
        `${handler} was added after start() and gets no tasks until the next start`,
      );
    }
  }

  #handlerOf<T>(
    payloadOrHandler: Parser<T> | HandlerFunction,
    handler: HandlerFunction<T> | undefined,
    schema?: Schema,
  ): Handler {
    const { codec, interceptors, logger } = this.#settings;
    if (handler !== undefined) {
      const wanted = payloadOrHandler as Parser<T>;
      if (typeof handler !== "function") {
        throw new TypeError("the handler must be a function, and the last argument");
      }
      return new Handler(wanted, handler, codec, interceptors, logger);
    }
    if (typeof payloadOrHandler !== "function") {
      throw new TypeError("the handler must be a function");
    }
    return new Handler(schema, payloadOrHandler, codec, interceptors, logger);
  }

  // --- life -------------------------------------------------------------------------------------

  /** True while this worker receives work: connected, accepted, neither side stopping (WP-03). */
  get isReady(): boolean {
    return this.#isPrepared && (this.#workerRun?.session.isServing ?? false);
  }

  /**
   * Starts the worker; returns at once, connects in the background.
   *
   * @throws {RangeError} There is no handler.
   * @throws {ClosedError} The worker runs already.
   */
  start(): void {
    if (this.#handlers.isEmpty) {
      throw new RangeError("the worker has no handler");
    }
    if (this.#workerRun !== undefined) {
      throw new ClosedError("the worker was started already");
    }
    this.#workerRun = new WorkerRun(this.#settings, this.#handlers, this.#leftovers);
    this.#workerRun.start();
    this.#stopped = new AbortController();
    this.#isPrepared = false;
    void this.#prepare(this.#workerRun, this.#stopped.signal);
  }

  /** Opens the probes and puts the schedules; the worker gives up if either is refused. */
  async #prepare(workerRun: WorkerRun, signal: AbortSignal): Promise<void> {
    try {
      if (this.#healthAddress !== undefined) {
        await serveHealth(this.#healthAddress, () => this.isReady, signal);
      }
      if (this.#schedules.length > 0) {
        await putSchedules(this.#schedules, this.#options, this.#settings, signal);
      }
      this.#isPrepared ||= !signal.aborted;
    } catch (cause) {
      if (!signal.aborted) {
        this.#settings.logger.error(`giving up: ${textOf(cause)}`);
        workerRun.failure ??= new GaveUpError(textOf(cause), { cause });
        void workerRun.stop(0);
      }
    }
    workerRun.changed();
  }

  /**
   * Waits until the worker receives work.
   *
   * @throws {GaveUpError} It never will.
   * @throws {ClosedError} It was stopped before.
   */
  async waitReady(options: SignalOptions = {}): Promise<void> {
    checkFields(options, { signal: "signal" }, RangeError);
    const workerRun = this.#current();
    await workerRun.until(() => this.#isPrepared && workerRun.session.isServing, options.signal);
  }

  /**
   * Takes no more work, lets handlers finish, reports, disconnects. May be called again.
   *
   * A handler or hook that stops its own worker must not await this, or it waits for itself.
   */
  async stop(options: StopOptions = {}): Promise<void> {
    // `process.on("SIGTERM", worker.stop.bind(worker))` passes the signal's name.
    if (typeof options !== "string") {
      checkFields(options, { drainTimeoutMs: "number" }, RangeError);
    }
    const workerRun = this.#workerRun;
    if (workerRun === undefined) {
      return;
    }
    await workerRun.stop(options.drainTimeoutMs ?? this.#settings.drainTimeoutMs);
    if (this.#workerRun === workerRun) {
      this.#workerRun = undefined;
      this.#stopped.abort();
    }
  }

  /**
   * Starts the worker and runs until `stop` is called or the signal is aborted; drains in both cases.
   *
   * @throws {GaveUpError} A server returns a non-retryable error.
   */
  async run(options: SignalOptions = {}): Promise<void> {
    checkFields(options, { signal: "signal" }, RangeError);
    this.start();
    const workerRun = this.#current();
    const { signal } = options;
    try {
      await workerRun.until(() => workerRun.isStopped || (signal?.aborted ?? false), signal);
    } finally {
      await this.stop();
    }
  }

  /**
   * Runs until SIGTERM or SIGINT, then drains; a second signal ends the drain.
   *
   * @throws {GaveUpError} A server returns a non-retryable error.
   */
  async runForever(): Promise<void> {
    let isStopping = false;
    const onSignal = (): void => {
      const drainTimeoutMs = isStopping ? 0 : undefined;
      isStopping = true;
      void this.stop({ drainTimeoutMs });
    };
    process.on("SIGTERM", onSignal);
    process.on("SIGINT", onSignal);
    // Without a listener, a log line into a closed pipe would end the process and all its attempts.
    const outputs = [process.stdout, process.stderr];
    const ignore = (): void => undefined;
    outputs.forEach((output) => output.on("error", ignore));
    try {
      await this.run();
    } finally {
      process.off("SIGTERM", onSignal);
      process.off("SIGINT", onSignal);
      outputs.forEach((output) => output.off("error", ignore));
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  #current(): WorkerRun {
    if (this.#workerRun === undefined) {
      throw new ClosedError("the worker is not running");
    }
    return this.#workerRun;
  }
}
