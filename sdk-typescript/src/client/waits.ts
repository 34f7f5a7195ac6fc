/**
 * Multiplexes concurrent waits over a few streams.
 *
 * Waits that begin in one turn of the event loop go out as one WaitMany stream. Few streams are
 * open at a time: when all are in use, new waits gather for a moment and then join the smallest
 * one, which is reopened. Targets are ids, since answers carry ids only. Waits change nothing, so a
 * stream that ends or breaks is simply opened again for what is still unanswered, in slices that
 * the server allows.
 *
 * Reopening is a handover: the server registers the new stream and then ends the old ones, whose
 * answers count first. So no end is missed, even if its task is deleted or redriven at once. A
 * stream is also handed over when the server says that its slice is expiring. Joins wait for all
 * handovers. On a server before protocol 8, a join cancels the old streams instead.
 *
 * A redrive can overtake an answer. So every wait is sent, even if its task is already awaited, and
 * an end other than success answers only the waits that began before its request. A later wait
 * falls back on that end if the task is gone by then: an earlier waiter may have deleted it.
 */

import { randomBytes } from "node:crypto";

import {
  type CronoqError,
  DeadlineError,
  TaskUnknownError,
  UnsupportedError,
  WaitTimeoutError,
} from "../errors.js";
import { failureField, writeFailure } from "../failure-info.js";
import { type TaskResults, TasksService } from "../gen/cronoq/v1/tasks.js";
import { TEST_CLOCKS } from "../testing/clock.js";
import { isUnavailable, type ServerStream } from "../transport/channel.js";
import { readResult } from "../transport/convert.js";
import { statusError } from "../transport/status.js";
import { copyOf } from "../util/bytes.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { monotonicMs, startTimer } from "../util/clock.js";
import { checkFields } from "../util/fields.js";
import { serializable } from "../util/serializable.js";
import type { TaskResult } from "../views.js";
import { WAIT_OPTIONS, type WaitOptions } from "./call-options.js";
import { BackoffSeries, type Caller, cronoqErrorOf } from "./calls.js";

const STREAMS_MAX = 4;
const TARGETS_PER_STREAM = 10_000;
// How long new waits gather while all streams are in use.
const GATHER_MS = 5;
// Replaced streams are cancelled after this long, so that a silent shard cannot block other waits.
const HANDOVER_MS = 2000;
// A handover needs all inherited targets in one request. This many fit any message size limit.
const INHERITED_MAX = 20_000;
// Steady new waits could reopen every stream before a distant server's answers arrive. So every nth
// join merges the streams younger than n joins into one, and pins that for n joins. Join 36, say,
// takes the streams of joins 1 to 35, and is not reopened before join 72. Thus every target gets
// ever longer turns, up to a second, while at most three streams are pinned.
const PIN_SPANS = [216, 36, 6];
// The server ends a slice by itself; the call's own limit only guards against one that does not.
const SLICE_ROOM_MS = 30_000;
// Single waits at a time toward a server that has no shared ones.
const SINGLE_MAX = 256;
// How long the server may take to answer a wait with a timeout of zero.
const POLL_LIMIT_MS = 1000;

/** One wait for one task. */
export interface Waiter {
  readonly number: number;
  readonly promise: Promise<TaskResult>;
  readonly resolve: (result: TaskResult) => void;
  readonly reject: (error: unknown) => void;
  fallback?: TaskResult;
}

/** One open stream and what it still owes. */
class Stream {
  call: ServerStream<TaskResults> | undefined;
  isReplaced = false;
  readonly id = randomBytes(8).readBigUInt64LE() | 1n;
  ended: Promise<void> = Promise.resolve();
  replaces: bigint[] = [];
  /** Pending while the streams that it replaces may still answer. */
  handover: Promise<void> | undefined;
  #draining: readonly Stream[] = [];

  constructor(
    readonly targets: Set<bigint>,
    /** Time is counted in joins. */
    readonly openedAt: number,
    readonly pinnedUntil: number,
  ) {}

