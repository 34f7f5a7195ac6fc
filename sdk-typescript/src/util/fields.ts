/**
 * Checks the names and types in an options object. The compiler does not for plain JavaScript or
 * for objects built elsewhere, and a misspelt option would silently take its default.
 */

import { InvalidFieldError } from "../errors.js";

const isString = (value: unknown): boolean => typeof value === "string" && value.isWellFormed();
// Not an array or a Map, whose entries would be lost.
const isObject = (value: unknown): value is object =>
  typeof value === "object" && value !== null && !(Symbol.iterator in value);

const warned = new Set<string>();

const TYPES = {
  amounts: ["a plain object", isObject],
  any: ["anything", () => true],
  array: ["an array", Array.isArray],
  boolean: ["true or false", (value) => typeof value === "boolean"],
  bytes: ["a Uint8Array", (value) => ArrayBuffer.isView(value)],
  count: [
    "a whole number of 32 bits",
    (value) => typeof value === "number" && value >>> 0 === value,
  ],
  function: ["a function", (value) => typeof value === "function"],
  number: ["a number", (value) => typeof value === "number" && !Number.isNaN(value)],
  object: ["a plain object", isObject],
  pairs: [
    "a plain object of strings",
    (value) => isObject(value) && Object.entries(value).every((pair) => pair.every(isString)),
  ],
  parser: [
    "something that has parse(), such as a zod schema or one of a definition's schemas",
    (value) => typeof (value as { parse?: unknown }).parse === "function",
  ],
  signal: ["an AbortSignal", (value) => isObject(value) && "throwIfAborted" in value],
  string: ["a well-formed string", isString],
  strings: ["an array of strings", (value) => Array.isArray(value) && value.every(isString)],
} as const satisfies Record<string, readonly [string, (value: unknown) => boolean]>;

/** The type of each field of `T`, or the fields of a nested object. The compiler keeps it complete. */
export type Shape<T> = { readonly [Name in keyof T]-?: AnyShape[string] };

/** The shape of any object. */
export interface AnyShape {
  readonly [name: string]: keyof typeof TYPES | AnyShape;
}

/** Throws unless `given` has only fields of the shape, each of its type, null or undefined. */
export function checkFields(
  given: unknown,
  shape: AnyShape,
  Refusal: new (message: string) => Error = InvalidFieldError,
): void {
  const problem = isObject(given)
    ? problemOf(given, shape)
    : `expected an object with fields of: ${Object.keys(shape).join(", ")}`;
  if (problem !== undefined) {
    throw new Refusal(problem);
  }
  warnIfUnread(given, "argument");
  if ("codec" in shape && isObject(given) && "encode" in given && !("codec" in given)) {
    warnOnce("a codec in the place of the options is not used; pass { codec }");
  }
}

/** Whether one inherited field is valid beside the fields kept so far. To throw means no. */
export type FieldCheck = (field: object, others: object) => boolean;

/** Emits a warning, unless it was emitted before. */
export function warnOnce(message: string): void {
  if (!warned.has(message)) {
    warned.add(message);
    process.emitWarning(`cronoq: ${message}`);
  }
}

/** Like `{ ...given }`, but keeps the shape's valid inherited fields, such as the getters of a class. */
export function copyFields<T extends object>(
  given: T | undefined,
  shape: AnyShape,
  isValid: FieldCheck = () => true,
): T {
  const copy: Record<string, unknown> = { ...given };
  if (isObject(given) && Object.getPrototypeOf(given) !== Object.prototype) {
    for (const name of Object.keys(shape)) {
      const isInherited = name in given && !Object.hasOwn(copy, name);
      const value = isInherited
        ? inheritedField(given, name, shape, (field) => isValid(field, copy))
        : undefined;
      if (value !== undefined) {
        copy[name] = value;
      }
    }
  }
  return copy as T;
}

