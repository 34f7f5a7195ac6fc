/** Reads a task's log or live output by long polling, from the position of the last entry. */

import { setImmediate as nextTurn } from "node:timers/promises";

import { BackoffSeries, type Caller, cronoqErrorOf } from "../client/calls.js";
import {
  DeadlineError,
  InvalidFieldError,
  TooManyRequestsError,
  UnavailableError,
} from "../errors.js";
import { Feed, FeedEntries, type FeedEntry, TaskStatus } from "../gen/cronoq/v1/task.js";
import { type FeedPart, type ReadFeedRequest, TasksService } from "../gen/cronoq/v1/tasks.js";
import { decodeOutput, type Parser } from "../payloads/codecs.js";
import type { WithSchema } from "../payloads/schema.js";
import { LogLevel, type Target } from "../spec.js";
import { instantOf, writeRef } from "../transport/convert.js";
import type { LinkSignal } from "../util/abort.js";
import { monotonicMs } from "../util/clock.js";
import { checkFields, type Shape } from "../util/fields.js";
import { type Poller, pollerOf } from "./poller.js";

const WAIT_MS = 25_000; // Below the idle timeouts of common proxies.
const DOUBLING_BELOW_MS = 300_000;
const MARGIN_MS = 15_000;
const LEVELS = Object.values(LogLevel);

/** What log lines and chunks have in common. */
export interface FeedPosition {
  /** Such as `2-17`; pass it as `after` to resume here. */
  readonly position: string;
  /** The attempt that wrote it. */
  readonly attempt: number;
  /** Its number in that attempt's feed, from 1. */
  readonly number: number;
  /** When it was written, by the worker's clock. */
  readonly at: Date;
  /** How many entries just before it were dropped. */
  readonly missed: number;
}

/** One line of an attempt's log. */
export interface LogLine extends FeedPosition {
  readonly level: LogLevel;
  readonly text: string;
}

/** One piece of an attempt's live output. */
export interface Chunk<T = unknown> extends FeedPosition {
  /** The output starts again here: discard earlier chunks. */
  readonly first: boolean;
  readonly value: T;
}

interface ReadOptions {
  /** Starts after this position. */
  readonly after?: string | undefined;
  /** Ends the reading; its reason is thrown then. */
  readonly signal?: AbortSignal | undefined;
}

/** Options of `Client.follow`. */
export interface FollowOptions<T> extends ReadOptions {
  /** Validates each chunk. */
  readonly as?: Parser<T> | undefined;
}

/** Options of `Client.logs`. */
export interface LogsOptions extends ReadOptions {
  /** Waits for further lines until the task has ended. */
  readonly follow?: boolean | undefined;
  /** Only this attempt's lines. */
  readonly attempt?: number | undefined;
  /** Skips to the last so many lines; excludes `after`. */
  readonly last?: number | undefined;
}

const READ: Shape<ReadOptions> = { after: "string", signal: "signal" };
const LOGS: Shape<LogsOptions> = { ...READ, follow: "boolean", attempt: "count", last: "count" };

/** See `Client.logs`. */
export async function* readLogs(
  caller: Caller,
  target: Target,
  options: LogsOptions,
  link: LinkSignal,
): AsyncGenerator<LogLine, void, undefined> {
  checkFields(options, LOGS);
  const request = requestOf(target, Feed.LOG, options);
  const wanted = { follow: options.follow, attempt: options.attempt, signal: link(options.signal) };
  for await (const [position, { content, level }] of entries(caller, request, wanted)) {
    yield {
      ...position,
      level: LEVELS[level - 1] ?? "info",
      text: Buffer.from(content).toString(),
    };
  }
}

/** See `Client.follow`. */
export async function* readChunks<T>(
  caller: Caller,
  target: Target,
  options: WithSchema<FollowOptions<T>, T>,
  link: LinkSignal,
): AsyncGenerator<Chunk<T>, void, undefined> {
  checkFields(options, { ...READ, as: "any" });
  const { as, signal } = options;
  const request = requestOf(target, Feed.LIVE, options);
  const poller = pollerOf(caller);
  poller.followers += 1;
  try {
    const all = entries(caller, request, { follow: true, signal: link(signal) }, poller);
    for await (const [position, entry, first] of all) {
      const value = decodeOutput(caller.settings.codec, entry.content, entry.contentType, as) as T;
      yield { ...position, first, value };
    }
  } finally {
    poller.followers -= 1;
  }
}

// A page is otherwise read in microtasks alone, and many readers would hold up a worker's heartbeats.
const ENTRIES_PER_TURN = 16;

