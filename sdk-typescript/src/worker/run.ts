/**
 * One run of a worker: executes leases, reports their outcomes, and drains on stop.
 *
 * One object per start. What ends in one turn of the event loop is reported together. A handler
 * cannot be killed, so its slot is taken until it has really ended.
 */

import { AsyncResource } from "node:async_hooks";
import { setImmediate as nextTurn } from "node:timers/promises";

import { ClosedError, type CronoqError, GaveUpError } from "../errors.js";
import { FAILURE_INFO_SINCE } from "../failure-info.js";
import { capture } from "../feeds/capture.js";
import type { Output, StepRecord } from "../gen/cronoq/v1/workers.js";
import type { WorkerSettings } from "../options.js";
import type { Encoded } from "../payloads/codecs.js";
import type { LogLevel } from "../spec.js";
import { Dialer } from "../transport/channel.js";
import type { Endpoint } from "../transport/endpoint.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { clamped, monotonicMs } from "../util/clock.js";
import { randomFraction } from "../util/random.js";
import { textOf, traceOf } from "../util/thrown.js";
import { VERSION } from "../version.js";
import { Attempt } from "./attempt.js";
import { Backlog } from "./backlog.js";
import { WorkerConnection, type Listener } from "./connection.js";
import { Declarations } from "./declarations.js";
import { type Handler, type Handlers, isLoggedFailure, leftRunning } from "./handlers.js";
import type { Host, JournalLimits } from "./host.js";
import {
  type Failed,
  failedPermanently,
  MESSAGE_BYTES_MAX,
  nacked,
  type Outcome,
} from "./outcome.js";
import { ReconnectPolicy } from "./reconnect.js";
import { type RunningAttempt, Stop } from "./running-attempt.js";
import { type Ended, IDLE_BEAT_MS, PROTOCOL_VERSION, Session, type Stepped } from "./session.js";

// Tasks whose kind had no handler here, remembered so that the second time is the last.
const UNKNOWN_MAX = 1024;
// What a cancelled handler gets to clean up in before its attempt is reported anyway.
const STOP_GRACE_MS = 1_000;
const EMIT_TURN_MS = 10;
// How long the server gets to end a stream that this side has half-closed.
const END_MS = 2_000;
/** How long a stop waits for async hooks. */
const HOOKS_GRACE_MS = 5_000;
// Handlers that compute are started for so long before heartbeats and aborts get their turn.
const TURN_MS = 5;
// Waiting leases start one after another for so long before their reports get a turn. The server
// refills the backlog only for reports, and should do so before it is empty.
const REPORT_DELAY_MAX_MS = 1;

/** Handlers that have outlasted a worker's stop keep their slots in its next start (WP-11). */
export interface Leftovers {
  readonly runs: Set<RunningAttempt>;
  onEnd?: (() => void) | undefined;
}

