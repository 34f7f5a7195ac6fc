/** Validates a definition's payload before it is sent, as its worker will, and adds its defaults. */

import { types } from "node:util";

import { isDeepEqual } from "../util/equal.js";
import type { StandardSchemaV1 } from "@standard-schema/spec";

import { TASK_SPEC, type TaskSpec } from "../spec.js";
import { copyFields, warnOnce } from "../util/fields.js";
import {
  BYTES,
  BYTES_TYPE,
  type Codec,
  decodeWith,
  type Encoded,
  encodeWith,
  JSON_TYPE,
  JsonCodec,
  MSGPACK_TYPE,
  plainMedia,
  TRANSFORM_MARK,
  withParametersOf,
} from "./codecs.js";
import { copyForValidator } from "./copies.js";
import { declaredBy } from "./declared.js";
import { type Filled, leftToDefaults, looksLikeTime, withDefaults } from "./defaults.js";
import {
  givenBy,
  MSGPACK,
  runAsync,
  runSync,
  type Validating,
  valueAt,
  type ValidationResult,
  withDecodedBytes,
  withForm,
} from "./forms.js";
import { withOmitted, withParameter } from "./omitted.js";
import { originalOf, type Schema } from "./schema.js";
import { textBytesOf } from "./text-bytes.js";
import { asPayload, mismatch, tryParse } from "./validation.js";

/** On a spec: the schema of its payload. */
const SCHEMA = Symbol.for("cronoq.payloadSchema");
/** On a spec: its payload, validated and encoded already. */
const ENCODED = Symbol.for("cronoq.encodedPayload");
/** On a spec: its payload, encoded earlier and still to be validated. */
const SNAPSHOT = Symbol.for("cronoq.payloadSnapshot");

interface Outgoing extends TaskSpec {
  readonly [SNAPSHOT]?: Encoded | undefined;
  readonly [SCHEMA]?: Schema | undefined;
  readonly [ENCODED]?: { readonly encoded: Encoded | undefined };
}

const FIELDS = [...Object.keys(TASK_SPEC), SCHEMA] as (keyof Outgoing)[];
const asynchronous = new WeakMap<Schema, boolean>();
const warnedOf = new WeakSet<Schema>();

/** Returns the fields that make a spec's payload be validated when it is encoded. */
export function validatedBy(schema: Schema | undefined): object {
  const isPlain = schema && "~standard" in schema && schema["~standard"].vendor === "cronoq";
  return schema === undefined || schema === BYTES || isPlain === true ? {} : { [SCHEMA]: schema };
}

/**
 * Encodes a spec's payload; undefined if it has none. An asynchronous schema is left to the worker.
 *
 * @throws {PayloadError} It cannot be encoded, or does not match its schema.
 */
export function encodePayload(
  spec: Outgoing,
  codec: Codec,
  isTemplate = false,
): Encoded | undefined {
  if (spec[ENCODED] !== undefined) {
    return spec[ENCODED].encoded;
  }
  const schema = spec[SCHEMA];
  const encoded = spec[SNAPSHOT] ?? (schema ? encodedCopyOf : encodedOf)(spec.payload, codec);
  const done = schema && runSync(checked(encoded, spec, schema, codec, isTemplate), syncOf(schema));
  return done ? done.value.encoded : encoded;
}

/** Returns a spec with its payload validated and encoded; a promise if the schema is asynchronous. */
export function validated(
  spec: Outgoing,
  codec: Codec,
  isTemplate = false,
): TaskSpec | Promise<TaskSpec> {
  const schema = (spec as Outgoing | null)?.[SCHEMA];
  return schema === undefined || ENCODED in spec
    ? spec
    : validatedAs(
        spec[SNAPSHOT] ?? encodedCopyOf(spec.payload, codec),
        spec,
        schema,
        codec,
        isTemplate,
      );
}

/** Returns a spec that later changes to its payload or options do not reach. */
export function withSnapshot(spec: Outgoing, codec: Codec): TaskSpec {
  const { contentType, payload } = spec;
  const isTransformed = types.isUint8Array(payload) && String(contentType).includes(TRANSFORM_MARK);
  const encoded = ENCODED in spec || isTransformed ? undefined : encodedCopyOf(payload, codec);
  const copy = Object.assign(withOwnOptions({ ...spec, payload, contentType }), {
    [SNAPSHOT]: encoded,
  });
  const hidden = hiddenFields(spec);
  // They stay inherited, since own fields are checked more strictly.
  return hidden ? (Object.setPrototypeOf(copy, hidden) as TaskSpec) : copy;
}

