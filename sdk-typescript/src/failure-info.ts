/** The code and details by which programs tell failures apart. */

import type { FailureInfo as WireFailure } from "./gen/cronoq/v1/task.js";
import { hasLoneSurrogate, readJson, writeUnmarkedJson } from "./payloads/values.js";
import { serializable } from "./util/serializable.js";
import { textOf } from "./util/thrown.js";
import type { FailureInfo } from "./views.js";

export const FAILURE_INFO_SINCE = 8;
const CODE_MAX = 256;
const DETAILS_BYTES_MAX = 4096;
// An error's subclass may have a `code` or `failure` of its own.
const FAILURE = Symbol.for("cronoq.failure");
// The details as they arrived, so that passing them on changes no digit.
const WIRE = Symbol.for("cronoq.failure.wire");

/** What a failure may say for programs. It is kept if the failure ends the task or the step. */
export interface FailureOptions extends ErrorOptions {
  /** Names the kind of failure, such as `out_of_stock`. */
  readonly code?: string | undefined;
  /** A value of at most 4096 bytes as JSON. Any other is dropped, and the message says so. */
  readonly details?: unknown;
}

/**
 * Returns a failure as a server keeps it, and a note for the message if details were dropped. The
 * server's limits apply here too, so that a step's error is the same before and on replay.
 */
export function encodeFailure({
  code,
  details,
}: FailureOptions): [WireFailure | undefined, string] {
  let raw = Buffer.alloc(0);
  let problem = "";
  try {
    const json = details === undefined ? "" : writeUnmarkedJson(details);
    if (json.length <= DETAILS_BYTES_MAX && hasLoneSurrogate(json)) {
      throw new RangeError("a string has a lone surrogate"); // The server refuses it.
    }
    raw = Buffer.from(json);
  } catch (error) {
    problem = `they cannot be encoded: ${textOf(error)}`;
  }
  if (raw.length > DETAILS_BYTES_MAX) {
    problem = `they have ${raw.length} bytes, and the limit is ${DETAILS_BYTES_MAX}`;
    raw = Buffer.alloc(0);
  }
  const whole = textOf(code ?? "")
    .slice(0, 2 * CODE_MAX)
    .replaceAll("\0", "\ufffd")
    .toWellFormed();
  const wire = { code: Array.from(whole).slice(0, CODE_MAX).join(""), details: raw };
  const isEmpty = wire.code === "" && raw.length === 0;
  return [isEmpty ? undefined : wire, problem && `\nits details were dropped: ${problem}`];
}

/** Returns a failure with its details decoded. */
export function readFailure(wire: WireFailure | undefined): FailureInfo | undefined {
  if (wire === undefined) {
    return undefined;
  }
  const text = Buffer.from(wire.details).toString();
  const failure = { code: wire.code, details: text === "" ? undefined : readJson(text) };
  return Object.defineProperty(serializable(failure), WIRE, { value: wire });
}

/** Returns the field `failure` of a view, which is left out if there is none. */
export function failureField(
  wire: WireFailure | undefined,
): { failure?: FailureInfo | undefined } | undefined {
  return wire && { failure: readFailure(wire) };
}

/** Returns a failure as it is reported. */
export function writeFailure(failure: FailureInfo | undefined): WireFailure | undefined {
  return failure && ((failure as { [WIRE]?: WireFailure })[WIRE] ?? encodeFailure(failure)[0]);
}

/** Makes an error fail its task with a code and details. */
export function withFailure<E extends Error>(error: E, wire: WireFailure | undefined): E {
  return wire ? Object.defineProperty(error, FAILURE, { value: wire, configurable: true }) : error;
}

/** Returns the code and details that an error was given. */
export function failureOf(error: unknown): WireFailure | undefined {
  return (error as { [FAILURE]?: WireFailure } | null | undefined)?.[FAILURE];
}
