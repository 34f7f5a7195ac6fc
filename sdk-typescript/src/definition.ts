/** One typed definition per kind of task, which handlers, clients and tests share. */

import { isDeepStrictEqual } from "node:util";

import { InvalidFieldError } from "./errors.js";
import { JsonCodec } from "./payloads/codecs.js";
import type { AfterJson } from "./payloads/json-types.js";
import { validatedBy } from "./payloads/outgoing.js";
import { type InputOf, type OutputOf, type Schema, standardOf } from "./payloads/schema.js";
import { TASK_SPEC, type TaskOptions, type TaskSpec } from "./spec.js";
import { writeSpec } from "./transport/convert.js";
import { copyOptions, copyRetry, isValidOption } from "./transport/inherited.js";
import {
  type AnyShape,
  checkFields,
  copyFields,
  inheritsEntries,
  warnIfInherited,
  warnIfUnread,
  warnOnce,
} from "./util/fields.js";
import { shared } from "./util/shared.js";

const PER_TASK = ["key", "deps", "deadlineAt", "startAt", "notBefore", "traceContext"] as const;
const MERGED = ["retry", "resources", "tags", "labels"] as const;
const DECLARABLE = [
  ...MERGED,
  "priority",
  "timeoutMs",
  "durationHintMs",
  "deadlineInMs",
  "expiresInMs",
  "delayMs",
  "maxDelayMs",
  "sequence",
  "supersede",
  "holdOnFailure",
] as const;
const NO_DEFAULTS: readonly string[] = [...PER_TASK, "kind"];
const DEFINITION: AnyShape = {
  ...Object.fromEntries(Object.entries(TASK_SPEC).filter(([name]) => !NO_DEFAULTS.includes(name))),
  description: "string",
  declareSchemas: "boolean",
  retries: "count",
};

/** The options that a definition gives to each of its tasks. */
export type TaskDefaults = Omit<TaskOptions, (typeof PER_TASK)[number]>;

interface DefinitionOptions {
  /** What the task does, at most 4096 characters; declared by a worker that handles it. */
  readonly description?: string | undefined;
  /**
   * Whether such a worker declares the schemas; true. Generated definitions turn it off, to keep the
   * schemas that they were made from.
   */
  readonly declareSchemas?: boolean | undefined;
  /** Attempts after the first: short for `retry: { maxAttempts: retries + 1 }`. */
  readonly retries?: number | undefined;
}

/** The types of a task's values on each side of the wire. */
export interface TaskTypes {
  /** What is submitted. */
  readonly input: unknown;
  /** What the handler receives. */
  readonly payload: unknown;
  /** What the handler returns. */
  readonly returned: unknown;
  /** What a client or a starter receives. */
  readonly result: unknown;
}

/** A payload and options; the payload may be left out if it may be `undefined`. */
export type PayloadArguments<T extends TaskTypes, Options> = undefined extends T["input"]
  ? [payload?: T["input"], options?: Options]
  : [payload: T["input"], options?: Options];

/** A kind of task with the types of its payload and result; made by `defineTask`. */
export interface TaskDefinition<T extends TaskTypes = TaskTypes> {
  readonly kind: string;
  readonly description?: string | undefined;
  readonly declareSchemas?: boolean | undefined;
  readonly defaults: TaskDefaults;
  readonly schemas: { readonly payload: Schema | undefined; readonly result: Schema | undefined };
  /** For the compiler only. */
  readonly "~types"?: T;
  /** Returns one task, for a batch, a compensation, a schedule's template or the outbox. */
  spec(...args: PayloadArguments<T, TaskOptions>): TaskSpec & { readonly kind: string };
}

interface Schemas<Payload = Schema | undefined, Result = Schema | undefined> {
  /** Validates the payload when it is submitted, and before the handler is called. */
  readonly payload?: Payload;
  /** Validates the result where it is read. */
  readonly result?: Result;
}

/**
 * Defines a kind of task by its schemas, or by plain types as in `defineTask<Order, Receipt>(kind)`.
 * `plain<T>()` states a type in the place of one schema.
 *
 * A worker that handles the definition declares it to the server, which gives its options to the tasks
 * that other programs submit. With no options but the pool, its tasks get those that were declared.
 *
 * @param options The schemas, and default options. A call's own `retry`, `resources`, `tags` and
 *   `labels` are merged with the defaults; its other options replace them.
 * @throws {InvalidFieldError} The kind, a schema or an option is invalid.
 */
export function defineTask<
  Payload extends Schema | undefined = undefined,
  Result extends Schema | undefined = undefined,