/** Copies what is sent although a spread misses it, such as getters and a proxy's defaults. */
function hiddenFields(spec: Outgoing): object | undefined {
  let hidden: Record<PropertyKey, unknown> | undefined;
  for (const name of FIELDS) {
    try {
      const value = spec[name];
      if (value !== undefined && !Object.prototype.propertyIsEnumerable.call(spec, name)) {
        (hidden ??= {})[name] = name === SCHEMA ? value : copyForValidator(value);
      }
    } catch {
      Object.defineProperty((hidden ??= {}), name, { get: () => spec[name] }); // Throws where it is read.
    }
  }
  return hidden;
}

function withOwnOptions(spec: TaskSpec): TaskSpec {
  const { payload, ...options } = copyFields(spec, TASK_SPEC);
  // Bytes with a content type of their own may be sent without the codec.
  const isRaw = Boolean(options.contentType) && types.isUint8Array(payload) && payload.length > 0;
  return {
    ...(copyForValidator(options) as TaskSpec),
    payload: isRaw ? Buffer.from(payload) : payload,
  };
}

/**
 * Does as `validated`, for a caller that cannot wait. An asynchronous schema is left to the worker,
 * with one warning that ends with `advice`.
 */
export function validatedNow(spec: Outgoing, codec: Codec, advice: string): TaskSpec {
  const schema = (spec as Outgoing | null)?.[SCHEMA];
  if (schema === undefined || ENCODED in spec) {
    return spec;
  }
  if (asynchronous.get(schema) === true) {
    asynchronous.delete(schema); // A transform that failed for one payload looks the same.
  }
  const encoded = encodedCopyOf(spec.payload, codec);
  const done = runSync(checked(encoded, spec, schema, codec, false), syncOf(schema));
  if (done !== undefined) {
    return { ...copyFields(spec, TASK_SPEC), [ENCODED]: done.value } as TaskSpec;
  }
  if (!warnedOf.has(schema)) {
    warnedOf.add(schema);
    process.emitWarning(
      `cronoq: the schema of ${spec.kind ?? "a task"} is asynchronous or has thrown, so the payload ` +
        `is sent without validation and defaults; ${advice}`,
    );
  }
  const unsent = leftToDefaults(spec.payload, declaredBy(originalOf(schema)));
  const result = { encoded: encoded && withOmitted(encoded, unsent, codec) };
  return { ...copyFields(spec, TASK_SPEC), [ENCODED]: result } as TaskSpec;
}

/**
 * Encodes a spec's payload as it is now, and leaves its validation for later.
 *
 * @returns The spec without validation and, if it has a schema, a function that does as `validated`.
 */
export function validatedLater(
  spec: Outgoing,
  codec: Codec,
): [TaskSpec, (() => TaskSpec | Promise<TaskSpec>)?] {
  const schema = (spec as Outgoing | null)?.[SCHEMA];
  if (schema === undefined || ENCODED in spec) {
    return [spec];
  }
  const encoded = encodedCopyOf(spec.payload, codec);
  const unchecked: Outgoing = { ...copyFields(spec, TASK_SPEC), [ENCODED]: { encoded } };
  return [unchecked, () => validatedAs(encoded, unchecked, schema, codec, false)];
}

function validatedAs(
  encoded: Encoded | undefined,
  spec: TaskSpec,
  schema: Schema,
  codec: Codec,
  isTemplate: boolean,
): TaskSpec | Promise<TaskSpec> {
  const steps = (): ReturnType<typeof checked> => checked(encoded, spec, schema, codec, isTemplate);
  const done = runSync(steps(), syncOf(schema));
  const copy = done ? copyFields(spec, TASK_SPEC) : withOwnOptions(spec);
  const withResult = (result: Outgoing[typeof ENCODED]): TaskSpec =>
    ({ ...copy, [ENCODED]: result }) as TaskSpec;
  return done
    ? withResult(done.value)
    : runAsync(steps(), schema as StandardSchemaV1).then(withResult);
}

