/** Validates a decoded value, for readers and for the check before a submit. */

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { PayloadError } from "../errors.js";
import { shared } from "../util/shared.js";
import { textOf } from "../util/thrown.js";
import { inAnyForm, isRecord, pathOf, type Validating, type ValidationResult } from "./forms.js";

type Issues = readonly StandardSchemaV1.Issue[] & { readonly cause?: unknown };

/** Validates a result. `null` also stands for `undefined`, which JSON lacks. */
export function* asResult(value: unknown, contentType = ""): Validating<ValidationResult> {
  return yield* orElse(yield* inAnyForm(value, contentType), value === null ? [undefined] : []);
}

/** Validates a payload. SDKs send a task without arguments as nothing, `null` or `{}`. */
export function* asPayload(value: unknown, contentType = ""): Validating<ValidationResult> {
  const result = yield* inAnyForm(value, contentType);
  return yield* orElse(result, result.issues && isNone(value) ? [undefined, null, {}] : []);
}

export function isNone(value: unknown): boolean {
  return (
    value === undefined || value === null || (isRecord(value) && Object.keys(value).length === 0)
  );
}

function* orElse(
  result: ValidationResult,
  others: readonly unknown[],
): Validating<ValidationResult> {
  for (const other of result.issues === undefined ? [] : others) {
    const next = yield other;
    if (next.issues === undefined) {
      return next;
    }
  }
  return result;
}

// The issues behind each error of `parseStandard`, which say where a value needs another form.
const standardIssues = shared("standardIssues", () => new WeakMap<object, Issues>());

/** Does the work of `parse` for a Standard Schema that has none. */
export function parseStandard(schema: StandardSchemaV1, value: unknown): unknown {
  const result = schema["~standard"].validate(value);
  if ("then" in result) {
    result.then(undefined, () => undefined); // An unhandled rejection would end the process.
    throw new PayloadError("the schema must be synchronous here");
  }
  if (result.issues !== undefined) {
    const error = mismatch(result.issues);
    standardIssues.set(error, result.issues);
    throw error;
  }
  return result.value;
}

/** Validates with `parse`, and turns what that throws into issues. */
export function tryParse(
  parser: { parse(value: unknown): unknown },
  value: unknown,
): ValidationResult {
  try {
    return { value: parser.parse(value), schema: parser };
  } catch (cause) {
    const known = standardIssues.get(cause as object);
    if (known !== undefined) {
      return { issues: known, schema: parser };
    }
    const { issues } = Object(cause) as { issues?: unknown };
    const isListed = Array.isArray(issues) && issues.length > 0 && issues.every(isIssue);
    return {
      issues: Object.assign(isListed ? [...issues] : [{ message: textOf(cause) }], { cause }),
      schema: parser,
    };
  }
}

function isIssue(issue: unknown): issue is StandardSchemaV1.Issue {
  const { message, path } = Object(issue) as { message?: unknown; path?: unknown };
  return (
    typeof message === "string" &&
    Array.isArray(path) &&
    path.every((key) => typeof key === "string" || typeof key === "number")
  );
}

/** The issues on one line, since failures are grouped by their first. */
export function mismatch(issues: Issues): PayloadError {
  const texts = Array.from(issues, (issue) => {
    const keys = pathOf(issue).map(String);
    return keys.length > 0 ? `${keys.join(".")}: ${issue.message}` : issue.message;
  });
  return new PayloadError(`payload does not match its schema: ${texts.join("; ")}`, {
    cause: issues.cause,
  });
}

/** Returns the value of a result, or throws its issues. */
export function accepted(result: ValidationResult | undefined): unknown {
  if (result?.issues !== undefined) {
    throw mismatch(result.issues);
  }
  return result?.value;
}
