/** Copies what a handler writes to the console or a logging library into its attempt's log. */

import { AsyncLocalStorage } from "node:async_hooks";
import { Writable } from "node:stream";
import { format } from "node:util";

import type { Attempt } from "./attempt.js";
import type { LogLevel } from "./spec.js";

const CONSOLE_LEVELS = [
  ["debug", "debug"],
  ["log", "info"],
  ["info", "info"],
  ["warn", "warning"],
  ["error", "error"],
] as const;
// pino's numbers, and the names that it and winston use. Anything else is info.
const JSON_LEVELS: readonly [LogLevel, readonly unknown[]][] = [
  ["debug", [10, 20, "trace", "debug", "verbose", "silly"]],
  ["warning", [40, "warn", "warning"]],
  ["error", [50, 60, "error", "fatal"]],
];

/** Empty until something is captured: async context slows down every promise in Node 20. */
export const capture: {
  current?: AsyncLocalStorage<Attempt>;
  restoreConsole?: (() => void) | undefined;
} = {};

/**
 * Copies `console.log`, `debug`, `info`, `warn` and `error` inside an attempt to its log. The console
 * still prints them.
 *
 * @returns A function that undoes it.
 */
export function captureConsole(): () => void {
  const current = (capture.current ??= new AsyncLocalStorage());
  if (capture.restoreConsole === undefined) {
    const originals: Record<(typeof CONSOLE_LEVELS)[number][0], (...args: unknown[]) => void> = {
      ...console,
    };
    for (const [method, level] of CONSOLE_LEVELS) {
      console[method] = (...args: unknown[]) => {
        originals[method].apply(console, args);
        current.getStore()?.log(format(...args), level);
      };
    }
    capture.restoreConsole = () => {
      capture.restoreConsole = undefined;
      for (const [method] of CONSOLE_LEVELS) {
        console[method] = originals[method];
      }
    };
  }
  return capture.restoreConsole;
}

/**
 * Returns a destination for a logger such as pino. Each write inside an attempt becomes one line of
 * its log, at the `level` that a JSON line names. Other writes are discarded.
 */
export function logStream(): Writable {
  const current = (capture.current ??= new AsyncLocalStorage());
  return new Writable({
    decodeStrings: false,
    write(chunk: string | Buffer, _encoding, done) {
      const text = chunk.toString();
      current.getStore()?.log(text.trimEnd(), levelOf(text));
      done(); // At once: a buffered write would lose its async context.
    },
  });
}

function levelOf(line: string): LogLevel {
  try {
    const { level } = (line.startsWith("{") ? JSON.parse(line) : {}) as { level?: unknown };
    return JSON_LEVELS.find(([, names]) => names.includes(level))?.[0] ?? "info";
  } catch {
    return "info";
  }
}
