/** The monotonic clock, in milliseconds, and abortable sleeps. */

import { scheduler } from "node:timers/promises";

import { addAbortCallback, removeAbortCallback } from "./abort.js";

// Longer times than this overflow a timer.
const TIMER_MAX_MS = 2 ** 31 - 1;

/** Waits for the next turn of the event loop. Fake timers replace `setImmediate`, but not the scheduler's. */
export function nextTurn(): Promise<void> {
  return scheduler.yield();
}

/** Returns the monotonic time in milliseconds. */
export function monotonicMs(): number {
  return performance.now();
}

/** Sleeps; if the signal is aborted, throws its reason. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const onAbort = (): void => {
      clearTimeout(timer);
      reject(signal?.reason as Error);
    };
    const timer = setTimeout(() => {
      removeAbortCallback(signal, onAbort);
      resolve();
    }, clamped(ms));
    addAbortCallback(signal, onAbort);
  });
}

/** Like `setTimeout`, for a delay of any length. Returns a function that cancels the timer. */
export function startTimer(callback: () => void, ms: number): () => void {
  let timer: NodeJS.Timeout;
  const arm = (leftMs: number): void => {
    timer =
      leftMs > TIMER_MAX_MS
        ? setTimeout(arm, TIMER_MAX_MS, leftMs - TIMER_MAX_MS)
        : setTimeout(callback, clamped(leftMs));
  };
  arm(ms);
  return () => {
    clearTimeout(timer);
  };
}

/** Returns a time that a timer can hold. */
export function clamped(ms: number): number {
  return Math.min(TIMER_MAX_MS, Math.max(0, ms));
}
