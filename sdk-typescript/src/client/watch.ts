/** Resumes a watch after a disconnect, from the cursor of the last event or bookmark. */

import { type CronoqError, UnsupportedError, WatchTooSlowError } from "../errors.js";
import { TasksService, type WatchRequest } from "../gen/cronoq/v1/tasks.js";
import { isUnavailable, type ServerStream } from "../transport/channel.js";
import { readEvent } from "../transport/convert.js";
import { SilenceWatchdog } from "../transport/silence.js";
import { copyOf } from "../util/bytes.js";
import { monotonicMs } from "../util/clock.js";
import type { StatusEvent } from "../views.js";
import { BackoffSeries, type Caller, cronoqErrorOf } from "./calls.js";

// RR-26: an idle watch gets a bookmark every 10 seconds.
const SILENCE_TIMEOUT_MS = 30_000;

/** Where a watch stands. */
interface Place {
  cursor: Uint8Array;
  silenceTimeoutMs: number;
}

type Reader = (
  caller: Caller,
  request: WatchRequest,
  place: Place,
  signal: AbortSignal | undefined,
) => AsyncGenerator<StatusEvent, void, undefined>;

/**
 * Yields events forever, over as many streams as it takes.
 *
 * @throws {CronoqError} The watch was refused, or cannot continue.
 */
export async function* watchEvents(
  caller: Caller,
  request: WatchRequest,
  signal: AbortSignal | undefined,
  silenceTimeoutMs = SILENCE_TIMEOUT_MS,
): AsyncGenerator<StatusEvent, void, undefined> {
  const backoff = new BackoffSeries(caller.settings);
  const place: Place = { cursor: request.afterCursor, silenceTimeoutMs };
  let read: Reader = readBatches;
  const began = monotonicMs();
  const firstTryUnixNs = BigInt(Date.now()) * 1_000_000n;
  let nextRequest = request;
  for (;;) {
    let lastError: CronoqError | undefined;
    const { cursor } = place;
    try {
      for await (const event of read(caller, nextRequest, place, signal)) {
        caller.throwIfEnded(signal); // Cancelling a call leaves the events that have arrived.
        backoff.reset();
        yield event;
      }
    } catch (thrown) {
      const error = cronoqErrorOf(thrown);
      if (error instanceof UnsupportedError && read !== readSingles) {
        read = readSingles;
        continue;
      }
      // Too slow: the stream is gone, but the cursor says where this reader stands.
      const isResumable = error instanceof WatchTooSlowError && place.cursor.length > 0;
      if (!isUnavailable(error) && !isResumable) {
        throw error;
      }
      lastError = error;
    }
    if (Buffer.compare(place.cursor, cursor) !== 0) {
      place.silenceTimeoutMs = silenceTimeoutMs;
    }
    // A stream that ends without an error ends for its server's reasons: go on likewise.
    await caller.pause(backoff.nextDelay(lastError), signal);
    const ageMs = place.cursor.length > 0 ? 0n : BigInt(Math.ceil(monotonicMs() - began));
    nextRequest = { ...request, ageMs, firstTryUnixNs };
  }
}

const readBatches: Reader = async function* (caller, request, place, signal) {
  const asked = { ...request, afterCursor: place.cursor };
  const channel = caller.connection.channel();
  const stream = channel.stream(TasksService.watchBatches, asked, { signal });
  for await (const message of untilSilent(stream, place)) {
    for (const item of message.events) {
      // Older servers give one cursor per message. An earlier one repeats events but misses none.
      const fallback = item === message.events.at(-1) ? message.cursor : place.cursor;
      const cursor = item.cursor.length > 0 ? item.cursor : fallback;
      yield readEvent({ ...item, cursor: copyOf(cursor) }); // The reader may change it.
      // Moved only after the reader took the event: a break resumes before it.
      moveTo(place, cursor);
    }
    moveTo(place, message.cursor);
  }
};

const readSingles: Reader = async function* (caller, request, place, signal) {
  const asked = { ...request, afterCursor: place.cursor };
  const channel = caller.connection.channel();
  // oxlint-disable-next-line typescript/no-deprecated -- for older servers
  for await (const item of channel.stream(TasksService.watch, asked, { signal })) {
    yield readEvent({ ...item, cursor: copyOf(item.cursor) });
    moveTo(place, item.cursor);
  }
};

/** Ends a stream at the silence timeout; the time that the reader spends on a message is no silence. */
async function* untilSilent<Message>(
  stream: ServerStream<Message>,
  place: Place,
): AsyncGenerator<Message, void, undefined> {
  const watchdog = new SilenceWatchdog(() => {
    stream.cancel();
  });
  try {
    watchdog.received(place.silenceTimeoutMs);
    for await (const message of stream) {
      watchdog.stop();
      yield message;
      watchdog.received(place.silenceTimeoutMs);
    }
  } catch (error) {
    if (!watchdog.hasExpired) {
      throw error;
    }
    place.silenceTimeoutMs *= 2; // A long replay from the store is silent too.
  } finally {
    watchdog.stop();
  }
}

function moveTo(place: Place, cursor: Uint8Array): void {
  if (cursor.length > 0) {
    place.cursor = cursor;
  }
}
