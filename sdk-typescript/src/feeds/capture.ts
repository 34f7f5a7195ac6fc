/** Copies what a handler writes to the console or a logging library into its attempt's log. */

import { AsyncLocalStorage } from "node:async_hooks";
import { EventEmitter } from "node:events";
import { Writable } from "node:stream";
import { format, stripVTControlCharacters } from "node:util";

import type { LogLevel } from "../spec.js";
import { shared } from "../util/shared.js";
import { textOf } from "../util/thrown.js";
import { type Attempt, insideOf } from "../worker/attempt.js";

// Node's other methods, such as `table` and `trace`, print through these.
const CONSOLE_LEVELS = [
  ["debug", "debug"],
  ["log", "info"],
  ["info", "info"],
  ["dir", "info"],
  ["dirxml", "info"],
  ["warn", "warning"],
  ["error", "error"],
] as const;
// pino's numbers, and the names that it and winston use. Anything else is info.
const JSON_LEVELS: readonly [LogLevel, readonly unknown[]][] = [
  ["debug", [10, 20, "trace", "debug", "verbose", "silly"]],
  ["warning", [40, "warn", "warning"]],
  ["error", [50, 60, "error", "fatal", "critical", "crit", "alert", "emerg"]],
];

interface Capture {
  /** Weak, because a socket that a handler opens keeps its async context. */
  current?: AsyncLocalStorage<WeakRef<Attempt>>;
  restoreConsole?: (() => void) | undefined;
}

/** Empty until something is captured, so that other handlers need no async context. */
export const capture = shared<Capture>("capture", () => ({}));

/** Calls a handler so that what it writes is captured for its attempt. */
export function capturing(attempt: Attempt, handler: () => unknown): unknown {
  const { current } = capture;
  if (current === undefined) {
    return handler();
  }
  const reference = new WeakRef(attempt);
  // Abort listeners run in the async context of whoever aborts.
  insideOf(attempt).run.aroundAbort = (abort) => {
    current.run(reference, abort);
  };
  // Awaited inside, since a wait that the handler returns begins only then.
  return current.run(reference, async () => await handler());
}

/**
 * Copies what the methods of `console` print inside an attempt to its log.
 * The console still prints it, and what a wrapper of these methods redacts or drops is not stored.
 *
 * @returns A function that undoes it.
 */
export function captureConsole(): () => void {
  const current = (capture.current ??= new AsyncLocalStorage<WeakRef<Attempt>>());
  if (capture.restoreConsole === undefined) {
    const originals: Record<(typeof CONSOLE_LEVELS)[number][0], (...args: never[]) => void> = {
      ...console,
    };
    for (const [method, level] of CONSOLE_LEVELS) {
      console[method] = (...args: unknown[]) => {
        const print = (): void => {
          Reflect.apply(originals[method], console, args);
        };
        const attempt = current.getStore()?.deref();
        if (attempt === undefined || isPrinting) {
          print();
          return;
        }
        // Test runners replace the console with one that prints elsewhere.
        const text =
          printedBy(print) ?? (insideOf(attempt).run.isTest ? format(...args) : undefined);
        if (text !== undefined) {
          attempt.log(text, level);
        }
      };
    }
    capture.restoreConsole = () => {
      capture.restoreConsole = undefined;
      for (const [method] of CONSOLE_LEVELS) {
        Reflect.set(console, method, originals[method]);
      }
    };
  }
  return capture.restoreConsole;
}

let isPrinting = false;

/** Returns what `print` writes to standard output and standard error, without colours. */
function printedBy(print: () => void): string | undefined {
  const parts: string[] = [];
  const restores = [process.stdout, process.stderr].map((stream) => {
    const own = Object.getOwnPropertyDescriptor(stream, "write");
    const write = stream.write.bind(stream) as (...args: unknown[]) => boolean;
    stream.write = (chunk: string | Uint8Array, ...rest: unknown[]) => {
      parts.push(typeof chunk === "string" ? chunk : Buffer.from(chunk).toString());
      return write(chunk, ...rest);
    };
    return () =>
      own === undefined
        ? Reflect.deleteProperty(stream, "write")
        : Reflect.defineProperty(stream, "write", own);
  });
  isPrinting = true;
  try {
    print();
  } finally {
    isPrinting = false;
    restores.forEach((restore) => restore());
  }
  return parts.length === 0
    ? undefined
    : stripVTControlCharacters(parts.join("")).replace(/\n$/, "");
}

