/**
 * Converts a decoded value to the form that a schema wants.
 *
 * A codec cannot know that a string was a `Date`, or that 7 was a `bigint`, and a Standard Schema does
 * not tell its types. It does tell where it refuses a value, so other forms of the same value are tried
 * at those places. What a schema accepts as it is stays untouched, unless it would be replaced or dropped.
 */

import { types } from "node:util";

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { unshared } from "../util/bytes.js";
import { copyForValidator } from "./copies.js";
import { hidesForms, withHiddenForms } from "./hidden-forms.js";
import { checkDigits } from "./instants.js";
import { checkProtoKey } from "./proto-key.js";
import { markedTexts } from "./string-runs.js";

export type ValidationResult = StandardSchemaV1.Result<unknown> & { readonly schema?: object };
/** Yields values to validate and is given the results, so that it serves synchronous and other schemas. */
export type Validating<T> = Generator<unknown, T, ValidationResult>;
export type Path = readonly PropertyKey[];

const INSTANT = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$/;
const DAY = /^\d{4}-\d\d-\d\d$/;
export const MSGPACK = /^[ \t]*application\/msgpack/i;
// A round converts all refused places. Those inside a Set or Map show only in a later one.
const USUAL_ROUNDS = 8;
// A schema that stops at its first issue needs a round for each place. This bounds rounds times values.
const VISITS_MAX = 250_000;

/** The base64 that a string may be. pydantic can write the URL-safe alphabet. */
type Alphabet = "either" | "none" | "standard";

/** Returns the alphabet of a place: none for the text of a pydantic model, or of the whole payload. */
function alphabets(contentType: string): (path: Path) => Alphabet {
  const names = /;text=([^;]*)/.exec(contentType)?.[1]?.split("+") ?? [];
  const isAllText = names.includes("*") || /^[ \t]*text\//i.test(contentType);
  const usual = contentType.includes(";bytes=base64url") ? "either" : "standard";
  return (path) => (isAllText || path.some((key) => names.includes(String(key))) ? "none" : usual);
}

/** An issue with what zod adds: the issues of each of a union's members, or the allowed literals. */
interface ZodIssue extends StandardSchemaV1.Issue {
  readonly code?: unknown;
  readonly errors?: readonly (readonly ZodIssue[])[];
  readonly expected?: unknown;
  readonly values?: readonly unknown[];
}

/** A place that a schema has refused. */
interface Place {
  readonly path: Path;
  readonly original: unknown;
  /** Those that have not been tried yet. */
  readonly forms: unknown[];
}

/** Validates a value, in other forms if need be. Refusals are those of the last form that helped. */
export function* inAnyForm(given: unknown, contentType = ""): Validating<ValidationResult> {
  const result = yield* inOtherForms(given, contentType, false);
  const hasNullItem =
    result.issues &&
    placesOf(result.issues, []).some((path) => isNullItem(valueAt(given, path), path));
  // A last resort, since another member of a union may take the null once the rest is converted.
  const last = hasNullItem === true ? yield* inOtherForms(given, contentType, true) : result;
  if (last.issues === undefined) {
    checkProtoKey(given, last.value, last.schema);
  }
  return last;
}

/** Whether a value is a null in an array, which is also how the codecs write `undefined` there. */
function isNullItem(value: unknown, path: Path): boolean {
  return value === null && typeof path.at(-1) === "number";
}