>(
  kind: string,
  options: TaskDefaults &
    DefinitionOptions &
    Schemas<Payload, Result> &
    // Not `Schema`: before version 7, TypeScript gives up on its intersection with an ArkType.
    ({ payload: unknown } | { result: unknown }),
): TaskDefinition<{
  input: InputOf<Payload>;
  payload: OutputOf<Payload>;
  returned: InputOf<Result>;
  result: OutputOf<Result>;
}>;
export function defineTask<Payload = unknown, Result = unknown>(
  kind: string,
  options?: TaskDefaults & DefinitionOptions,
): TaskDefinition<{
  input: Payload;
  payload: AfterJson<Payload>;
  returned: Result;
  result: Result extends undefined ? null : AfterJson<Result>;
}>;
export function defineTask(
  kind: string,
  options: TaskDefaults & DefinitionOptions & Schemas = {},
): TaskDefinition {
  warnIfUnread(options, "options");
  // A schema can be a function, which `copyFields` takes for a method.
  const {
    description,
    declareSchemas,
    payload = options.payload,
    result = options.result,
    retries,
    ...given
  } = copyFields(
    options,
    DEFINITION,
    (field, others) =>
      "description" in field ||
      "declareSchemas" in field ||
      "retries" in field ||
      isValidOption(field, others),
  );
  if (inheritsEntries(given.retry)) {
    given.retry = copyRetry(given.retry);
  }
  checkFields(
    { description, declareSchemas },
    { description: "string", declareSchemas: "boolean" },
  );
  // A class may derive a getter `retries` from its own policy.
  const isDerived = given.retry?.maxAttempts !== undefined && !Object.hasOwn(options, "retries");
  const defaults = isDerived ? given : withRetries(given, retries);
  if (typeof kind !== "string" || kind === "") {
    throw new InvalidFieldError("kind: must be a string that is not empty");
  }
  for (const name of NO_DEFAULTS) {
    if (name in defaults) {
      throw new InvalidFieldError(`${name}: cannot be a default option`);
    }
  }
  writeSpec({ ...defaults, kind }, new JsonCodec()); // Refuses invalid options here, not at a submit.
  warnIfReused(kind, defaults);
  const schemas = { payload: checked("payload", payload), result: checked("result", result) };
  const validation = validatedBy(schemas.payload);
  const skip = declarableOptions(defaults) && { skipKindDefaults: true };
  return {
    kind,
    description: description ?? undefined,
    declareSchemas: declareSchemas ?? true,
    defaults,
    schemas,
    spec: (value, own = {}) => {
      const spec = { ...skip, ...merged(defaults, own), kind, payload: value, ...validation };
      specKinds.set(spec, kind);
      return spec;
    },
  };
}

const lastContents = new WeakMap<object, object>();

/** A loop that reuses one object looks like a program that fills it later, so it is not copied. */
function warnIfReused(kind: string, defaults: TaskDefaults): void {
  for (const name of MERGED) {
    const option = defaults[name];
    if (option) {
      const contents = { ...option };
      if (!isDeepStrictEqual(lastContents.get(option) ?? contents, contents)) {
        warnOnce(
          `${name}: '${kind}' shares this object with an earlier definition and it has changed ` +
            "since, so both get its last contents; give each its own copy",
        );
      }
      lastContents.set(option, contents);
    }
  }
}

const specKinds = shared("specKinds", () => new WeakMap<object, string>());

/** Returns whether a definition of this kind made the value. Other specs may be a handler's data. */
export function isSpecOf(kind: string, value: unknown): boolean {
  return specKinds.get(value as object) === kind;
}

/** Returns the options that a kind can declare, or undefined if none of them is set. */
export function declarableOptions(options: TaskDefaults): TaskDefaults | undefined {
  const pairs = DECLARABLE.map((name) => [name, options[name] ?? ""] as const).filter(
    ([, value]) =>
      typeof value === "object" ? Object.keys(value).length > 0 : value !== "" && value !== false,
  );
  return pairs.length > 0 ? Object.fromEntries(pairs) : undefined;
}

function withRetries(defaults: TaskDefaults, retries: number | null | undefined): TaskDefaults {
  if (retries === undefined || retries === null) {
    return defaults;
  }
  if (!Number.isInteger(retries) || retries < 0) {
    throw new InvalidFieldError("retries: must be a whole number of at least 0");
  }
  if (defaults.retry?.maxAttempts !== undefined) {
    throw new InvalidFieldError("retries: says the same as retry.maxAttempts; give one of them");
  }
  return { ...defaults, retry: { ...defaults.retry, maxAttempts: retries + 1 } };
}

/** Whether a value is a definition, whichever build of this package made it. */
export function isDefinition(value: unknown): value is TaskDefinition {
  return typeof (value as Partial<TaskDefinition> | null | undefined)?.spec === "function";
}

function checked(name: string, schema: Schema | undefined): Schema | undefined {
  const fields = Object(schema) as Record<string, unknown>;
  if (schema !== undefined && !("~standard" in fields) && typeof fields["parse"] !== "function") {
    throw new InvalidFieldError(`${name}: must be a Standard Schema, or have parse()`);
  }
  return standardOf(schema);
}

// The two forms of an instant exclude each other, so either replaces both defaults.
const SAME_INSTANT = [
  ["delayMs", "notBefore"],
  ["deadlineInMs", "deadlineAt"],
  ["startInMs", "startAt"],
];

function merged(defaults: TaskDefaults, own: TaskOptions): TaskOptions {
  const given: TaskOptions = present(own, "options", (fields) => copyOptions(fields, defaults));
  const options = { ...defaults, ...given };
  for (const pair of SAME_INSTANT.filter((names) => names.some((name) => name in given))) {
    pair
      .filter((name) => !(name in given))
      .forEach((name) => Reflect.deleteProperty(options, name));
  }
  for (const name of MERGED) {
    if (defaults[name] && own[name] && isMergeable(own[name])) {
      const entries = present(own[name], name, name === "retry" ? copyRetry : undefined);
      Object.assign(options, { [name]: { ...defaults[name], ...entries } });
    }
  }
  return options;
}

/** Other values stay as they are, so that they are refused. */
function isMergeable(option: unknown): boolean {
  const isList = Array.isArray(option) || option instanceof Set;
  return isList ? [...option].every(Array.isArray) : typeof option === "object";
}

/** The entries that have a value. Those of a Map or its like would otherwise be lost in a merge. */
function present(options: object, name: string, copy?: (fields: object) => object): object {
  const hasEntries = Symbol.iterator in Object(options) && Object.keys(options).length === 0;
  if (!hasEntries) {
    warnIfUnread(options, name);
  }
  if (!copy) {
    warnIfInherited(options, name);
  }
  const entries = hasEntries
    ? [...(options as Iterable<[string, unknown]>)].filter(Array.isArray)
    : Object.entries(copy ? copy(options) : options);
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined && value !== null));
}
