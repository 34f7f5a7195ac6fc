/** Turns whatever user code throws into text. Nothing here throws, whatever it is given. */

import { inspect } from "node:util";

const CAUSES_MAX = 8;
const TYPE_NAME_MAX = 128;

/** Returns the message of an error, or any other value as text. */
export function textOf(thrown: unknown): string {
  return guarded(() => {
    const message: unknown = isError(thrown) ? thrown.message : thrown;
    if (typeof message !== "object" || message === null) {
      return String(message);
    }
    const { toString } = message as { toString?: () => unknown };
    return toString === undefined || toString === Object.prototype.toString
      ? inspect(message, { breakLength: Infinity })
      : String(toString.call(message));
  });
}

/** Returns name and message of an error and of its causes, on one line. */
export function describe(thrown: unknown): string {
  return headline(thrown) + describeCauses(thrown);
}

/** Returns what follows an error's own text in `describe`; empty if it has no cause. */
export function describeCauses(thrown: unknown): string {
  return guarded(() =>
    causesOf(thrown)
      .map((cause) => `; caused by ${headline(cause)}`)
      .join(""),
  );
}

/** Returns the stacks of an error and of its causes. Other fields may hold credentials. */
export function traceOf(thrown: unknown): string {
  return guarded(() =>
    [thrown, ...causesOf(thrown)]
      .map((each) =>
        isError(each) && typeof each.stack === "string" ? each.stack : headline(each),
      )
      .join("\ncaused by "),
  );
}

/** Returns the name of an error's class, or its `name` if the class is a general one. */
export function typeNameOf(thrown: unknown): string {
  return guarded(() => {
    if (!isError(thrown)) {
      return typeof thrown;
    }
    const { name } = thrown.constructor;
    const specific = ["", "Error", "DOMException"].includes(name) ? textOf(thrown.name) : name;
    return specific
      .slice(0, TYPE_NAME_MAX)
      .replace(/\p{Cc}/gu, "")
      .toWellFormed();
  });
}

function headline(thrown: unknown): string {
  return guarded(() => {
    const parts = isError(thrown) ? [thrown.name, textOf(thrown)] : [textOf(thrown)];
    return parts.filter((part) => part !== "").join(": ");
  });
}

/** Returns the first few errors that an error wraps, at any depth, the outermost first. */
export function causesOf(thrown: unknown): unknown[] {
  const found = new Set([thrown]);
  // A Set also visits what is added during the loop, each value once.
  for (const each of found) {
    if (found.size <= CAUSES_MAX) {
      wrappedBy(each).forEach((cause) => found.add(cause));
    }
  }
  return [...found].slice(1, 1 + CAUSES_MAX);
}

/** Returns an error's `cause`, and the members of an `AggregateError` or a `SuppressedError`. */
export function wrappedBy(thrown: unknown): unknown[] {
  try {
    if (!isError(thrown)) {
      return [];
    }
    // By name too: another realm has its own classes.
    const { error, errors, name, suppressed } = thrown as Error & Record<string, unknown>;
    const cause = causeOf(thrown);
    const isAggregate = thrown instanceof AggregateError || name === "AggregateError";
    return [
      ...(cause === undefined || cause === null ? [] : [cause]),
      ...(isAggregate && Array.isArray(errors) ? (errors as unknown[]) : []),
      ...(name === "SuppressedError" ? [error, suppressed] : []),
    ];
  } catch {
    return [];
  }
}

/** In verror and its relatives, `cause` is a method. A function that was given as one is not called. */
function causeOf(error: Error): unknown {
  const { cause } = error;
  return typeof cause === "function" && !Object.hasOwn(error, "cause") ? cause.call(error) : cause;
}

/** Whether a value is an error, of any realm. */
export function isError(value: unknown): value is Error {
  try {
    // Under Vitest, jsdom's DOMException passes neither of the first two checks.
    return value instanceof Error || Error.isError(value) || value instanceof DOMException;
  } catch {
    return false; // A revoked proxy has no prototype to read.
  }
}

/** Getters and `toString` are user code too. */
function guarded(text: () => string): string {
  try {
    return text();
  } catch {
    return "an unprintable value was thrown";
  }
}
