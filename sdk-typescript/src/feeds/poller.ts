/**
 * Lets many followers of live output share `PollLive` calls. Polling only continues or ends
 * an output. Whatever else happens, a failed call included, is left to `ReadFeed`.
 */

import type { Caller } from "../client/calls.js";
import { type FeedPart, TasksService } from "../gen/cronoq/v1/tasks.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";

const FOLLOWERS_MIN = 8;
const PART_BYTES_MAX = 16 * 1024;
const POSITIONS_MAX = 1000;
const POLL_EVERY_MS = 50;
const TIMEOUT_MS = 15_000;

interface Waiting {
  readonly last: FeedPart;
  readonly after: bigint;
  readonly settle: (part?: FeedPart) => void;
}

/** Polls for the followers of one client while any of them waits. */
export class Poller {
  followers = 0;
  readonly #caller: Caller;
  readonly #waiting = new Set<Waiting>(); // Oldest first: a full answer leaves out the last.
  #isRunning = false;

  constructor(caller: Caller) {
    this.#caller = caller;
  }

  /** The part that directly follows another; undefined means to use `ReadFeed`. */
  async next(last: FeedPart, signal?: AbortSignal): Promise<FeedPart | undefined> {
    signal?.throwIfAborted();
    if (
      this.followers < FOLLOWERS_MIN ||
      last.count === 0 ||
      last.entries.length > PART_BYTES_MAX
    ) {
      return undefined;
    }
    return new Promise((resolve) => {
      const settle = (part?: FeedPart): void => {
        this.#waiting.delete(waiting);
        removeAbortCallback(signal, settle);
        resolve(part);
      };
      const waiting = { last, after: last.first + BigInt(last.count - 1), settle };
      this.#waiting.add(waiting);
      addAbortCallback(signal, settle);
      if (!this.#isRunning) {
        void this.#run();
      }
    });
  }

  async #run(): Promise<void> {
    this.#isRunning = true;
    try {
      while (this.#waiting.size > 0) {
        await this.#caller.pause(POLL_EVERY_MS);
        const waiting = [...this.#waiting];
        for (let start = 0; start < waiting.length; start += POSITIONS_MAX) {
          await this.#poll(waiting.slice(start, start + POSITIONS_MAX));
        }
      }
    } catch {
      for (const { settle } of this.#waiting) {
        settle();
      }
    }
    this.#isRunning = false;
  }

  async #poll(waiting: readonly Waiting[]): Promise<void> {
    const request = {
      taskIds: waiting.map(({ last }) => last.taskId),
      attempts: waiting.map(({ last }) => last.attempt),
      afters: waiting.map(({ after }) => after),
    };
    const bounds = { timeoutMs: TIMEOUT_MS };
    const answer = await this.#caller.connection.unary(TasksService.pollLive, request, bounds);
    for (const index of answer.declined) {
      waiting[index]?.settle();
    }
    const rows = new Map(answer.indexes.map((index, row) => [index, row]));
    const statuses = new Map(answer.ended.map((index, row) => [index, answer.statuses[row]]));
    for (const index of new Set([...answer.indexes, ...answer.ended])) {
      const [one, row] = [waiting[index], rows.get(index) ?? -1];
      one?.settle({
        ...one.last,
        first: one.after + 1n,
        missed: 0n,
        count: answer.counts[row] ?? 0,
        entries: answer.entries[row] ?? new Uint8Array(0),
        ended: statuses.get(index) ?? one.last.ended,
      });
    }
  }
}

const pollers = new WeakMap<Caller, Poller>();

/** The poller of a client. */
export function pollerOf(caller: Caller): Poller {
  const poller = pollers.get(caller) ?? new Poller(caller);
  pollers.set(caller, poller);
  return poller;
}
