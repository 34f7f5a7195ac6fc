/**
 * The client and its calls.
 *
 * Every call has a deadline (60 s by default) that includes its retries; waits have none unless
 * given.
 */

import {
  isDefinition,
  type PayloadArguments,
  type TaskDefinition,
  type TaskTypes,
} from "../definition.js";
import {
  ClosedError,
  CronoqError,
  InvalidFieldError,
  OutputUnavailableError,
  TaskFailedError,
} from "../errors.js";
import type { Logger } from "../logger.js";
import {
  type Chunk,
  type FollowOptions,
  type LogLine,
  type LogsOptions,
  readChunks,
  readLogs,
} from "../feeds/reader.js";
import { BulkAction as WireAction, SubmitMode, TasksService } from "../gen/cronoq/v1/tasks.js";
import { type ClientOptions, clientSettings, FOREVER_MS, type Submission } from "../options.js";
import { decodeOutput, type Encoded, encodeWith, signalType } from "../payloads/codecs.js";
import { validated, withSnapshot } from "../payloads/outgoing.js";
import { type WithSchema, decodeValidated, type Schema } from "../payloads/schema.js";
import {
  type BulkAction,
  isTerminal,
  type ListFilter,
  newKey,
  type Target,
  type TaskFilter,
  type TaskOptions,
  type TaskSpec,
  TaskStatus,
} from "../spec.js";
import { Connection } from "../transport/channel.js";
import {
  checkedId,
  isSearch,
  numberOf,
  readDetail,
  readInfo,
  readRedrive,
  taskIdOf,
  writeFilter,
  writeListFilter,
  writeRedrive,
  writeReschedule,
  writeRef,
  writeSpec,
} from "../transport/convert.js";
import { copyOptions } from "../transport/inherited.js";
import { admittedOf, columnsOf, rowsOf, TaskSplitter } from "../transport/submit-columns.js";
import { addAbortCallback, interruptible, removeAbortCallback } from "../util/abort.js";
import { checkFields, warnIfUnread } from "../util/fields.js";
import type {
  BulkOutcome,
  CancelOutcome,
  RedriveOutcome,
  RescheduleOutcome,
  StatusEvent,
  TaskDetail,
  TaskInfo,
  TaskResult,
} from "../views.js";
import {
  BULK_OPTIONS,
  type BulkOptions,
  CALL_OPTIONS,
  type CallOptions,
  CANCEL_OPTIONS,
  type CancelOptions,
  LIST_OPTIONS,
  type ListOptions,
  REDRIVE_MANY_OPTIONS,
  REDRIVE_OPTIONS,
  RESCHEDULE_MANY_OPTIONS,
  RESCHEDULE_OPTIONS,
  type RescheduleManyOptions,
  type RescheduleOptions,
  type RedriveManyOptions,
  type RedriveOptions,
  type ResultOptions,
  type SendSignalOptions,
  SIGNAL_OPTIONS,
  type WaitOptions,
  WATCH_OPTIONS,
  type WatchOptions,
} from "./call-options.js";
import { validatedInTime } from "./bounded.js";
import { Caller } from "./calls.js";
import { SubmitCoalescer, TaskGroup } from "./coalesce.js";
import type { Member } from "./pool-batcher.js";
import { SequencePlaces } from "./gaps.js";
import { inPages, TaskPages } from "./pages.js";
import type { Admitted } from "./pending-submit.js";
import { KindCalls } from "./kind-calls.js";
import { observed } from "./submit-hook.js";
import { TaskHandle, TypedTaskHandle } from "./task-handle.js";
import { Turns } from "./turns.js";
import { bounded, type LiveCheck, SharedWaits } from "./waits.js";
import { watchEvents } from "./watch.js";

const OUTBOX_POLL_MS = 100;
const NOTHING = new Uint8Array(0);

/**
 * A client of one cronoq server (or of the balancer in front of several).
 *
 * `close()` it at the end, or use `await using`. All methods reject with subclasses of
 * `CronoqError`, or with the reason of an aborted signal.
 */
export class Client extends KindCalls implements AsyncDisposable {
  readonly #submits: SubmitCoalescer;
  readonly #waits: SharedWaits;
  readonly #turns = new Turns();