  /** Lets replaced streams be read to their end. */
  takeOver(replaced: readonly Stream[]): void {
    this.replaces = replaced.map(({ id }) => id);
    this.#draining = replaced;
    const timer = setTimeout(() => {
      this.abortHandover();
    }, HANDOVER_MS);
    this.handover = Promise.all(replaced.map(({ ended }) => ended)).then(() => {
      clearTimeout(timer);
      this.handover = undefined;
      this.#draining = [];
    });
  }

  /** Cancels the streams that it replaces. */
  abortHandover(): void {
    for (const stream of this.#draining) {
      stream.call?.cancel();
    }
  }
}

/** How reading one stream went: whether the next should back off, and what went wrong. */
interface Reading {
  readonly needsPause: boolean;
  readonly lastError?: CronoqError;
}

/** Joins the waits of one client into streams. */
export class SharedWaits {
  readonly #caller: Caller;
  readonly #sliceMs: number;
  readonly #waiting = new Map<bigint, Set<Waiter>>();
  readonly #fresh = new Set<bigint>();
  readonly #streams = new Set<Stream>();
  #timer: NodeJS.Timeout | undefined;
  #isScheduled = false;
  #joins = 0;
  #begun = 0;
  #knowsMany = true;
  #knowsHandover = true;
  readonly #singles: bigint[] = [];
  #singlesBegun = 0;
  #singleCount = 0;
  #looksForStalls = false;

  constructor(caller: Caller) {
    this.#caller = caller;
    this.#sliceMs = caller.settings.maxWaitMs;
  }

  /** Starts a wait for a task. */
  begin(target: bigint): Waiter {
    const waiter = newWaiter(++this.#begun);
    const waiting = this.#waiting.get(target);
    this.#waiting.set(target, (waiting ?? new Set<Waiter>()).add(waiter));
    if (waiting !== undefined && !this.#knowsMany) {
      return waiter;
    }
    this.#fresh.add(target);
    this.#schedule();
    if (TEST_CLOCKS.size > 0 && !this.#looksForStalls) {
      void this.#failStalled();
    }
    return waiter;
  }

  /** On a test server, ends the waits that its clock would hold forever. */
  async #failStalled(): Promise<void> {
    const clock = TEST_CLOCKS.get(this.#caller.settings.endpoint.target);
    this.#looksForStalls = true;
    while (clock !== undefined && this.#waiting.size > 0) {
      for (const [id, error] of await clock.stalled(this.#caller)) {
        this.#fail([id], error);
      }
    }
    this.#looksForStalls = false;
  }

  /** Ends one wait that nobody waits for any more. */
  forget(target: bigint, waiter: Waiter): void {
    const waiting = this.#waiting.get(target);
    if (waiting?.delete(waiter) === true && waiting.size === 0) {
      this.#waiting.delete(target);
      if (this.#waiting.size === 0) {
        this.#cancelIdle();
      }
    }
  }

  /** Nobody waits: streams that are open would only keep the program alive. */
  #cancelIdle(): void {
    for (const stream of this.#streams) {
      stream.call?.cancel();
      stream.abortHandover();
    }
  }

  #schedule(): void {
    if (!this.#isScheduled && this.#timer === undefined) {
      this.#isScheduled = true;
      setImmediate(() => {
        this.#isScheduled = false;
        this.#openFresh();
      });
    }
  }