/** One start of a worker, up to its stop. */
export class WorkerRun implements Listener, Host {
  readonly #settings: WorkerSettings;
  readonly #handlers: Handlers;
  readonly #connection: WorkerConnection;
  readonly session: Session;
  readonly codec: WorkerSettings["codec"];
  readonly logger: WorkerSettings["logger"];
  readonly onStopped = new Set<() => void>();
  readonly #backlog = new Backlog((run, reason) => {
    this.#end(run, run.unstarted(reason));
  });
  readonly #running = new Set<RunningAttempt>();
  readonly #leftovers: Leftovers;
  #ended: Ended[] = [];
  readonly #steps: Stepped[] = [];
  readonly #stoppingCell = new Int32Array(new SharedArrayBuffer(4));
  // What a handler schedules here must not inherit its async context, with its log and its span.
  readonly #scope = new AsyncResource("cronoq.worker");
  /** Of the present registration, once an attempt has asked. */
  #limits: JournalLimits | undefined;
  /** When the reports that are queued should go out; `Infinity` if there are none. */
  #flushDueAt = Infinity;
  /** Until when handlers may start without a pause for IO. */
  #turnEndsAt = 0;
  #isPaused = false;
  /** Attempts that have ended since the last wait for the stream's writes. */
  #unwritten = 0;
  readonly #unknown = new Set<bigint>();
  #waiters = new Set<() => void>();
  #stopping: Promise<void> | undefined;
  #drainEndsAt = 0;
  #hooksRunning = 0;
  #emitTurn: { beganAt: number; ended: Promise<void> } | undefined;
  failure: CronoqError | undefined;
  isStopped = false;

  constructor(settings: WorkerSettings, handlers: Handlers, leftovers: Leftovers) {
    this.#settings = settings;
    this.#leftovers = leftovers;
    this.#handlers = handlers;
    this.codec = settings.codec;
    this.logger = settings.logger;
    const register = {
      pool: settings.pool,
      slots: settings.slots,
      maxSlots: settings.slots,
      workerName: settings.name,
      protocolVersion: PROTOCOL_VERSION,
      labels: new Map(Object.entries(settings.labels)),
      resume: undefined,
      proposal: undefined,
      sdk: `typescript/${VERSION}`,
      kinds: handlers.declaredKinds(),
      columns: true,
      taskColumns: true,
      attachedReceipts: true,
      keepalives: true,
      knownKinds: [],
      schedules: handlers.schedules,
      declarations: [],
      scheduleDeclarations: [],
      reconnect: false,
      heartbeatMs: IDLE_BEAT_MS,
      prefetch: settings.prefetch,
    };
    this.session = new Session(register, settings.maxMessageBytes);
    this.session.onCodesLost = () => {
      settings.logger.warn(
        `this server drops the codes and details of failures; they need protocol ${FAILURE_INFO_SINCE}`,
      );
    };
    this.session.onPrefetchRefused = () => {
      settings.logger.warn(
        "this server does not prefetch, so the option prefetch has no effect; upgrade the server",
      );
    };
    this.session.onUndelivered = (taskId, message) => {
      this.logger.error(`task ${taskId} failed: ${message}`);
    };
    this.#connection = new WorkerConnection(
      this.session,
      new ReconnectPolicy(policySettings(settings, settings.endpoint), randomFraction),
      new Dialer(settings),
      settings.token,
      settings.connectTimeoutMs,
      this,
      settings.logger,
      new Declarations(handlers.definitions, handlers.scheduleDeclarations, settings),
    );
  }

  /** Starts connecting; returns at once. */
  start(): void {
    const { runs } = this.#leftovers;
    if (runs.size > 0) {
      this.logger.warn(`${runs.size} handlers from before the last stop still take slots`);
      this.session.setSlots(this.#slots);
      this.#leftovers.onEnd = () => {
        this.session.setSlots(this.#slots);
        this.#startWaiting();
      };
    }
    void this.#connection.run();
  }

  /** Without those that leftover handlers take. They may never return, so one always stays. */
  get #slots(): number {
    return Math.max(1, this.#settings.slots - this.#leftovers.runs.size);
  }

  // --- connection events ------------------------------------------------------------------------

  begin(runs: readonly RunningAttempt[]): void {
    if (this.#settings.prefetch === 0 && this.#backlog.isEmpty) {
      this.#turnEndsAt = monotonicMs() + TURN_MS;
    }
    this.#backlog.add(runs);
    this.#startWaiting();
  }

  stopAttempts(runs: readonly RunningAttempt[]): void {
    const waited = new Set(
      this.#backlog.giveBack("stopped before it began", (run) => run.isStopped()),
    );
    for (const run of runs) {
      if (waited.has(run) ? run.isPrefetched : !this.#running.has(run)) {
        continue; // There is no handler to stop (WP-104), or it has just ended.
      }
      this.logger.info(`task ${run.taskId}: handler asked to stop: ${run.stopText}`);
      this.#hook("onAbort", () =>
        this.#settings.hooks.onAbort?.(new Attempt(run, this), run.stopText),
      );
    }
  }

  connected(endpoint: string): void {
    this.#limits = undefined;
    this.#hook("onConnect", () => this.#settings.hooks.onConnect?.(endpoint));
    this.changed();
  }

  disconnected(endpoint: string, reason: string): void {
    this.logger.info(`disconnected from ${endpoint}: ${reason}`);
    this.#hook("onDisconnect", () => this.#settings.hooks.onDisconnect?.(endpoint, reason));
    this.changed();
  }

  redirected(endpoint: string, refused: string): void {
    if (refused === "") {
      this.logger.info(`redirected to ${endpoint}`);
    } else {
      this.logger.warn(`redirect not followed: ${refused}`);
    }
    this.#hook("onRedirect", () => this.#settings.hooks.onRedirect?.(endpoint, refused));
  }

  gaveUp(code: string, message: string): void {
    this.logger.error(`giving up: ${code}: ${message}`);
    this.failure = new GaveUpError(`${code}: ${message}`, { details: { code } });
    this.#backlog.giveBackPrefetched("the worker gave up"); // No server would take their results.
    this.changed();
  }

  changed(): void {
    const waiters = this.#waiters;
    this.#waiters = new Set();
    for (const wake of waiters) {
      wake();
    }
  }

  /** A hook is the user's; its fault must not end the worker. */
  #hook(name: string, call: () => unknown): void {
    // One promise for both: a hook that throws, and an async one that rejects.
    this.#hooksRunning += 1;
    void new Promise((resolve) => {
      resolve(call());
    })
      .catch((error: unknown) => {
        this.logger.error(`hook ${name} failed: ${textOf(error)}`);
      })
      .finally(() => {
        this.#hooksRunning -= 1;
        this.changed();
      });
  }

  // --- calls of attempts ------------------------------------------------------------------------

  noteProgress(): void {
    this.#scope.runInAsyncScope(() => {
      this.#connection.noteProgress();
    });
  }

  get limits(): JournalLimits {
    return (this.#limits ??= { ...this.session.limits, stopping: this.#stoppingCell });
  }

  record(run: RunningAttempt, record: StepRecord): Promise<void> {
    return new Promise((onDurable) => {
      this.#steps.push([run, { type: "recorded", record, onDurable }]);
      this.#flushSoon();
    });
  }

  log(run: RunningAttempt, text: string, level: LogLevel): void {
    this.session.feeds.log(run, text, level);
  }

  async emit(run: RunningAttempt, chunk: Encoded): Promise<void> {
    await this.session.feeds.emit(run, chunk);
    // A loop that awaits only this would hold up heartbeats, aborts and other handlers.
    this.#emitTurn ??= { beganAt: monotonicMs(), ended: this.#endEmitTurn() };
    if (monotonicMs() - this.#emitTurn.beganAt >= EMIT_TURN_MS) {
      await this.#emitTurn.ended;
    }
  }

  async #endEmitTurn(): Promise<void> {
    await nextTurn();
    this.#emitTurn = undefined;
  }

  fetchOutput(lease: bigint, taskId: bigint): Promise<Output> {
    return this.#connection.fetchOutput(lease, taskId);
  }

  // --- running ----------------------------------------------------------------------------------

  /** WP-11: starts what waits while there are slots, some at a time: handlers may compute. */
  #startWaiting(): void {
    if (this.#isPaused || this.#backlog.isEmpty) {
      return;
    }
    let now = monotonicMs();
    while (now < this.#turnEndsAt && !this.#mustWriteFirst()) {
      const run = this.#running.size < this.#slots ? this.#backlog.next(now) : undefined;
      if (run === undefined) {
        return;
      }
      this.#start(run);
      now = monotonicMs();
    }
    void this.#pauseForIo();
  }

  /**
   * WP-101: the server starts a timeout at the report that frees the slot, and a handler that
   * computes would keep that report from leaving.
   */
  #mustWriteFirst(): boolean {
    const run = this.#backlog.first;
    const free = this.#slots - this.#running.size;
    const isTimed = run?.isPrefetched === true && run.message.timeoutS !== undefined;
    return isTimed && free > 0 && free <= this.#unwritten;
  }

  /** Reads aborts and writes reports before the next handler can block the event loop. */
  async #pauseForIo(): Promise<void> {
    if (this.#isPaused || this.#backlog.isEmpty) {
      return;
    }
    this.#isPaused = true;
    // A report ahead of the overdue leases would be answered with tasks that overtake them.
    this.session.cork();
    await nextTurn();
    await nextTurn(); // Only between two turns are the sockets sure to be polled.
    this.#backlog.giveBackOverdue(monotonicMs());
    this.#flush();
    const awaited = this.#mustWriteFirst() ? this.#unwritten : 0;
    this.session.uncork(awaited > 0);
    if (awaited > 0) {
      await this.#connection.written();
      this.#unwritten -= awaited;
    }
    await nextTurn();
    this.#isPaused = false;
    this.#turnEndsAt = monotonicMs() + TURN_MS;
    this.#startWaiting();
  }

  #start(run: RunningAttempt): void {
    const handler = this.#handlers.find(run.message.kind);
    if (handler === undefined) {
      this.#end(run, this.#unknownKind(run));
      return;
    }
    this.#running.add(run);
    const running =
      run.message.journal > 0 && run.entries.length === 0
        ? this.#resume(handler, run)
        : handler.run(new Attempt(run, this), run);
    void running.then((outcome) => {
      this.#running.delete(run);
      if (this.#leftovers.runs.delete(run)) {
        this.#leftovers.onEnd?.();
      }
      this.#end(run, outcome);
      // WP-101. Handlers that never wait would not let the event loop turn.
      this.#turnEndsAt = Math.min(this.#turnEndsAt, this.#flushDueAt);
      this.#startWaiting();
    });
  }

  /** WP-50: fetches a journal that was too large to come with its lease. */
  async #resume(handler: Handler, run: RunningAttempt): Promise<Outcome> {
    try {
      run.load(await this.#connection.fetchJournal(run));
      run.signal.throwIfAborted();
    } catch (error) {
      const reason = `cannot fetch the journal: ${textOf(error)}`;
      if (!run.isStopped()) {
        this.logger.warn(`task ${run.taskId}: ${reason}`);
      }
      return nacked(reason);
    }
    return await handler.run(new Attempt(run, this), run);
  }

  /** WP-13: given back the first time, since another worker may know it; permanent the second. */
  #unknownKind(run: RunningAttempt): Outcome {
    const text = `no handler for kind '${run.message.kind}'`;
    if (this.#unknown.has(run.taskId)) {
      return failedPermanently(text);
    }
    this.#unknown.add(run.taskId);
    if (this.#unknown.size > UNKNOWN_MAX) {
      const [oldest = 0n] = this.#unknown;
      this.#unknown.delete(oldest);
    }
    return nacked(text);
  }

  #end(run: RunningAttempt, ended: Outcome): void {
    const { feeds } = this.session;
    const outcome = this.session.sendable(run, ended);
    if (outcome.type === "failed" && outcome.snoozed !== true) {
      this.#logFailure(run, outcome);
    }
    if (isLoggedFailure(run, ended) && (capture.current !== undefined || feeds.hasLogged(run))) {
      feeds.log(run, traceOf(run.thrown ?? ended.message), "error"); // WP-61
    }
    run.end();
    this.#unwritten += 1;
    this.#ended.push([run, ended]);
    this.#flushSoon();
  }

  /** A failure that ends the task is an error, where error trackers look. */
  #logFailure(run: RunningAttempt, { details, message, permanent }: Failed): void {
    const task = `task ${run.taskId} (${run.message.kind})`;
    const trace = cutTrace(traceOf(run.thrown ?? message));
    if (permanent || details?.isLast === true) {
      this.logger.error(`${task} failed: ${trace}`);
    } else if (!run.isStopped()) {
      this.logger.warn(`attempt ${run.message.attempt} of ${task} failed: ${trace}`);
    }
  }

  #flushSoon(): void {
    if (this.#flushDueAt === Infinity) {
      this.#flushDueAt = monotonicMs() + REPORT_DELAY_MAX_MS;
      setImmediate(() => {
        this.#scope.runInAsyncScope(() => {
          this.#flush();
        });
      });
    }
  }

  /** WP-20: reports all that ended since the last turn. */
  #flush(): void {
    this.#flushDueAt = Infinity;
    const ended = this.#ended;
    this.#ended = [];
    this.session.report(ended, monotonicMs(), this.#steps.splice(0));
    if (this.#stopping !== undefined) {
      this.changed();
    }
  }

  // --- stopping ---------------------------------------------------------------------------------

  /** Waits until a condition holds; throws if the worker ends first. */
  async until(isTrue: () => boolean, signal?: AbortSignal): Promise<void> {
    while (!isTrue()) {
      signal?.throwIfAborted();
      if (this.failure !== undefined) {
        throw this.failure;
      }
      if (this.isStopped) {
        throw new ClosedError("the worker was stopped");
      }
      await this.#change(undefined, signal);
    }
  }

  /** WP-40: stops once; the shortest timeout wins. */
  stop(drainTimeoutMs: number): Promise<void> {
    const endsAt = monotonicMs() + drainTimeoutMs;
    if (this.#stopping === undefined || endsAt < this.#drainEndsAt) {
      this.#connection.limitDelays(endsAt);
    }
    if (this.#stopping === undefined) {
      this.#drainEndsAt = endsAt;
      this.#stopping = this.#stop();
    } else if (endsAt < this.#drainEndsAt) {
      this.#drainEndsAt = endsAt;
      this.changed();
    }
    return this.#stopping;
  }

  async #stop(): Promise<void> {
    this.session.drain();
    Atomics.store(this.#stoppingCell, 0, 1);
    if (this.failure !== undefined) {
      // No server takes what handlers come to, so nothing is worth waiting for.
      this.#drainEndsAt = monotonicMs();
    }
    this.#backlog.giveBack("worker is stopping", () => true); // WP-41, WP-103
    await this.#untilDrained(() => this.#hasNothingToRun());
    if (this.#running.size > 0) {
      await this.#stopRest();
    }
    this.#drainEndsAt = Math.max(this.#drainEndsAt, monotonicMs() + STOP_GRACE_MS);
    this.#connection.close();
    // Leases may be on their way already; they go back unused only after SetSlots(0).
    await this.#briefly(() => !this.#connection.isRegistering);
    await this.#untilDrained(() => this.session.isSettled || this.#connection.isOver); // WP-43
    await this.#briefly(() => this.session.feeds.isSettled);
    await this.#closeConnection();
    await this.#connection.sayGoodbye(END_MS);
    await this.#briefly(() => this.#hooksRunning === 0, HOOKS_GRACE_MS); // The program may end now.
    this.#leftovers.onEnd = undefined;
    this.#running.forEach((run) => this.#leftovers.runs.add(run));
    this.isStopped = true;
    for (const callback of this.onStopped) {
      callback();
    }
    this.changed();
  }

  #hasNothingToRun(): boolean {
    return this.#running.size === 0 && this.#ended.length === 0;
  }

  /** Waits for a fact, at most until the drain's end, which a second stop may draw nearer. */
  async #untilDrained(isTrue: () => boolean): Promise<void> {
    while (!isTrue() && monotonicMs() < this.#drainEndsAt) {
      await this.#change(this.#drainEndsAt);
    }
  }

  /** Waits until something has changed, or until an instant. */
  #change(until?: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        removeAbortCallback(signal, wake);
        this.#waiters.delete(wake);
        resolve();
      };
      const timer =
        until === undefined
          ? undefined
          : setTimeout(wake, clamped(Math.ceil(until - monotonicMs())));
      addAbortCallback(signal, wake);
      this.#waiters.add(wake);
    });
  }

  /** WP-42: at the drain timeout, stops handlers and reports those that do not end. */
  async #stopRest(): Promise<void> {
    this.stopAttempts(this.session.stopAttempts(Stop.STOPPED));
    this.#drainEndsAt = monotonicMs() + STOP_GRACE_MS;
    await this.#untilDrained(() => this.#hasNothingToRun());
    const rest = this.session.openAttempts();
    if (rest.length > 0) {
      const tasks = rest.map((run) => run.taskId).join(", ");
      this.logger.warn(
        `handlers of tasks ${tasks} do not end: they ignore attempt.signal. The tasks were given ` +
          "back, but the handlers may keep this process alive; pass the signal to what they " +
          "await, or call process.exit() once the worker has stopped",
      );
      this.session.report(
        rest.map((run) => [run, leftRunning(run)]),
        monotonicMs(),
      );
    }
  }

  /** WP-44. */
  async #closeConnection(): Promise<void> {
    const unconfirmed = this.session.unconfirmedTasks();
    if (unconfirmed.length > 0) {
      const tasks = unconfirmed.join(", ");
      this.logger.warn(`stopped before the server confirmed tasks ${tasks}`);
    }
    this.#connection.halfClose();
    await this.#briefly(() => this.#connection.isEnded);
    if (!this.#connection.isEnded) {
      this.#connection.abandon();
      await this.#briefly(() => this.#connection.isEnded);
    }
  }

  /** Waits for something that takes the server one round trip. */
  async #briefly(isTrue: () => boolean, mostMs = END_MS): Promise<void> {
    const endsAt = monotonicMs() + mostMs;
    while (!isTrue() && monotonicMs() < endsAt) {
      await this.#change(endsAt);
    }
  }
}

function policySettings(
  settings: WorkerSettings,
  endpoint: Endpoint,
): ConstructorParameters<typeof ReconnectPolicy>[0] {
  return {
    endpoint,
    hasToken: settings.token !== undefined,
    insecureRedirectHttp: settings.insecureRedirectHttp,
    backoffInitialMs: settings.backoff.initialMs,
    backoffMaxMs: settings.backoff.maximumMs,
    sessionResetMs: settings.sessionResetMs,
  };
}

/** Drops the middle of a huge trace, since the stack follows the message. */
function cutTrace(trace: string): string {
  const half = MESSAGE_BYTES_MAX / 2;
  return trace.length <= MESSAGE_BYTES_MAX
    ? trace
    : `${trace.slice(0, half)} … (cut) … ${trace.slice(-half)}`.toWellFormed();
}
