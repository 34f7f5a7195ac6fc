/** Decodes with any Standard Schema, whose validation may be asynchronous. */

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { PayloadError } from "../errors.js";
import { type Codec, decodeResult, type Encoded, type Parser } from "./codecs.js";
import type { AfterJson } from "./json-types.js";

/** A Standard Schema, such as one of zod, valibot or arktype, or anything that has `parse`. */
export type Schema<T = unknown> = StandardSchemaV1<unknown, T> | Parser<T>;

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
  return schema === undefined || "parse" in schema || !("~standard" in schema);
}

/** Returns a schema that is used through its standard interface if it has one. */
export function standardOf(schema: Schema | undefined): Schema | undefined {
  if (schema === undefined || !("~standard" in schema)) {
    return schema;
  }
  if (!isZod(schema)) {
    return { "~standard": schema["~standard"] };
  }
  // zod's own `validate` first tries synchronously. That runs an asynchronous check twice, and
  // leaves its first rejection unhandled, which would end the process.
  const validate = async (value: unknown): Promise<StandardSchemaV1.Result<unknown>> => {
    const { data, error } = await schema.safeParseAsync(value);
    return error === undefined ? { value: data } : { issues: error.issues };
  };
  return { "~standard": { version: 1, vendor: "zod", validate } };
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
  const result = await schema["~standard"].validate(value);
  if (result.issues === undefined) {
    return result.value;
  }
  if (value === null) {
    const absent = await schema["~standard"].validate(undefined);
    if (absent.issues === undefined) {
      return absent.value;
    }
  }
  const issues = Array.from(result.issues, describeIssue).join("; ");
  throw new PayloadError(`payload does not match its schema: ${issues}`);
}

function describeIssue({ message, path = [] }: StandardSchemaV1.Issue): string {
  const keys = Array.from(path, (part) => String(typeof part === "object" ? part.key : part));
  return keys.length > 0 ? `${keys.join(".")}: ${message}` : message;
}