  #openFresh(): void {
    if (!this.#knowsMany) {
      this.#waitSingly(this.#takeFresh());
    } else if (this.#streams.size < STREAMS_MAX) {
      this.#openStreams(this.#takeFresh());
    } else {
      this.#timer ??= setTimeout(() => {
        this.#joinSmallest();
      }, GATHER_MS);
    }
  }

  #takeFresh(): bigint[] {
    const fresh = [...this.#fresh].filter((target) => this.#waiting.has(target));
    this.#fresh.clear();
    return fresh;
  }

  #joinSmallest(): void {
    this.#timer = undefined;
    if ([...this.#streams].some(({ handover }) => handover !== undefined)) {
      this.#openFresh();
      return;
    }
    this.#joins += 1;
    const pinSpan = PIN_SPANS.find((span) => this.#joins % span === 0) ?? 0;
    let firstSize = TARGETS_PER_STREAM;
    const inherited = new Set<bigint>();
    const replaced: Stream[] = [];
    for (const stream of this.#streamsToReopen(pinSpan)) {
      const isNeeded = this.#isOwed(stream) && stream.call !== undefined;
      stream.targets.forEach((target) => inherited.add(target));
      stream.isReplaced = true;
      this.#streams.delete(stream);
      if (isNeeded && this.#knowsHandover && inherited.size <= INHERITED_MAX) {
        firstSize = Math.max(firstSize, inherited.size);
        replaced.push(stream);
      } else {
        stream.call?.cancel();
      }
    }
    const added = this.#takeFresh().filter((target) => !inherited.has(target));
    const targets = [...inherited, ...added];
    if (replaced.length > 0) {
      this.#start(targets.splice(0, firstSize), pinSpan, replaced);
    }
    this.#openStreams(targets, pinSpan);
  }

  /** Returns those younger than the span, or else the smallest that is not pinned. */
  #streamsToReopen(pinSpan: number): Stream[] {
    const unpinned = [...this.#streams].filter((stream) => stream.pinnedUntil <= this.#joins);
    const young = unpinned.filter((stream) => this.#joins - stream.openedAt < pinSpan);
    return young.length > 0 || this.#streams.size < STREAMS_MAX
      ? young
      : unpinned.sort((a, b) => a.targets.size - b.targets.size).slice(0, 1);
  }

  #openStreams(targets: readonly bigint[], pinSpan = 0): void {
    for (let start = 0; start < targets.length; start += TARGETS_PER_STREAM) {
      this.#start(targets.slice(start, start + TARGETS_PER_STREAM), pinSpan);
    }
  }

  #start(targets: readonly bigint[], pinSpan: number, replaced?: readonly Stream[]): void {
    this.#add(new Stream(new Set(targets), this.#joins, this.#joins + pinSpan), replaced);
  }

  /** Replaces an expiring stream with one of the same age and pin. */
  #renew(stream: Stream): void {
    if (this.#knowsHandover && this.#isOwed(stream)) {
      stream.isReplaced = true;
      this.#streams.delete(stream);
      this.#add(new Stream(new Set(stream.targets), stream.openedAt, stream.pinnedUntil), [stream]);
    }
  }

  #add(stream: Stream, replaced?: readonly Stream[]): void {
    this.#streams.add(stream);
    if (replaced !== undefined) {
      stream.takeOver(replaced);
    }
    stream.ended = this.#follow(stream);
  }

  /** Keeps a stream open until it owes nothing. */
  async #follow(stream: Stream): Promise<void> {
    const backoff = new BackoffSeries(this.#caller.settings);
    try {
      while (this.#isOwed(stream)) {
        const { needsPause, lastError } = await this.#readOnce(stream, backoff);
        if (needsPause && this.#isOwed(stream)) {
          await this.#caller.pause(backoff.nextDelay(lastError));
        }
      }
    } catch (error) {
      this.#fail(stream.targets, error);
    } finally {
      this.#streams.delete(stream);
      stream.abortHandover();
      if (this.#fresh.size > 0 && this.#timer !== undefined) {
        // A stream is free: nothing to gather for any more.
        clearTimeout(this.#timer);
        this.#timer = undefined;
        this.#schedule();
      }
    }
  }

  #isOwed(stream: Stream): boolean {
    if (stream.isReplaced) {
      return false;
    }
    for (const target of stream.targets) {
      if (!this.#waiting.has(target)) {
        stream.targets.delete(target);
      }
    }
    return stream.targets.size > 0;
  }

  /** Reads one stream to its end. */
  async #readOnce(stream: Stream, backoff: BackoffSeries): Promise<Reading> {
    try {
      return { needsPause: await this.#read(stream, backoff) };
    } catch (thrown) {
      const error = cronoqErrorOf(thrown);
      if (error instanceof UnsupportedError && stream.replaces.length > 0) {
        this.#knowsHandover = false;
        stream.replaces = [];
        stream.abortHandover();
        return { needsPause: false };
      }
      if (error instanceof UnsupportedError) {
        this.#knowsMany = false;
        this.#waitSingly([...stream.targets]);
        stream.targets.clear();
        return { needsPause: false };
      }
      if (stream.isReplaced || error instanceof DeadlineError || isUnavailable(error)) {
        return { needsPause: true, lastError: error };
      }
      throw error;
    }
  }

  /** True if the next stream should back off. */
  async #read(stream: Stream, backoff: BackoffSeries): Promise<boolean> {
    const request = {
      ids: [...stream.targets],
      keys: [],
      timeoutS: this.#sliceMs / 1000,
      withoutOutput: false,
      columns: true,
      streamId: stream.id,
      replaces: stream.replaces,
    };
    const begun = this.#begun;
    const bounds = { timeoutMs: this.#sliceMs + SLICE_ROOM_MS };
    const call = this.#caller.connection.channel().stream(TasksService.waitMany, request, bounds);
    stream.call = call;
    let hasFailedPart = false;
    const beganAt = monotonicMs();
    try {
      for await (const message of call) {
        await stream.handover;
        if (message.results.length > 0 || message.succeeded.length > 0) {
          backoff.reset();
        }
        this.#settle(message, stream, begun);
        hasFailedPart = this.#noteErrors(message) || hasFailedPart;
        if (message.expiring) {
          this.#renew(stream);
        }
      }
    } finally {
      stream.call = undefined;
    }
    // A server that ends slices at once must not be asked again and again without a pause.
    const isShort = monotonicMs() - beganAt < this.#sliceMs / 2;
    return hasFailedPart || isShort;
  }

  #settle(message: TaskResults, stream: Stream, begun: number): void {
    for (const item of message.results) {
      const result = readResult(item);
      stream.targets.delete(result.id);
      this.#deliver(result, begun);
    }
    for (const { contentType, ids, outputs } of message.succeeded) {
      ids.forEach((id, index) => {
        stream.targets.delete(id);
        this.#deliver(
          serializable({
            id,
            status: "succeeded",
            output: outputs[index],
            contentType,
            message: "",
            outputAvailable: true,
          }),
          begun,
        );
      });
    }
  }

  /** Fails those that can never be answered; true if others were only not answered yet. */
  #noteErrors(message: TaskResults): boolean {
    let hasRetryable = false;
    for (const { status, task } of message.errors) {
      const error = statusError(status);
      if (isUnavailable(error)) {
        hasRetryable = true;
      } else if (!(error instanceof DeadlineError) && task?.ref?.$case === "id") {
        this.#fail([task.ref.value], error);
      }
    }
    return hasRetryable;
  }

  /** Hands out an answer to a request that was sent after `begun` waits. */
  #deliver(result: TaskResult, begun: number): void {
    let later: Set<Waiter> | undefined;
    let isTaken = false;
    for (const waiter of this.#take(result.id)) {
      if (waiter.number > begun && result.status !== "succeeded") {
        waiter.fallback = copyOfResult(result);
        (later ??= new Set()).add(waiter);
      } else {
        waiter.resolve(isTaken ? copyOfResult(result) : result);
        isTaken = true;
      }
    }
    if (later !== undefined) {
      this.#waiting.set(result.id, later);
    }
  }

  #fail(targets: Iterable<bigint>, error: unknown): void {
    for (const target of [...targets]) {
      for (const waiter of this.#take(target)) {
        if (waiter.fallback !== undefined && error instanceof TaskUnknownError) {
          waiter.resolve(waiter.fallback);
        } else {
          waiter.reject(error);
        }
      }
    }
  }

  #take(target: bigint): Iterable<Waiter> {
    const waiting = this.#waiting.get(target) ?? [];
    this.#waiting.delete(target);
    return waiting;
  }

  // --- servers that have no shared waits --------------------------------------------------------

  #waitSingly(targets: readonly bigint[]): void {
    for (const target of targets) {
      this.#singles.push(target); // One by one: there may be more than a call has arguments.
    }
    while (this.#singleCount < SINGLE_MAX && this.#singlesBegun < this.#singles.length) {
      this.#singleCount += 1;
      void this.#waitInTurn();
    }
  }

  /** Not by taking it off, which would move all that are behind it. */
  #nextSingle(): bigint | undefined {
    const target = this.#singles[this.#singlesBegun++];
    if (target === undefined) {
      this.#singles.length = this.#singlesBegun = 0;
    }
    return target;
  }

  async #waitInTurn(): Promise<void> {
    let target = this.#nextSingle();
    while (target !== undefined) {
      try {
        await this.#waitSingle(target);
      } catch (error) {
        this.#fail([target], error);
      }
      target = this.#nextSingle();
    }
    this.#singleCount -= 1;
  }

  async #waitSingle(target: bigint): Promise<void> {
    const backoff = new BackoffSeries(this.#caller.settings);
    const request = {
      task: { ref: { $case: "id" as const, value: target } },
      timeoutS: this.#sliceMs / 1000,
    };
    while (this.#waiting.has(target)) {
      const endsAt = monotonicMs() + this.#sliceMs + SLICE_ROOM_MS;
      try {
        const begun = this.#begun;
        const plan = { idempotent: true, endsAt };
        const answer = await this.#caller.call(TasksService.wait, request, plan);
        this.#deliver(readResult(answer), begun);
      } catch (thrown) {
        const error: CronoqError = cronoqErrorOf(thrown);
        if (!(error instanceof DeadlineError) && !isUnavailable(error)) {
          throw error;
        }
        await this.#caller.pause(backoff.nextDelay(error));
      }
    }
  }

  /** Ends all that is in flight. */
  close(reason: unknown): void {
    clearTimeout(this.#timer);
    this.#fail(this.#waiting.keys(), reason);
    this.#cancelIdle();
  }
}