function* inOtherForms(
  given: unknown,
  contentType: string,
  triesUndefined: boolean,
): Validating<ValidationResult> {
  let result = yield given;
  const hiding = result.schema && hidesForms(result.schema) ? result.schema : undefined;
  if (result.issues === undefined && hiding === undefined) {
    return result;
  }
  const untried = new Map<string, Place>();
  const copies = new Set<unknown>();
  const alphabetAt = alphabets(contentType);
  const texts = markedTexts(given, contentType);
  const formsAt = (original: unknown, path: Path): unknown[] =>
    // Go writes an array of bytes as a list in JSON, and as binary in MessagePack.
    types.isUint8Array(original) && MSGPACK.test(contentType)
      ? [[...original], ...formsOf(original, "none", texts)]
      : triesUndefined && isNullItem(original, path)
        ? [undefined]
        : formsOf(original, alphabetAt(path), texts);
  let value = hiding ? withHiddenForms(given, hiding, formsAt) : given;
  if (!Object.is(value, given)) {
    result = yield value;
  }
  const allows = roundLimit(given);
  for (let round = 0; result.issues !== undefined && allows(round); round += 1) {
    // No other form cures an unknown key, and trying one would undo the conversions of the fields.
    const curable = ofViableMembers(result.issues, value).filter(
      ({ code }) => code !== "unrecognized_keys",
    );
    const paths = new Map(
      placesOf(curable, [])
        .map((path) => upToSet(value, path))
        .map((path) => [keyOf(path), path]),
    );
    let isChanged = false;
    for (const [key, path] of paths) {
      const original = valueAt(value, path);
      // A pipe can refuse the `undefined` that its input allows.
      const wasNull = original === undefined && valueAt(given, path) === null;
      const place = untried.get(key) ?? {
        path,
        original,
        forms: wasNull ? [null] : formsAt(original, path),
      };
      untried.set(key, place);
      if (place.forms.length > 0) {
        value = withValueAt(value, path, place.forms.shift(), copies);
        isChanged = true;
      }
    }
    if (!isChanged) {
      break;
    }
    result = yield value;
  }
  const mistaken = yield* takenForRecords(value, [...untried.values()], allows);
  if (result.issues === undefined && mistaken.length === 0) {
    for (const { original, path } of untried.values()) {
      checkDigits(original, valueAt(value, path));
    }
    return result;
  }
  for (const { original, path } of mistaken) {
    value = withValueAt(value, path, original, copies);
  }
  // The message is about what was sent: -3 is "too small", and not "a bigint".
  for (const path of placesOf(result.issues ?? [], [])) {
    const place = untried.get(keyOf(path));
    if (place?.original !== undefined) {
      value = withValueAt(value, path, place.original, copies);
    }
  }
  return yield value;
}

/** zod 3 names a Set's member by its position, but the Set is converted as a whole. */
function upToSet(value: unknown, path: Path): Path {
  const end = path.findIndex((_, length) => types.isSet(valueAt(value, path.slice(0, length))));
  return end < 0 ? path : path.slice(0, end);
}

/** Returns a test of whether a round may run. It measures the value only after the usual rounds. */
function roundLimit(value: unknown): (round: number) => boolean {
  let size: number | undefined;
  return (round) => round < USUAL_ROUNDS || round * (size ??= countValues(value)) < VISITS_MAX;
}

function countValues(root: unknown): number {
  const values = [root];
  for (const value of values) {
    if (values.length < VISITS_MAX && (isRecord(value) || Array.isArray(value))) {
      Object.values(value).forEach((item) => values.push(item));
    }
  }
  return values.length;
}

/**
 * Returns the converted places at which a schema wants a record. It takes any object for one, so a
 * Map, Date or Buffer there would pass as a record without fields and get its defaults. Only a schema
 * that wants the converted type refuses an object of an unknown class in its place.
 */
function* takenForRecords(
  value: unknown,
  places: readonly Place[],
  allows: (round: number) => boolean,
): Validating<Place[]> {
  const mistaken: Place[] = [];
  let open = places.filter(({ original, path }) => {
    const form = valueAt(value, path);
    return typeof form === "object" && form !== null && form !== original;
  });
  // A place inside another one shows only in a later round.
  for (let round = 0; open.length > 0 && allows(round); round += 1) {
    const copies = new Set<unknown>();
    const { issues } = yield open.reduce(
      (made, { path }) => withValueAt(made, path, lookalikeOf(valueAt(value, path)), copies),
      value,
    );
    if (issues === undefined) {
      return [...mistaken, ...open];
    }
    const paths = placesOf(issues, [], true);
    const refused = new Set(paths.map(keyOf));
    const entered = new Set(
      paths.flatMap((path) => path.map((_, end) => keyOf(path.slice(0, end)))),
    );
    const rest: Place[] = [];
    for (const place of open) {
      const key = keyOf(place.path);
      if (!refused.has(key)) {
        (entered.has(key) ? mistaken : rest).push(place);
      }
    }
    open = rest.length < open.length ? rest : [];
  }
  return mistaken;
}

/** Returns an object of an unknown class that coerces as `form` does, as in `z.coerce.number()`. */
function lookalikeOf(form: unknown): unknown {
  return Object.create({
    [Symbol.toPrimitive]: (hint: string) => (hint === "number" ? Number(form) : String(form)),
  });
}