/**
 * Returns a destination for a logger such as pino. Each write inside an attempt becomes one line of
 * its log, at the `level` that a JSON line names.
 *
 * @param destination Gets every write too, such as `process.stdout`. Without it, warnings and errors
 *   go to standard error; pass `null` if the logger has another destination.
 */
export function logStream(destination?: { write(text: string): unknown } | null): Writable {
  const current = (capture.current ??= new AsyncLocalStorage<WeakRef<Attempt>>());
  let hasWarned = false;
  let hasFailed = false;
  const stream = new Writable({
    decodeStrings: false,
    write(chunk: string | Buffer, _encoding, done) {
      const attempt = current.getStore()?.deref();
      // Without a destination the logger is likely to have other transports.
      if (!destination && attempt !== undefined && !hasWarned && isUsedByWinston(this)) {
        hasWarned = true;
        process.emitWarning(
          "cronoq: beside a slow winston transport such as File, logStream can store lines in " +
            "another task's log; make it the logger's only transport, and pass it a destination",
        );
      }
      const text = chunk.toString();
      const level = levelOf(text);
      if (destination === undefined && (level === "warning" || level === "error")) {
        process.stderr.write(text);
      }
      try {
        destination?.write(text);
        hasFailed = false;
      } catch (error) {
        if (!hasFailed) {
          process.emitWarning(`cronoq: the destination of logStream failed: ${textOf(error)}`);
        }
        hasFailed = true;
      }
      attempt?.log(text.trimEnd(), level);
      done(); // At once: a buffered write would lose its async context.
    },
  });
  if (destination) {
    standInForPino(stream, destination);
  }
  return stream;
}

/** Passes on what pino tells and asks its stream besides the writes. */
function standInForPino(stream: Writable, destination: object): void {
  if (Reflect.get(destination, PINO_METADATA) === true) {
    Reflect.set(stream, PINO_METADATA, true);
    for (const name of ["lastLevel", "lastMsg", "lastObj", "lastTime", "lastLogger"]) {
      Object.defineProperty(stream, name, {
        set: (value) => void Reflect.set(destination, name, value),
      });
    }
  }
  for (const name of ["flush", "flushSync"]) {
    const method: unknown = Reflect.get(destination, name);
    if (typeof method === "function") {
      Reflect.set(stream, name, method.bind(destination));
    }
  }
  // Some transports wait for the logger's configuration before they take a line.
  stream.on("message", (message) =>
    (destination as Partial<EventEmitter>).emit?.("message", message),
  );
}

/** Asks pino to set a line's level and other facts on the stream before it writes the line. */
const PINO_METADATA = Symbol.for("pino.metadata");

/** winston's transport does not pipe; the only sign of it is that it lifts the listener limit. */
function isUsedByWinston(stream: Writable): boolean {
  return stream.getMaxListeners() === Infinity && EventEmitter.defaultMaxListeners !== Infinity;
}

function levelOf(line: string): LogLevel {
  try {
    // pino writes its level first, and a field of that name after it.
    const first = /^\{"level":(\d+|"\w+"),"time":/.exec(line)?.[1];
    const json = first === undefined ? line : `{"level":${first}}`;
    const fields = (json.startsWith("{") ? JSON.parse(json) : {}) as Record<string, unknown>;
    const level = fields.level ?? fields.severity;
    // A custom number counts as the standard level below it.
    const key = typeof level === "number" ? level - (level % 10) : String(level).toLowerCase();
    return JSON_LEVELS.find(([, names]) => names.includes(key))?.[0] ?? "info";
  } catch {
    return "info";
  }
}