function* filling(value: unknown, schema: Schema, codec: Codec): Validating<Filled> {
  const result = yield value;
  if (result.issues) {
    return { value, lost: [] };
  }
  const sender = { leaves: () => false, arriving: (each: unknown) => arriving(each, codec) };
  return yield* withDefaults(value, result.value, declaredBy(originalOf(schema)), sender);
}

/** Returns a restart's payload with the defaults of a synchronous schema, or else as it is. */
export function restartWithDefaults(value: unknown, schema: Schema, codec: Codec): unknown {
  try {
    // A class instance or a date may fit the schema only as it arrives.
    for (const form of [value, arriving(value, codec) ?? value]) {
      const filled = runSync(filling(form, schema, codec), syncOf(schema))?.value.value ?? form;
      if (filled !== form) {
        return filled;
      }
    }
    return value;
  } catch {
    return value; // The next attempt validates it.
  }
}

/** Returns a handler's result with its schema's defaults. Whoever reads it refuses an invalid one. */
export async function resultWithDefaults(
  value: unknown,
  schema: Schema,
  codec: Codec,
): Promise<Filled> {
  const steps = (): Validating<Filled> => filling(value, schema, codec);
  try {
    return (
      runSync(steps(), syncOf(schema))?.value ??
      (await runAsync(steps(), schema as StandardSchemaV1))
    );
  } catch {
    // The work is done, and must not be repeated because a validator failed.
    return { value, lost: [] };
  }
}

const NO_PAYLOAD_MARK = Buffer.from("cronoq: no payload");

/**
 * The payload of a spec that was read without one, which differs from empty bytes. It is an empty
 * view of a marked buffer, since `structuredClone` copies a view's whole buffer.
 */
export const NO_STORED_PAYLOAD = Buffer.from(Uint8Array.from(NO_PAYLOAD_MARK).buffer, 0, 0);

function isNoStoredPayload(value: unknown): boolean {
  return (
    value === NO_STORED_PAYLOAD ||
    (types.isUint8Array(value) &&
      value.length === 0 &&
      value.buffer.byteLength === NO_PAYLOAD_MARK.length &&
      NO_PAYLOAD_MARK.equals(new Uint8Array(value.buffer)))
  );
}

/** The type to send for a value that the codec has `written`, if its spec has `given` one too. */
export function typeOfValue(given: string, written: string): string {
  const formats = [given, written].map((name) => plainMedia(name.split(";")[0] ?? ""));
  // The other format is that of a payload which this value has replaced.
  const isStale = formats.includes(JSON_TYPE) && formats.includes(MSGPACK_TYPE);
  const isValue = formats[1] === JSON_TYPE || formats[1] === MSGPACK_TYPE;
  if (isValue && given !== "" && formats[0] === BYTES_TYPE) {
    warnOnce(
      "a value is sent with the content type application/octet-stream, so handlers get its " +
        "encoding as bytes; if it replaces the bytes of a schedule that you have read, clear the " +
        "content type too",
    );
  }
  return isStale ? written : withParametersOf(given, written);
}

function encodedOf(value: unknown, codec: Codec): Encoded | undefined {
  return value === undefined || isNoStoredPayload(value) ? undefined : encodeWith(codec, value);
}

/** For bytes that are kept while the caller or the codec may reuse its buffer. */
function encodedCopyOf(value: unknown, codec: Codec): Encoded | undefined {
  const made = encodedOf(value, codec);
  return made && { ...made, payload: Buffer.from(made.payload) };
}