function requestOf(target: Target, feed: Feed, options: LogsOptions): ReadFeedRequest {
  const found = /^(?:(\d{1,9})-(\d{1,19}))?$/.exec(options.after ?? "");
  if (found === null) {
    throw new InvalidFieldError("after: must be a position such as 2-17");
  }
  const [position, from = "0", number = "0"] = found;
  const last = options.last ?? 0;
  if (position !== "" && last > 0) {
    throw new InvalidFieldError("after: cannot be combined with last");
  }
  const attempt = Math.max(Number(from), options.attempt ?? 0);
  const after = attempt === Number(from) ? BigInt(number) : 0n;
  return { task: writeRef(target), feed, attempt, after, waitS: 0, maxBytes: 0, last };
}

/** Each entry with its position, and whether the output starts again with it. */
async function* entries(
  caller: Caller,
  request: ReadFeedRequest,
  options: LogsOptions,
  poller?: Poller,
): AsyncGenerator<[FeedPosition, FeedEntry, boolean], void, undefined> {
  const follow = options.follow ?? false;
  const only = options.attempt ?? 0;
  let part: FeedPart | undefined;
  let end: FeedPart | undefined;
  for (;;) {
    part &&= await poller?.next(part, options.signal);
    part ??= await (follow ? waitForPart : readPart)(caller, request, options.signal);
    if (part.taskId !== 0n) {
      request.task = writeRef(part.taskId); // A key may pass to another task.
    }
    request.last = 0;
    const hasMoved = request.attempt > 0 && request.attempt < part.attempt;
    for (const attempt of part.incompleteAttempts.filter((one) => only === 0 || only === one)) {
      caller.settings.logger.warn(
        `task ${part.taskId}: the end of attempt ${attempt}'s feed may be missing`,
      );
    }
    if (part.count > 0) {
      if (only > 0 && part.attempt > only) {
        return;
      }
      if (!follow) {
        end ??= await findEnd(caller, { ...request, attempt: only }, options.signal);
      }
      const restarts =
        !part.continues && (part.attempt !== request.attempt || request.after === 0n);
      for (const [index, entry] of FeedEntries.decode(part.entries).entries.entries()) {
        if (index % ENTRIES_PER_TURN === ENTRIES_PER_TURN - 1) {
          await nextTurn();
        }
        options.signal?.throwIfAborted();
        if (end !== undefined && hasRead(request, end)) {
          return;
        }
        yield [positionOf(part, index, entry), entry, restarts && index === 0];
        request.attempt = part.attempt;
        request.after = part.first + BigInt(index);
      }
    }
    if (part.ended !== TaskStatus.UNSPECIFIED || (!follow && part.count === 0)) {
      return;
    }
    if (hasMoved) {
      part = undefined; // Later attempts may be waiting too, and each would cost a polling interval.
    }
  }
}

/** The newest entry. A reader that is slower than the handler never gets an empty part. */
async function findEnd(
  caller: Caller,
  request: ReadFeedRequest,
  signal?: AbortSignal,
): Promise<FeedPart | undefined> {
  const part = await readPart(caller, { ...request, after: 0n, last: 1 }, signal);
  return part.count > 0 ? part : undefined;
}

function hasRead({ attempt, after }: ReadFeedRequest, part: FeedPart): boolean {
  return attempt === part.attempt
    ? after >= part.first + BigInt(part.count - 1)
    : attempt > part.attempt;
}

function positionOf(
  { attempt, first, missed }: FeedPart,
  index: number,
  entry: FeedEntry,
): FeedPosition {
  const number = Number(first) + index;
  const at = instantOf(entry.atUnixNs);
  return {
    position: `${attempt}-${number}`,
    attempt,
    number,
    at,
    missed: index === 0 ? Number(missed) : 0,
  };
}

function readPart(
  caller: Caller,
  request: ReadFeedRequest,
  signal?: AbortSignal,
): Promise<FeedPart> {
  const endsAt = monotonicMs() + caller.settings.deadlineMs;
  return caller.call(TasksService.readFeed, request, { idempotent: true, endsAt, signal });
}

async function waitForPart(
  caller: Caller,
  request: ReadFeedRequest,
  signal?: AbortSignal,
): Promise<FeedPart> {
  const backoff = new BackoffSeries(caller.settings);
  const waiting = { ...request, waitS: WAIT_MS / 1000 };
  const bounds = { timeoutMs: WAIT_MS + MARGIN_MS, signal };
  for (;;) {
    try {
      return await caller.connection.unary(TasksService.readFeed, waiting, bounds);
    } catch (thrown) {
      const error = cronoqErrorOf(thrown);
      if (
        ![UnavailableError, DeadlineError, TooManyRequestsError].some(
          (type) => error instanceof type,
        )
      ) {
        throw error;
      }
      // Parts that share a slow link would time out together again.
      if (error instanceof DeadlineError && bounds.timeoutMs < DOUBLING_BELOW_MS) {
        bounds.timeoutMs *= 2;
      }
      await caller.pause(backoff.nextDelay(error), signal);
    }
  }
}
