/**
 * Decides which inherited task options count. A getter may only share an option's name, so its value
 * is checked against the server's fixed rules here, where it can still be left out.
 */

import { JsonCodec } from "../payloads/codecs.js";
import { RETRY, type RetryPolicy, TASK_SPEC, type TaskSpec } from "../spec.js";
import { copyFields } from "../util/fields.js";
import { writeSpec } from "./convert.js";

const YEAR_MS = 366 * 86_400_000;
const MULTIPLIER_MAX = 1e6;
const NAME_OR_EMPTY = /^[\w.:-]{0,64}$/;
const WORD_OR_EMPTY = /^\P{Cc}{0,256}$/u;
const RESOURCE = /^[\w.:-]{1,64}(:\P{Cc}{1,256})?$/u;
const EXCLUSIVE = [
  ["deadlineInMs", "deadlineAt"],
  ["startInMs", "startAt"],
  ["delayMs", "notBefore"],
  ["supersede", "deps"],
] as const;

/** Copies task options, with the inherited ones that are valid beside the others and the defaults. */
export function copyOptions<T extends object>(given: T, defaults?: TaskSpec): T {
  return copyFields(given, TASK_SPEC, (field, others) =>
    isValidOption(field, { ...defaults, ...others }),
  );
}

/** Copies a retry policy, with its valid inherited fields. */
export function copyRetry(given: RetryPolicy | undefined): RetryPolicy {
  return copyFields(given, RETRY, isValidRetry);
}

/** The `FieldCheck` of task options. */
export function isValidOption(field: TaskSpec, others: TaskSpec): boolean {
  const spec = writeSpec({ ...field, payload: undefined }, new JsonCodec());
  const pairs = [...spec.tags, ...spec.labels];
  return (
    hasValidDurations(field) &&
    isValidRetry(field.retry ?? {}) &&
    [spec.pool, spec.tenant].every((name) => NAME_OR_EMPTY.test(name)) &&
    [spec.kind, spec.contentType, ...pairs.flat()].every((word) => WORD_OR_EMPTY.test(word)) &&
    pairs.every(([name]) => name !== "") &&
    !(spec.key + spec.sequence).includes("\0") &&
    [spec.deadlineUnixNs, spec.startUnixNs, spec.notBeforeUnixNs].every((ns = 0n) => ns >= 0n) &&
    [...spec.resources].every(([name, amount]) => RESOURCE.test(name) && amount > 0) &&
    !EXCLUSIVE.some(
      (pair) =>
        pair.some((name) => name in field) &&
        pair.every((name) => isSet(field[name] ?? others[name])),
    )
  );
}

/** Whether all fields in milliseconds are from 0 to a year. */
export function hasValidDurations(fields: object): boolean {
  return Object.entries(fields).every(
    ([name, ms]) => !name.endsWith("Ms") || !(ms < 0 || ms > YEAR_MS),
  );
}

function isValidRetry(retry: RetryPolicy): boolean {
  const { initialBackoffMs, maxBackoffMs, multiplier = 0 } = retry;
  return (
    hasValidDurations({ initialBackoffMs, maxBackoffMs }) &&
    multiplier >= 0 &&
    multiplier <= MULTIPLIER_MAX
  );
}

function isSet(value: unknown): boolean {
  return Array.isArray(value) ? value.length > 0 : value !== undefined && value !== null;
}