/** Each caller may change its output, or the details of its failure. */
function copyOfResult(result: TaskResult): TaskResult {
  return serializable({
    ...result,
    output: result.output && copyOf(result.output),
    ...failureField(writeFailure(result.failure)),
  });
}

function newWaiter(number: number): Waiter {
  const { promise, resolve, reject } = Promise.withResolvers<TaskResult>();
  // A caller that has given up must not cause an unhandled rejection.
  promise.catch(() => undefined);
  return { number, promise, resolve, reject };
}

/** Asks the server whether any of the awaited tasks has not ended. */
export type LiveCheck = (signal: AbortSignal) => Promise<boolean>;

/** Runs an abortable wait with a timeout; one of zero expires when a task is found to be live. */
export async function bounded<T>(
  what: string,
  options: WaitOptions,
  hasLive: LiveCheck,
  work: (signal: AbortSignal | undefined) => Promise<T>,
): Promise<T> {
  checkFields(options, WAIT_OPTIONS);
  const [signal, timeoutMs] = [options.signal ?? undefined, options.timeoutMs ?? undefined];
  signal?.throwIfAborted();
  if (timeoutMs === undefined) {
    return await work(signal);
  }
  const ending = new AbortController();
  const onAbort = (): void => {
    ending.abort(signal?.reason);
  };
  const expire = (): void => {
    ending.abort(new WaitTimeoutError(what));
  };
  const isPoll = timeoutMs <= 0;
  const cancelTimer = startTimer(expire, isPoll ? POLL_LIMIT_MS : timeoutMs);
  if (isPoll) {
    hasLive(ending.signal).then(
      (isLive) => {
        if (isLive) {
          expire();
        }
      },
      () => undefined, // The wait itself reports errors.
    );
  }
  addAbortCallback(signal, onAbort);
  try {
    return await work(ending.signal);
  } finally {
    cancelTimer();
    if (isPoll) {
      ending.abort();
    }
    removeAbortCallback(signal, onAbort);
  }
}
