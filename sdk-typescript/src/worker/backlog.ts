/**
 * The leases that wait in a worker for a slot.
 *
 * These are the prefetched ones (WP-100 to WP-105), and those whose slot is still taken by a handler
 * that was asked to stop (WP-11). The server bounds their number and their bytes.
 */

import { monotonicMs } from "../util/clock.js";
import type { RunningAttempt } from "./running-attempt.js";

/** How long a prefetched lease may wait for a slot. */
export const PREFETCH_WAIT_MAX_MS = 1_000;

/** A queue of leases, which gives back prefetched ones that wait for too long. */
export class Backlog {
  #runs: RunningAttempt[] = [];
  #timer: NodeJS.Timeout | undefined;
  readonly #giveBack: (run: RunningAttempt, reason: string) => void;

  /** `giveBack` has a lease reported that leaves the queue without starting. */
  constructor(giveBack: (run: RunningAttempt, reason: string) => void) {
    this.#giveBack = giveBack;
  }

  get isEmpty(): boolean {
    return this.#runs.length === 0;
  }

  /** The lease that starts next. */
  get first(): RunningAttempt | undefined {
    return this.#runs[0];
  }

  /** Appends leases. */
  add(runs: readonly RunningAttempt[]): void {
    this.#runs.push(...runs);
    this.#arm();
  }

  /** Takes the next lease to start. */
  next(now: number): RunningAttempt | undefined {
    if (isOverdue(this.#runs[0], now)) {
      this.giveBackPrefetched("no slot became free"); // A blocked event loop delays the timer.
    }
    return this.#runs.shift();
  }

  /** Takes some leases out, gives them back in order, and returns them. */
  giveBack(reason: string, isChosen: (run: RunningAttempt) => boolean): RunningAttempt[] {
    const chosen = this.#runs.filter(isChosen);
    this.#runs = this.#runs.filter((run) => !isChosen(run));
    for (const run of chosen) {
      this.#giveBack(run, reason);
    }
    return chosen;
  }

  /** WP-102. The younger leases go back too, or they would overtake the oldest. */
  giveBackPrefetched(reason: string): void {
    this.giveBack(reason, (run) => run.isPrefetched);
  }

  /** Gives the prefetched leases back if the oldest has waited for too long. */
  giveBackOverdue(now: number): void {
    if (isOverdue(this.#oldestPrefetched(), now)) {
      this.giveBackPrefetched("no slot became free");
    }
  }

  /** A timer whose lease has started by then sets the next, so a busy worker sets one a second. */
  #arm(): void {
    const oldest = this.#timer === undefined ? this.#oldestPrefetched() : undefined;
    if (oldest === undefined) {
      return;
    }
    const leftMs = Math.ceil(oldest.arrivedAt + PREFETCH_WAIT_MAX_MS - monotonicMs());
    const onTime = (): void => {
      this.#timer = undefined;
      this.giveBackOverdue(monotonicMs());
      this.#arm();
    };
    // After a blocked event loop, younger leases may still be unread.
    this.#timer = setTimeout(() => setImmediate(onTime), Math.max(1, leftMs)).unref();
  }

  #oldestPrefetched(): RunningAttempt | undefined {
    return this.#runs.find((run) => run.isPrefetched);
  }
}

function isOverdue(run: RunningAttempt | undefined, now: number): boolean {
  return run?.isPrefetched === true && now >= run.arrivedAt + PREFETCH_WAIT_MAX_MS;
}