  /**
   * Makes a client; nothing is sent before its first call.
   *
   * @throws {EndpointError} The endpoint cannot be read.
   * @throws {RangeError} An option is out of its range.
   */
  constructor(options: ClientOptions = {}) {
    const settings = clientSettings(options);
    super(new Caller(settings, new Connection(settings)));
    this.#submits = new SubmitCoalescer(this.caller);
    this.#waits = new SharedWaits(this.caller);
  }

  /** Ends every call that is in flight and closes the connection; may be called again. */
  close(): void {
    this.isClosed = true;
    const reason = new ClosedError("the client is closed");
    this.#submits.close(reason);
    this.#waits.close(reason);
    this.caller.close(reason);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
    await Promise.resolve();
  }

  // --- submitting -------------------------------------------------------------------------------

  /**
   * Submits one task; concurrent submits share requests.
   *
   * @param task A definition, a kind, or a whole spec (then without payload and its options).
   * @param payload Value for the handler.
   * @returns The handle, once the task is acknowledged durably.
   * @throws {UnavailableError} No server answered; without a key the outcome may be unknown.
   * @throws {QueueFullError} There was no room before the deadline.
   * @throws {InvalidRequestError} The task is refused.
   */
  submit<T extends TaskTypes>(
    task: TaskDefinition<T>,
    ...args: PayloadArguments<T, TaskOptions & CallOptions>
  ): Promise<TypedTaskHandle<T["result"]>>;
  submit(task: TaskSpec, options?: CallOptions): Promise<TaskHandle>;
  submit(kind: string, payload?: unknown, options?: TaskOptions & CallOptions): Promise<TaskHandle>;
  // TypeScript 7 reports a wrong call against the last overload alone.
  submit<T extends TaskTypes>(
    task: TaskDefinition<T> | string,
    ...args: PayloadArguments<T, TaskOptions & CallOptions>
  ): Promise<TaskHandle>;
  async submit(
    task: string | TaskSpec | TaskDefinition,
    second?: unknown,
    third: TaskOptions & CallOptions = {},
  ): Promise<TaskHandle> {
    warnIfUnread(third, "options");
    const {
      callDeadlineMs = third.callDeadlineMs,
      signal = third.signal,
      ...taskOptions
    } = copyOptions(third, isDefinition(task) ? task.defaults : undefined);
    if (isDefinition(task)) {
      const handle = await this.submit(task.spec(second, taskOptions), { callDeadlineMs, signal });
      return new TypedTaskHandle(this, handle, (options) => this.result(task, handle, options));
    }
    const isKind = typeof task === "string";
    const options = isKind ? { callDeadlineMs, signal } : ((second ?? {}) as CallOptions);
    const spec = isKind ? { ...taskOptions, kind: task, payload: second } : task;
    checkFields(options, CALL_OPTIONS);
    if (this.caller.settings.onSubmit === undefined) {
      return await this.#submit(this.#traced(spec), options);
    }
    return await this.#watched("submit", [spec], async (submission) => {
      const handle = await this.#submit(this.#traced(spec, submission), options);
      submission.taskIds = [handle.id];
      return handle;
    });
  }

  async #submit(spec: TaskSpec, options: CallOptions): Promise<TaskHandle> {
    const { signal } = options;
    signal?.throwIfAborted();
    const endsAt = this.endsAt(options.callDeadlineMs);
    const key = spec.key ?? ""; // The caller may reuse the spec before the answer.
    const ready = validated(spec, this.caller.settings.codec);
    const member =
      ready instanceof Promise || this.#turns.isWaiting(spec.sequence)
        ? await this.#enqueueInTurn(spec.sequence, ready, endsAt, signal)
        : this.#submits.enqueue(ready, endsAt);
    const admitted = await this.#settled(member, signal);
    return new TaskHandle(this, admitted.id, key, admitted.duplicate);
  }

  #enqueueInTurn(
    sequence: string | undefined,
    ready: TaskSpec | Promise<TaskSpec>,
    endsAt: number,
    signal: AbortSignal | undefined,
  ): Promise<Member> {
    const kept = ready instanceof Promise ? ready : withSnapshot(ready, this.caller.settings.codec);
    // Bounded twice: a caller that gives up waits for no earlier submit, and holds up no later one.
    const own = validatedInTime(Promise.resolve(kept), endsAt, signal);
    const turn = this.#turns.take(sequence, own, (valid) => {
      signal?.throwIfAborted();
      this.endsAt(undefined); // Throws when the client was closed meanwhile.
      return this.#submits.enqueue(valid, endsAt);
    });
    return validatedInTime(turn, endsAt, signal);
  }

  /** Notifies the program's hook, if there is one, when a submission begins and how it ends. */
  async #watched<T>(
    operation: Submission["operation"],
    tasks: readonly TaskSpec[],
    submit: (submission: Submission) => Promise<T>,
  ): Promise<T> {
    const submission: Submission = { operation, tasks, taskIds: [] };
    const { onSubmit, logger } = this.caller.settings;
    return await observed(onSubmit, submission, logger, submit);
  }

  async #settled(member: Member, signal: AbortSignal | undefined): Promise<Admitted> {
    // JavaScript callers may pass null.
    if (!signal) {
      return await member.promise;
    }
    const onAbort = (): void => {
      this.#submits.forget(member, signal.reason);
    };
    addAbortCallback(signal, onAbort);
    if (signal.aborted) {
      onAbort(); // It came while the task was being queued.
    }
    try {
      return await member.promise;
    } finally {
      removeAbortCallback(signal, onAbort);
    }
  }

  #traced(spec: TaskSpec | null, submission?: Submission): TaskSpec {
    if (typeof spec !== "object" || spec === null) {
      throw new InvalidFieldError("task: must be an object");
    }
    if (spec.traceContext !== undefined) {
      return spec;
    }
    const traceContext = submission?.traceContext ?? this.caller.settings.traceContext?.();
    return traceContext === undefined ? spec : { ...copyOptions(spec), traceContext };
  }

  /**
   * Submits many tasks, independently: some may be refused while others are admitted. The tasks of a
   * sequence are admitted in order; one that is refused stops only the later ones with
   * `holdOnFailure`, which get a `PredecessorRefusedError`.
   *
   * An array or a set may be reused at once; leave the specs in it unchanged until the call ends.
   *
   * @returns Per task, in order, its handle or the error that refused it.
   */
  async submitMany(
    tasks: Iterable<TaskSpec>,
    options: CallOptions = {},
  ): Promise<(TaskHandle | CronoqError)[]> {
    checkFields(options, CALL_OPTIONS);
    // The caller may empty its buffer while a long list is being sent. Generators stay lazy.
    const given =
      Array.isArray(tasks) || tasks instanceof Set ? Array.from<TaskSpec>(tasks) : tasks;
    const taken: TaskSpec[] = [];
    return await this.#watched("submit_many", taken, async (submission) => {
      const results = await this.#submitEach(given, taken, submission, options);
      submission.taskIds = results.map((one) => (one instanceof CronoqError ? 0n : one.id));
      return results;
    });
  }

  async #submitEach(
    tasks: Iterable<TaskSpec>,
    taken: TaskSpec[],
    submission: Submission,
    options: CallOptions,
  ): Promise<(TaskHandle | CronoqError)[]> {
    const isWatched = this.caller.settings.onSubmit !== undefined;
    const endsAt = this.endsAt(options.callDeadlineMs);
    const { signal } = options;
    const places: { readonly key: string; readonly place: Member | CronoqError }[] = [];
    const group = new TaskGroup();
    const sequences = new SequencePlaces();
    let late: CronoqError | undefined;
    const onAbort = (): void => {
      for (const { place } of places) {
        if (!(place instanceof CronoqError)) {
          this.#submits.forget(place, signal?.reason);
        }
      }
    };
    addAbortCallback(signal, onAbort);
    try {
      for (const task of tasks) {
        signal?.throwIfAborted();
        if (isWatched) {
          taken.push(task);
        }
        const preparing = late ?? this.#prepared(task, submission, endsAt, signal);
        const place = preparing instanceof Promise ? await preparing : preparing;
        signal?.throwIfAborted(); // It may have been while a schema was awaited.
        const inSequence = sequences.add(task, places.length);
        if (place instanceof CronoqError) {
          inSequence?.noteFailure(place);
        } else {
          place.place = inSequence;
        }
        places.push({ key: place instanceof CronoqError ? "" : (task.key ?? ""), place });
        if (place instanceof CronoqError) {
          continue;
        }
        const isFull = !group.fits(place);
        if (isFull) {
          group.isSplit = true;
          await group.flush(this.caller);
        }
        group.add(place);
        if (isFull && this.#submits.hasBacklog) {
          late = await this.#submits.room(endsAt, signal);
        }
      }
      await group.flush(this.caller);
      const results = await Promise.all(places.map(({ key, place }) => this.#handle(key, place)));
      if (results.includes(signal?.reason as CronoqError)) {
        signal?.throwIfAborted(); // Another call's error is no refusal of these tasks.
      }
      return results;
    } finally {
      await group.flush(this.caller); // What an iterator yielded before it threw.
      removeAbortCallback(signal, onAbort);
    }
  }

  /** Returns a promise only if the task's schema is asynchronous. */
  #prepared(
    task: TaskSpec,
    submission: Submission,
    endsAt: number,
    signal: AbortSignal | undefined,
  ): Member | CronoqError | Promise<Member | CronoqError> {
    try {
      const ready = validated(this.#traced(task, submission), this.caller.settings.codec);
      return ready instanceof Promise
        ? validatedInTime(ready, endsAt, signal)
            .then((valid) => {
              this.endsAt(undefined); // Throws when the client was closed meanwhile.
              return this.#submits.prepare(valid, endsAt);
            })
            .catch(refusalOf)
        : this.#submits.prepare(ready, endsAt);
    } catch (error) {
      return refusalOf(error);
    }
  }

  async #handle(key: string, place: Member | CronoqError): Promise<TaskHandle | CronoqError> {
    if (place instanceof CronoqError) {
      return place;
    }
    try {
      const { duplicate, id } = await place.promise;
      return new TaskHandle(this, id, key, duplicate);
    } catch (error) {
      if (error instanceof CronoqError) {
        return error;
      }
      throw error;
    }
  }

  /**
   * Submits tasks atomically: all are admitted, or none and the error names the index. They may
   * depend on each other's keys in any order.
   */
  async submitBatch(tasks: readonly TaskSpec[], options: CallOptions = {}): Promise<TaskHandle[]> {
    if (!("length" in tasks || "size" in tasks)) {
      // A generator could change a payload that it has yielded before the batch is encoded.
      throw new InvalidFieldError("tasks: must be an array");
    }
    const given = [...tasks]; // The caller may empty its buffer before the answer.
    return await this.#watched("submit_batch", given, async (submission) => {
      const handles = await this.#submitBatch(given, submission, options);
      submission.taskIds = handles.map((handle) => handle.id);
      return handles;
    });
  }

  async #submitBatch(
    tasks: readonly TaskSpec[],
    submission: Submission,
    options: CallOptions,
  ): Promise<TaskHandle[]> {
    const { codec } = this.caller.settings;
    const splitter = new TaskSplitter();
    checkFields(options, CALL_OPTIONS);
    const endsAt = this.endsAt(options.callDeadlineMs);
    const valid = [...tasks];
    let hasWaited = false;
    for (const [index, task] of valid.entries()) {
      const ready = validated(task, codec);
      if (ready instanceof Promise && !hasWaited) {
        hasWaited = true; // From here on, the caller may change the other tasks.
        ready.catch(() => undefined); // A snapshot may throw first.
        for (const [at, other] of valid.entries()) {
          if (at !== index && Object(other) === other) {
            valid[at] = withSnapshot(other, codec);
          }
        }
      }
      valid[index] =
        ready instanceof Promise ? await validatedInTime(ready, endsAt, options.signal) : ready;
    }
    const split = valid.map((task) =>
      splitter.split(
        writeSpec(this.#traced(task, submission), codec),
        task.skipKindDefaults !== true,
      ),
    );
    this.endsAt(undefined); // Throws when the client was closed meanwhile.
    const plan = {
      // With a key on each, a repetition finds the tasks of the first try.
      idempotent: split.every((task) => task.spec.key !== ""),
      endsAt,
      signal: options.signal,
    };
    const { submitBatch, submitTasks } = TasksService;
    const admitted = await this.caller.submitEitherWay<Admitted[]>(
      split,
      async () =>
        admittedOf(await this.caller.call(submitTasks, columnsOf(split, SubmitMode.BATCH), plan)),
      async () => (await this.caller.call(submitBatch, rowsOf(split), plan)).tasks,
    );
    return admitted.map(
      ({ duplicate, id }, index) =>
        new TaskHandle(this, id, split[index]?.spec.key ?? "", duplicate),
    );
  }

  // --- looking ----------------------------------------------------------------------------------

  /** Returns a task's current state, by id or key. */
  async get(target: Target, options: CallOptions = {}): Promise<TaskInfo> {
    return readInfo(await this.call(TasksService.get, { task: writeRef(target) }, options));
  }

  /**
   * Returns all that is known about a task: spec, payload, attempts, parents, children.
   *
   * @throws {UnsupportedError} The server is too old for it.
   */
  async detail(target: Target, options: CallOptions = {}): Promise<TaskDetail> {
    const request = { task: writeRef(target) };
    return readDetail(await this.call(TasksService.describe, request, options));
  }

  /** Lists tasks in id order; iterate over it with `for await`. */
  list(wanted: ListFilter = {}, options: ListOptions = {}): TaskPages {
    checkFields(options, LIST_OPTIONS);
    this.endsAt(undefined); // Throws when the client is closed.
    const request = {
      ...writeListFilter(wanted),
      after: checkedId(options.after ?? 0n, "after"),
      limit: options.pageSize ?? 0,
      newestFirst: options.newestFirst ?? false,
      payloadPreviews: false,
    };
    return new TaskPages(this.caller, request, this.caller.settings.deadlineMs, options.signal);
  }

  /**
   * Watches status changes; reconnects and resumes by itself, forever. Iterate over it with `for
   * await`.
   *
   * Terminal events are delivered at least once; other transitions may be missed across a
   * reconnection. With an older server that has no cursors, the watch restarts instead of resuming.
   *
   * @throws {CursorUnknownError} The server cannot resume from that cursor.
   */
  watch(options: WatchOptions = {}): AsyncGenerator<StatusEvent, void, undefined> {
    checkFields(options, WATCH_OPTIONS);
    this.endsAt(undefined); // Throws when the client is closed.
    const request = {
      pools: [...(options.pools ?? [])],
      ids: (options.ids ?? []).map((id) => taskIdOf(id, "ids")),
      keys: [...(options.keys ?? [])],
      allTransitions: options.allTransitions ?? false,
      afterCursor: Buffer.from(options.afterCursor ?? NOTHING),
      bookmarks: true,
      ageMs: 0n,
      firstTryUnixNs: 0n,
    };
    const { signal } = options;
    return interruptible((link) => watchEvents(this.caller, request, link(signal)));
  }

  /**
   * Reads the chunks that a task's handler emits, through retries and reconnects, until the task
   * has ended. Iterate over it with `for await`.
   *
   * @throws {UnsupportedError} The server is too old, or has feeds disabled.
   */
  follow<T = unknown>(
    target: Target,
    options: WithSchema<FollowOptions<T>, T> = {},
  ): AsyncGenerator<Chunk<T>, void, undefined> {
    return interruptible((link) => readChunks(this.caller, target, options, link));
  }

  /** Reads the log lines of a task's attempts. Iterates and throws as `follow` does. */
  logs(target: Target, options: LogsOptions = {}): AsyncGenerator<LogLine, void, undefined> {
    return interruptible((link) => readLogs(this.caller, target, options, link));
  }

  // --- waiting ----------------------------------------------------------------------------------

  /**
   * Waits until a task has ended with any status; concurrent waits share streams.
   *
   * @throws {WaitTimeoutError} The task had not ended by then.
   * @throws {TaskUnknownError} There is no such task.
   */
  async wait(target: Target, options: WaitOptions = {}): Promise<TaskResult> {
    this.endsAt(undefined); // Throws when the client is closed.
    const task = typeof target === "string" ? target : taskIdOf(target, "task");
    const hasLive = this.#liveCheck([task]);
    return await bounded(`task ${task} has not ended`, options, hasLive, async (signal) => {
      // Shared streams answer by id.
      const id = typeof task === "string" ? await this.#idOfKey(task, signal) : task;
      return await this.#waitForId(id, signal);
    });
  }

  #liveCheck(targets: readonly Target[]): LiveCheck {
    return async (signal) => {
      for (const target of targets) {
        if (!isTerminal((await this.get(target, { signal })).status)) {
          return true;
        }
      }
      return false;
    };
  }

  /** A task has no id while its row waits in an outbox. */
  async #idOfKey(key: string, signal: AbortSignal | undefined): Promise<bigint> {
    for (;;) {
      const { id } = await this.get(key, { callDeadlineMs: FOREVER_MS, signal });
      if (id !== 0n) {
        return id;
      }
      await this.caller.pause(OUTBOX_POLL_MS, signal);
    }
  }

  async #waitForId(id: bigint, signal: AbortSignal | undefined): Promise<TaskResult> {
    signal?.throwIfAborted(); // It may have been while the key was looked up.
    const waiter = this.#waits.begin(id);
    const onAbort = (): void => {
      this.#waits.forget(id, waiter);
      waiter.reject(signal?.reason);
    };
    addAbortCallback(signal, onAbort);
    try {
      return await waiter.promise;
    } finally {
      removeAbortCallback(signal, onAbort);
    }
  }

  /**
   * Waits until all of the tasks have ended and returns their results in order.
   *
   * @throws {WaitTimeoutError} Some had not ended by then.
   * @throws {TaskUnknownError} One of them does not exist.
   */
  async waitMany(
    targets: Iterable<Exclude<Target, string>>,
    options: WaitOptions = {},
  ): Promise<TaskResult[]> {
    this.endsAt(undefined); // Throws when the client is closed.
    const ids = [...targets].map((target) => taskIdOf(target, "tasks"));
    const hasLive = this.#liveCheck(ids);
    return await bounded("some tasks have not ended", options, hasLive, async (signal) => {
      const waiters = ids.map((id) => [id, this.#waits.begin(id)] as const);
      const forgetAll = (): void => {
        for (const [id, waiter] of waiters) {
          this.#waits.forget(id, waiter);
          waiter.reject(signal?.reason ?? new ClosedError("another wait failed"));
        }
      };
      addAbortCallback(signal, forgetAll);
      try {
        return await Promise.all(waiters.map(([, waiter]) => waiter.promise));
      } finally {
        removeAbortCallback(signal, forgetAll);
        forgetAll();
      }
    });
  }

  /**
   * Waits for a task to succeed and returns its output; with its definition, typed and validated.
   *
   * @throws {TaskFailedError} The task ended otherwise.
   * @throws {OutputUnavailableError} It succeeded, but the output is no longer kept.
   * @throws {PayloadError} The output is not what is wanted.
   * @throws {WaitTimeoutError} The task had not ended by then.
   */
  result<T extends TaskTypes>(
    task: TaskDefinition<T>,
    target: Target,
    options?: WaitOptions,
  ): Promise<T["result"]>;
  result<Result>(
    target: TypedTaskHandle<Result>,
    options?: WaitOptions & { readonly as?: undefined },
  ): Promise<Result>;
  result<T = unknown>(target: Target, options?: WithSchema<ResultOptions<T>, T>): Promise<T>;
  async result(
    first: Target | TaskDefinition,
    second?: Target | WithSchema<ResultOptions<unknown>, unknown>,
    third?: WaitOptions,
  ): Promise<unknown> {
    if (isDefinition(first)) {
      const output = outputOf(await this.wait(second as Target, third));
      return await decodeValidated(this.caller.settings.codec, output, first.schemas.result);
    }
    const options = (second ?? {}) as ResultOptions<unknown>;
    if (first instanceof TypedTaskHandle && options.as === undefined) {
      return await first.result(options);
    }
    return this.decode(await this.wait(first, options), options.as);
  }

  /** Returns the output in a result, as `result` does. */
  decode<T = unknown>(result: TaskResult, as?: Schema<T>): T {
    const { contentType, payload } = outputOf(result);
    return decodeOutput(this.caller.settings.codec, payload, contentType, as) as T;
  }

  // --- changing ---------------------------------------------------------------------------------

  /**
   * Sends a signal for a task's `attempt.receive`, and resolves once it is durable.
   *
   * @returns False if the task had a signal with this `id` already.
   * @throws {TaskEndedError} The task has ended.
   * @throws {MailboxFullError} It has too many unread signals.
   */
  async signal(
    target: Target,
    name: string,
    payload?: unknown,
    options: SendSignalOptions = {},
  ): Promise<boolean> {
    checkFields({ name }, { name: "string" });
    const encoded =
      payload === undefined ? undefined : encodeWith(this.caller.settings.codec, payload);
    const id = options.id ?? "";
    const request = {
      task: writeRef(target),
      name,
      payload: encoded?.payload ?? NOTHING,
      contentType: signalType(options.contentType, encoded?.contentType ?? ""),
      id: id === "" ? newKey() : id, // With an id the call is safe to retry.
      wait: undefined,
    };
    const response = await this.call(TasksService.signal, request, options, {
      shape: SIGNAL_OPTIONS,
    });
    return id === "" || !response.duplicate;
  }

  /** Cancels a task; true if it is cancelled, or will be after its compensations. */
  async cancel(target: Target, options: CancelOptions = {}): Promise<boolean> {
    return (await this.requestCancel(target, options)).cancelled;
  }

  /** Cancels a task, and says whether its compensations are still pending. */
  async requestCancel(target: Target, options: CancelOptions = {}): Promise<CancelOutcome> {
    const request = {
      task: writeRef(target),
      force: options.force ?? false,
      release: options.release ?? false,
      ifEnded: false,
    };
    return await this.call(TasksService.cancel, request, options, { shape: CANCEL_OPTIONS });
  }

  /**
   * Requeues a task that ended without success, with fresh attempts: a `redrive` without options.
   * Not retried if its outcome is unknown.
   *
   * @throws {KeyInUseError} Another live task has its key.
   * @throws {DependencyImpossibleError} A dependency cannot be met any more.
   * @throws {NotTerminalError} The task has not ended.
   */
  async retry(target: Target, options: CallOptions = {}): Promise<boolean> {
    const request = { task: writeRef(target) };
    return (await this.call(TasksService.retry, request, options, { idempotent: false })).retried;
  }

  /**
   * Requeues a task that ended without success, and says what its journal forgets: the failures
   * that its handler has not acted on, and whatever `from` or `fromStart` names.
   *
   * @throws {NotRedrivableError} Its compensation has begun, or a subtask is gone.
   * @throws {UnsupportedError} The server is older than 0.4.
   */
  async redrive(target: Target, options: RedriveOptions = {}): Promise<RedriveOutcome> {
    const request = { task: writeRef(target), ...writeRedrive(options) };
    const how = { idempotent: request.dryRun, shape: REDRIVE_OPTIONS };
    return readRedrive(await this.call(TasksService.redrive, request, options, how));
  }

  /** Redrives all tasks that match, except subtasks; the deadline applies to each request. */
  async redriveMany(wanted: TaskFilter, options: RedriveManyOptions = {}): Promise<BulkOutcome> {
    const request = {
      filter: writeBulkFilter(wanted, this.caller.settings.logger),
      ...writeRedrive(options),
    };
    const how = { idempotent: request.dryRun, shape: REDRIVE_MANY_OPTIONS };
    return await inPages(options, (page) =>
      this.call(TasksService.redriveMany, { ...request, ...page }, options, how),
    );
  }

  /**
   * Runs a waiting task now, or gives it another start or priority. A new start replaces a delay, a
   * fixed start, a backoff or a snooze. It skips no dependency, sequence or durable wait.
   *
   * @throws {NotReschedulableError} It runs, or waits for something else; `details` has the `cause`.
   * @throws {TaskEndedError} It has ended.
   * @throws {UnsupportedError} The server is too old for it.
   */
  async reschedule(target: Target, options: RescheduleOptions = {}): Promise<RescheduleOutcome> {
    const request = { task: writeRef(target), ...writeReschedule(options) };
    const how = { idempotent: request.dryRun, shape: RESCHEDULE_OPTIONS };
    const { changed, waitingFor } = await this.call(TasksService.reschedule, request, options, how);
    return { changed, waitingFor };
  }

  /** Reschedules all waiting tasks that match; the deadline applies to each request. */
  async rescheduleMany(
    wanted: TaskFilter,
    options: RescheduleManyOptions = {},
  ): Promise<BulkOutcome> {
    const request = {
      filter: writeBulkFilter(wanted, this.caller.settings.logger, ["keys", "tenants"]),
      ...writeReschedule(options),
    };
    const how = { idempotent: request.dryRun, shape: RESCHEDULE_MANY_OPTIONS };
    return await inPages(options, (page) =>
      this.call(TasksService.rescheduleMany, { ...request, ...page }, options, how),
    );
  }

  /**
   * Deletes a finished task and returns true.
   *
   * @throws {TaskUnknownError} There is no such task. If `details.executed` is `"unknown"`, an
   *   earlier try, whose answer was lost, may have deleted it.
   * @throws {NotTerminalError} It is live, a live task depends on it, or its outbox row may remain.
   */
  async delete(target: Target, options: CallOptions = {}): Promise<boolean> {
    const request = { task: writeRef(target) };
    return (await this.call(TasksService.delete, request, options)).deleted;
  }

  /** Cancels, retries or deletes all tasks that match; the deadline applies to each request. */
  async bulk(
    action: BulkAction,
    wanted: TaskFilter,
    options: BulkOptions = {},
  ): Promise<BulkOutcome> {
    const dryRun = options.dryRun ?? false;
    const filter = writeBulkFilter(wanted, this.caller.settings.logger);
    const number = numberOf(WireAction, action, "action");
    const request = {
      filter,
      // An older server would ignore the search and change too much. Without `action` it refuses.
      action: isSearch(filter) ? WireAction.UNSPECIFIED : number,
      searchAction: isSearch(filter) ? number : WireAction.UNSPECIFIED,
      selection: undefined,
      force: options.force ?? false,
      dryRun,
    };
    const how = { idempotent: dryRun, shape: BULK_OPTIONS };
    return await inPages(options, (page) =>
      this.call(TasksService.bulk, { ...request, ...page }, options, how),
    );
  }
}

const SIZED_CONDITIONS = [
  "sequence",
  "pools",
  "statuses",
  "kinds",
  "keys",
  "tenants",
  "schedule",
  "text",
  "signature",
  "resource",
] as const;

/**
 * Returns a bulk call's filter; warns of an empty or null field, whose caller may mean no task.
 * An empty list is an error in the fields that `refused` names.
 */
function writeBulkFilter(
  wanted: TaskFilter,
  logger: Logger,
  refused: readonly string[] = [],
): ReturnType<typeof writeFilter> {
  const filter = writeFilter(wanted);
  const sizes = {
    ...Object.fromEntries(SIZED_CONDITIONS.map((name) => [name, filter[name].length])),
    tags: filter.tags.size,
    endedSince: Number(filter.endedSinceUnixNs !== undefined),
    endedBefore: Number(filter.endedBeforeUnixNs !== undefined),
  };
  for (const [name, size] of Object.entries(sizes)) {
    const given = wanted[name as keyof TaskFilter];
    if (given !== undefined && size === 0) {
      if (refused.includes(name) || (name === "sequence" && given === "")) {
        throw new InvalidFieldError(
          `filter.${name}: is empty, which would select every task; omit it for that`,
        );
      }
      logger.warn(`filter: ${name} is empty, so it does not narrow this bulk change`);
    }
  }
  return filter;
}

function refusalOf(error: unknown): CronoqError {
  if (error instanceof CronoqError) {
    return error;
  }
  throw error;
}

function outputOf(result: TaskResult): Encoded {
  if (result.status !== TaskStatus.SUCCEEDED) {
    throw new TaskFailedError(
      result.id,
      result.status,
      result.message,
      result.supersededBy,
      result.failure,
    );
  }
  if (result.output === undefined && !result.outputAvailable) {
    throw new OutputUnavailableError(`the output of task ${result.id} is no longer kept`);
  }
  return { payload: result.output ?? NOTHING, contentType: result.contentType };
}