function* checked(
  encoded: Encoded | undefined,
  { contentType, payload }: TaskSpec,
  schema: Schema,
  codec: Codec,
  isTemplate: boolean,
): Validating<{ encoded: Encoded | undefined }> {
  let arrived = payload;
  const given =
    contentType && encoded && !types.isUint8Array(payload)
      ? typeOfValue(contentType, encoded.contentType)
      : contentType;
  try {
    arrived =
      encoded && decodeWith(codec, encoded.payload, given ?? encoded.contentType, undefined);
  } catch {
    // A codec may be able to write only, such as one with a public key.
  }
  const marks = textBytesOf(encoded?.contentType ?? "");
  const [result, form] = yield* withForm(asPayload(arrived, marks));
  if (result.issues !== undefined) {
    throw mismatch(result.issues);
  }
  if (types.isUint8Array(payload)) {
    return { encoded };
  }
  // A default that differs from call to call, such as a random id, is left to a schedule's worker.
  const again = isTemplate ? yield* asPayload(arrived, marks) : result;
  const { lost, value } = yield* withDefaults(
    // In MessagePack, Go reads a string into bytes as its letters.
    MSGPACK.test(encoded?.contentType ?? "") ? withDecodedBytes(arrived, form) : arrived,
    result.value,
    declaredBy(originalOf(schema)),
    {
      leaves: (each, path) =>
        isTemplate &&
        (looksLikeTime(each) ||
          again.issues !== undefined ||
          !isDeepEqual(valueAt(result.value, path), valueAt(again.value, path))),
      arriving: (each) => arriving(each, codec),
    },
  );
  const filled = value === arrived ? encoded : encodedCopyOf(value, codec);
  // What arrived has only the text of a toJSON, so the codec cannot mark it again.
  const marked = filled && filled !== encoded ? withParameter(filled, marks, codec) : filled;
  return { encoded: marked && withOmitted(marked, lost, codec) };
}

/** Returns a default as a worker decodes it; undefined for one that cannot travel, such as a function. */
function arriving(value: unknown, codec: Codec): unknown {
  if (value === undefined || typeof value === "string" || Number.isSafeInteger(value)) {
    return value;
  }
  // JSON stands in for a codec that can only write.
  for (const each of [codec, new JsonCodec()]) {
    try {
      // In a list, since a codec passes bytes on as they are.
      const { contentType, payload } = encodeWith(each, [value]);
      return (decodeWith(each, payload, contentType, undefined) as unknown[])[0];
    } catch {
      continue;
    }
  }
  return undefined;
}

interface Zod {
  readonly _zod?: { run(payload: object, context: object): unknown; readonly def: unknown };
  readonly _def?: unknown;
  safeParse(value: unknown): { data?: unknown; error?: StandardSchemaV1.FailureResult };
}

/** Returns a function that validates at once, or gives undefined if the schema cannot. */
function syncOf(
  schema: Schema,
): (value: unknown, unchanged: unknown) => ValidationResult | undefined {
  if (!("~standard" in schema)) {
    return (value) => tryParse(schema, value);
  }
  const original = originalOf(schema);
  const zod =
    schema["~standard"].vendor === "zod" && "safeParse" in original ? (original as Zod) : undefined;
  if (!asynchronous.has(schema)) {
    asynchronous.set(schema, zod !== undefined && hasAsyncFunction(zod, new Set()));
  }
  return (value, unchanged) => {
    if (asynchronous.get(schema) === true) {
      return undefined;
    }
    const result = zod
      ? validateWithZod(zod, value, unchanged)
      : schema["~standard"].validate(value);
    if (!types.isPromise(result)) {
      return givenBy(schema, result);
    }
    result.catch(() => undefined);
    asynchronous.set(schema, true);
    return undefined;
  };
}

/**
 * zod's `safeParse` drops the promise of an asynchronous check, whose rejection would end the process.
 * Its `run`, which it offers to libraries, returns that promise.
 */
function validateWithZod(
  zod: Zod,
  value: unknown,
  unchanged: unknown,
): ValidationResult | Promise<unknown> {
  try {
    const ran = zod._zod?.run({ value, issues: [] }, {}) as
      { value: unknown; issues: unknown[] } | undefined;
    if (types.isPromise(ran)) {
      return ran;
    }
    if (ran?.issues.length === 0) {
      return { value: ran.value };
    }
    const { data, error } = zod.safeParse(copyForValidator(unchanged));
    return error === undefined ? { value: data } : { issues: error.issues };
  } catch {
    return Promise.resolve(); // A transform returned a promise, or failed; asynchronous use tells which.
  }
}

function hasAsyncFunction(part: unknown, seen: Set<unknown>): boolean {
  if (typeof part !== "object" || part === null || seen.has(part)) {
    return types.isAsyncFunction(part);
  }
  seen.add(part);
  const { _def: older, _zod: newer } = part as Partial<Zod>;
  // Without `defaultValue`, whose getter would call the program's function.
  const inner = Object(newer?.def ?? older ?? part) as Record<string, unknown>;
  return Object.keys(inner).some(
    (key) => key !== "defaultValue" && hasAsyncFunction(inner[key], seen),
  );
}
