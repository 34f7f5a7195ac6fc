/** Decodes with any Standard Schema, whose validation may be asynchronous. */

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { type Codec, decodeResult, decodeWith, type Encoded, type Parser } from "./codecs.js";
import { ORIGINAL } from "./declared.js";
import { runAsync, runSync } from "./forms.js";
import type { AfterJson } from "./json-types.js";
import { accepted, asPayload, asResult, isNone, parseStandard, tryParse } from "./validation.js";

/** A Standard Schema, such as one of zod, valibot or arktype, or anything that has `parse`. */
export type Schema<T = unknown> = StandardSchemaV1<unknown, T> | Parser<T>;

/** Options whose `as` may also be a synchronous Standard Schema without `parse`, such as valibot's. */
export type WithSchema<Options, T> = Omit<Options, "as"> & { readonly as?: Schema<T> | undefined };

/** The type that a schema accepts. */
export type InputOf<S> = S extends StandardSchemaV1 ? StandardSchemaV1.InferInput<S> : OutputOf<S>;

/** The type that a schema returns. */
export type OutputOf<S> = S extends StandardSchemaV1
  ? StandardSchemaV1.InferOutput<S>
  : S extends Parser<infer T>
    ? T
    : unknown;

/** Returns a schema that states a type and validates nothing. */
export function plain<T>(): StandardSchemaV1<T, AfterJson<T>> {
  const validate = (value: unknown): { value: AfterJson<T> } => ({ value: value as AfterJson<T> });
  return { "~standard": { version: 1, vendor: "cronoq", validate } };
}

/** Whether a schema is used through `parse`, which is synchronous, or is absent. */
export function isParser(schema: Schema | undefined): schema is Parser<unknown> | undefined {
  return (
    schema === undefined || ("parse" in schema && !(ORIGINAL in schema)) || !("~standard" in schema)
  );
}

/** Returns a schema that is used through its standard interface if it has one; its `parse` serves `as`. */
export function standardOf(schema: Schema | undefined): Parser<unknown> | undefined {
  if (schema === undefined || !("~standard" in schema)) {
    return schema;
  }
  const parse = (value: unknown): unknown =>
    "parse" in schema ? (schema as Parser<unknown>).parse(value) : parseStandard(schema, value);
  const wrapper = { "~standard": interfaceOf(schema), [ORIGINAL]: schema, parse };
  return wrapper;
}

function interfaceOf(schema: StandardSchemaV1): StandardSchemaV1.Props {
  if (!isZod(schema)) {
    return schema["~standard"];
  }
  // zod's own `validate` first tries synchronously. That runs an asynchronous check twice, and
  // leaves its first rejection unhandled, which would end the process.
  const validate = async (value: unknown): Promise<StandardSchemaV1.Result<unknown>> => {
    const { data, error } = await schema.safeParseAsync(value);
    return error === undefined ? { value: data } : { issues: error.issues };
  };
  return { version: 1, vendor: "zod", validate };
}

/** Returns the schema that `standardOf` was given. */
export function originalOf(schema: Schema): object {
  return (schema as { [ORIGINAL]?: object })[ORIGINAL] ?? schema;
}

interface ZodSchema extends StandardSchemaV1 {
  safeParseAsync(
    value: unknown,
  ): Promise<{ data?: unknown; error?: StandardSchemaV1.FailureResult }>;
}

function isZod(schema: StandardSchemaV1): schema is ZodSchema {
  return schema["~standard"].vendor === "zod" && "safeParseAsync" in schema;
}

/**
 * Decodes a value and validates it. `null` also stands for `undefined`, which JSON lacks.
 *
 * @throws {PayloadError} It does not decode or match; any other error is the validator's own.
 */
export async function decodeValidated(
  codec: Codec,
  { contentType, payload }: Encoded,
  schema: Schema | undefined,
): Promise<unknown> {
  if (isParser(schema)) {
    return decodeResult(codec, payload, contentType, schema);
  }
  const value = decodeResult(codec, payload, contentType, undefined);
  return accepted(await runAsync(asResult(value, contentType), schema));
}

/** Decodes a task's payload for a parser, as `decodeValidated` does a result. */
export function parsePayload(
  codec: Codec,
  { contentType, payload }: Encoded,
  parser: Parser<unknown> | undefined,
): unknown {
  try {
    return decodeWith(codec, payload, contentType, parser);
  } catch (error) {
    const value = parser === undefined ? 0 : decodeWith(codec, payload, contentType, undefined);
    if (parser === undefined || !isNone(value)) {
      throw error;
    }
    return accepted(runSync(asPayload(value), (form) => tryParse(parser, form))?.value);
  }
}

/** Decodes a task's payload for a Standard Schema. */
export async function validatePayload(
  codec: Codec,
  { contentType, payload }: Encoded,
  schema: StandardSchemaV1,
): Promise<unknown> {
  const value = decodeResult(codec, payload, contentType, undefined);
  return accepted(await runAsync(asPayload(value, contentType), schema));
}