/** Passes a validation on, and also returns the form of the value that got its result. */
export function* withForm(
  steps: Validating<ValidationResult>,
): Validating<[ValidationResult, unknown]> {
  const forms = new Map<ValidationResult, unknown>();
  let step = steps.next();
  while (step.done !== true) {
    const result = yield step.value;
    forms.set(result, step.value);
    step = steps.next(result);
  }
  return [step.value, forms.get(step.value)];
}

/** Returns a value with bytes in the place of the base64 that `form` has decoded. */
export function withDecodedBytes(value: unknown, form: unknown): unknown {
  if (typeof value === "string" && types.isUint8Array(form)) {
    return form;
  }
  if (value === form || !(isRecord(value) || Array.isArray(value))) {
    return value;
  }
  const copies = new Set<unknown>();
  const parts = types.isSet(form) ? [...form] : form;
  return Object.entries(value).reduce<unknown>((made, [key, item]) => {
    const decoded = withDecodedBytes(item, valueAt(parts, [key]));
    return Object.is(decoded, item) ? made : withValueAt(made, [key], decoded, copies);
  }, value);
}

/** Returns a result that names its schema, whose structure may tell more than its issues. */
export function givenBy(schema: object, result: ValidationResult): ValidationResult {
  return result.issues ? { issues: result.issues, schema } : { value: result.value, schema };
}

/** Drives a validation with a synchronous schema; undefined if the schema turns out not to be. */
export function runSync<T>(
  steps: Validating<T>,
  validate: (copy: unknown, original: unknown) => ValidationResult | undefined,
): { readonly value: T } | undefined {
  let step = steps.next();
  while (step.done !== true) {
    const result = validate(copyForValidator(step.value), step.value);
    if (result === undefined) {
      return undefined;
    }
    step = steps.next(result);
  }
  return step;
}

/** Drives a validation with any Standard Schema. */
export async function runAsync<T>(steps: Validating<T>, schema: StandardSchemaV1): Promise<T> {
  const standard = schema["~standard"];
  let step = steps.next();
  while (step.done !== true) {
    const value = standard.vendor === "cronoq" ? step.value : copyForValidator(step.value);
    step = steps.next(givenBy(schema, await standard.validate(value)));
  }
  return step.value;
}

/** The place of an issue. That of a Set's member is the Set, since valibot gives it no key. */
export function pathOf({ path = [] }: StandardSchemaV1.Issue): Path {
  const inSet = path.findIndex((part) => (part as { type?: unknown } | null)?.type === "set");
  const parts = inSet < 0 ? path : path.slice(0, inSet);
  return Array.from(parts, (part) => (typeof part === "object" ? part.key : part));
}

/** The places of issues, and of those that zod and valibot nest in the issue of a union. */
function placesOf(
  issues: Iterable<StandardSchemaV1.Issue>,
  outer: Path,
  withUnions = false,
): Path[] {
  return Array.from(issues).flatMap((issue) => {
    const path = [...outer, ...pathOf(issue)];
    const { code, errors, issues: inner } = issue as ZodIssue & { issues?: unknown };
    const nested = errors ?? inner;
    const members = Array.isArray(nested) ? (nested.flat() as StandardSchemaV1.Issue[]) : [];
    const base = code === "union" ? outer : path; // arktype's inner paths begin at the root.
    const deeper = placesOf(members, base, withUnions).filter((each) => each.length > path.length);
    return deeper.length > 0 && !withUnions ? deeper : [path, ...deeper];
  });
}

/**
 * Drops the issues of those members of zod's unions that no conversion can satisfy: they have another
 * tag or an unrelated type, or require a missing field. Converting for them would change what the right
 * member accepts.
 */
function ofViableMembers(issues: readonly ZodIssue[], value: unknown): ZodIssue[] {
  return Array.from(issues, (issue) => {
    if (issue.code !== "invalid_union" || issue.errors === undefined) {
      return issue;
    }
    const given = valueAt(value, pathOf(issue));
    const isFinal = (inner: ZodIssue): boolean => {
      const refused = valueAt(given, pathOf(inner));
      const literal = Number.isSafeInteger(refused) ? BigInt(refused as number) : refused;
      return (
        refused === undefined ||
        (inner.expected === "string" && ["boolean", "number"].includes(typeof refused)) ||
        (inner.expected === "number" && ["boolean", "string"].includes(typeof refused)) ||
        (inner.code === "invalid_value" && !inner.values?.includes(literal))
      );
    };
    const viable = issue.errors.filter((member) => !member.some(isFinal));
    return { ...issue, errors: viable.map((member) => ofViableMembers(member, given)) };
  });
}