/** A member may only share an option's name: skips a method, and warns of a getter that does not fit. */
function inheritedField(
  given: object,
  name: string,
  shape: AnyShape,
  isValid: (field: object) => boolean,
): unknown {
  let problem = `${name}: its getter threw`;
  try {
    const value: unknown = Reflect.get(given, name);
    if (value === undefined || value === null || typeof value === "function") {
      return undefined;
    }
    const mismatch = problemOf({ [name]: value }, shape);
    problem = mismatch ?? `${name}: is invalid, or conflicts with another option`;
    if (mismatch === undefined && isValid({ [name]: value })) {
      return value;
    }
  } catch {
    // The error may quote the value, which the warning must not.
  }
  warnOnce(`an inherited option is ignored: ${problem}`);
  return undefined;
}

/** Whether it inherits values or getters, which `Object.entries` omits. */
export function inheritsEntries(given: unknown): boolean {
  const parent: unknown = isObject(given) ? Object.getPrototypeOf(given) : null;
  if (parent === null || parent === Object.prototype) {
    return false;
  }
  return (
    Object.entries(Object.getOwnPropertyDescriptors(parent)).some(
      ([name, { value }]) => name !== "__proto__" && typeof value !== "function",
    ) || inheritsEntries(parent)
  );
}

/** Warns of inherited pairs. Any name is valid, so they cannot be told from a class's other getters. */
export function warnIfInherited(pairs: unknown, name: string): void {
  if (inheritsEntries(pairs) && !warned.has(name)) {
    warned.add(name);
    process.emitWarning(`cronoq: ${name}: inherited entries are ignored; give a plain object`);
  }
}

/** Throws for a promise, which has no fields: as a filter, it would select every task. */
export function checkAwaited(given: object | undefined, name: string): void {
  if (typeof (given as { then?: unknown } | undefined)?.then === "function") {
    throw new InvalidFieldError(`${name}: is a promise; await it`);
  }
}

/** Whether it is a Date or a Temporal value, neither of which has fields of its own. */
export function isTime(given: unknown): boolean {
  return (
    isObject(given) && /^\[object (Date\]|Temporal\.)/.test(Object.prototype.toString.call(given))
  );
}

/** Warns of a promise, a Map or a time in the place of a plain object, where it counts as empty. */
export function warnIfUnread(given: unknown, name: string): void {
  const isPromise = given instanceof Promise;
  if ((isPromise || given instanceof Map || isTime(given)) && !warned.has(name)) {
    warned.add(name);
    const problem = isPromise
      ? "a promise is ignored; await it"
      : `a ${given instanceof Map ? "Map" : "time"} is ignored; give a plain object`;
    process.emitWarning(`cronoq: ${name}: ${problem}`);
  }
}

/** Never quotes a value: it may be a token. */
function problemOf(given: object, shape: AnyShape): string | undefined {
  for (const name of Object.keys(given)) {
    const value = (given as Record<string, unknown>)[name];
    if (value === undefined || value === null) {
      continue;
    }
    const type = Object.hasOwn(shape, name) ? shape[name] : undefined;
    if (type === undefined) {
      return `${name}: unknown option; ${hint(name, Object.keys(shape))}`;
    }
    const [wanted, fits] = TYPES[typeof type === "string" ? type : "object"];
    if (!fits(value)) {
      return `${name}: must be ${wanted}`;
    }
    if (type !== "any") {
      warnIfUnread(value, name);
    }
    if (type === "pairs" || type === "amounts") {
      warnIfInherited(value, name);
    }
    const nested = typeof type === "string" ? undefined : problemOf(value, type);
    if (nested !== undefined) {
      return `${name}.${nested}`;
    }
  }
  return undefined;
}

function hint(name: string, known: readonly string[]): string {
  const stem = name.replaceAll("_", "").toLowerCase();
  const close = known.filter((each) => each.toLowerCase().startsWith(stem));
  return close.length > 0 ? `did you mean ${close.join(" or ")}?` : `known: ${known.join(", ")}`;
}