function keyOf(path: Path): string {
  return JSON.stringify(path.map(String));
}

function formsOf(value: unknown, alphabet: Alphabet, texts: ReadonlySet<string>): unknown[] {
  if (typeof value === "string") {
    const date = INSTANT.test(value) || DAY.test(value) ? new Date(value) : undefined;
    const bytes = Buffer.from(value, "base64");
    if (date !== undefined) {
      // Date takes February 30 for a day in March.
      const day = value.slice(0, 10);
      return Number.isNaN(date.getTime()) || !new Date(day).toISOString().startsWith(day)
        ? []
        : [date];
    }
    const standard =
      alphabet === "either" ? value.replaceAll("-", "+").replaceAll("_", "/") : value;
    const isText = alphabet === "none" || texts.has(value);
    return !isText && bytes.toString("base64") === standard ? [unshared(bytes)] : [];
  }
  if (typeof value === "number") {
    return Number.isSafeInteger(value) ? [BigInt(value)] : [];
  }
  if (typeof value === "bigint") {
    // Only if the number prints the same digits, as 1e20 does. An id would change.
    return String(Number(value)) === String(value) ? [Number(value)] : [];
  }
  if (types.isUint8Array(value)) {
    return Buffer.isBuffer(value) ? [] : [unshared(Buffer.from(value))];
  }
  if (types.isDate(value)) {
    return [value.toJSON()];
  }
  if (Array.isArray(value)) {
    const converted = value.map((item: unknown) =>
      (Array.isArray(item) ? bytesOf(item) : formsOf(item, alphabet, texts)).find(
        (form) => !types.isMap(form),
      ),
    );
    return [...bytesOf(value), ...setsOf(value, converted)];
  }
  if (!isRecord(value)) {
    return [];
  }
  const { data, type } = value;
  const isBuffer = type === "Buffer" && Array.isArray(data) && data.every(isByte);
  return [isBuffer ? unshared(Buffer.from(data)) : new Map(Object.entries(value))];
}

/** zod does not tell which member of a Set it refuses, so the members are converted by their type. */
function setsOf(members: readonly unknown[], converted: readonly unknown[]): Set<unknown>[] {
  const present = new Set(
    members.filter((_, at) => converted[at] !== undefined).map((it) => typeof it),
  );
  const choices = [...present].reduce<string[][]>(
    (made, type) => [...made, ...made.map((others) => [...others, type])],
    [[]],
  );
  return choices.map(
    (chosen) =>
      new Set(members.map((it, at) => (chosen.includes(typeof it) ? (converted[at] ?? it) : it))),
  );
}

function bytesOf(items: readonly unknown[]): Uint8Array[] {
  return items.every(isByte) ? [unshared(Buffer.from(items))] : [];
}

function isByte(item: unknown): item is number {
  return typeof item === "number" && (item & 0xff) === item;
}

export function isRecord(value: unknown): value is Record<PropertyKey, unknown> {
  return (
    typeof value === "object" && value !== null && Object.getPrototypeOf(value) === Object.prototype
  );
}

export function valueAt(root: unknown, path: Path): unknown {
  let value = root;
  for (const key of path) {
    if (types.isMap(value)) {
      value = value.get(key);
    } else if ((isRecord(value) || Array.isArray(value)) && Object.hasOwn(value, key)) {
      value = (value as Record<PropertyKey, unknown>)[key];
    } else {
      return undefined;
    }
  }
  return value;
}

/** Returns `root` with one place set. Containers on the way are copied once, and noted in `copies`. */
export function withValueAt(
  root: unknown,
  [key, ...rest]: Path,
  item: unknown,
  copies: Set<unknown>,
): unknown {
  if (key === undefined) {
    return item;
  }
  const value = withValueAt(valueAt(root, [key]), rest, item, copies);
  if (types.isMap(root)) {
    const map = copies.has(root) ? root : new Map(root);
    copies.add(map);
    return map.set(key, value);
  }
  if (!isRecord(root) && !Array.isArray(root)) {
    return root;
  }
  const copy = copies.has(root)
    ? root
    : Array.isArray(root)
      ? [...(root as unknown[])]
      : { ...root };
  copies.add(copy);
  // Defined, not assigned: the key may be `__proto__`.
  const property = { value, configurable: true, enumerable: true, writable: true };
  return Object.defineProperty(copy, key, property);
}
