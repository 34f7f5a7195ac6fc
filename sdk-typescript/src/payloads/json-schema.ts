/** Derives the JSON Schema that a worker declares, through the schema library's own conversion. */

import { isDeepStrictEqual } from "node:util";

import type { StandardJSONSchemaV1 } from "@standard-schema/spec";

import { BYTES } from "./codecs.js";
import { isBytes } from "./declared.js";
import { looksLikeTime } from "./defaults.js";
import { originalOf, type Schema } from "./schema.js";

type JsonSchema = Record<string, unknown>;

// The forms that the codecs give to values which JSON lacks.
const INT64 = { type: "integer", format: "int64" };
const TIME = { type: "string", format: "date-time" };
const BASE64 = { type: "string", contentEncoding: "base64" };
const NOTHING = { type: "null" };

interface ZodType {
  readonly def?: {
    readonly type: string;
    readonly catchValue?: () => unknown;
    readonly defaultValue?: unknown;
    readonly element?: ZodType;
    readonly in?: ZodType;
    readonly innerType?: ZodType;
    readonly items?: readonly ZodType[];
    readonly options?: readonly ZodType[];
  };
}

interface ZodContext {
  readonly zodSchema: ZodType & {
    readonly _zod: { readonly def: { type: string; format?: string }; readonly bag?: object };
  };
  readonly jsonSchema: JsonSchema;
  readonly path: readonly unknown[];
}

interface ArkContext {
  readonly code: string;
  readonly base: JsonSchema;
  readonly domain?: string;
  readonly proto?: unknown;
}

const LIBRARY_OPTIONS: Readonly<Record<string, Record<string, unknown>>> = {
  zod: {
    unrepresentable: "any",
    override: (context: ZodContext) => Object.assign(context.jsonSchema, zodForm(context)),
  },
  arktype: { fallback: (context: ArkContext) => ({ ...context.base, ...arkForm(context) }) },
};

/**
 * Returns the JSON Schema of what a schema accepts, as text; undefined if its library cannot tell.
 * A result is sent as the handler returned it, so it too is described by the schema's input.
 */
export function jsonSchemaText(
  schema: Schema | undefined,
  role: "payload" | "result" = "payload",
): string | undefined {
  if (schema === undefined || schema === BYTES) {
    return schema && JSON.stringify(BASE64);
  }
  const standard = (originalOf(schema) as Partial<StandardJSONSchemaV1>)["~standard"];
  try {
    const libraryOptions = LIBRARY_OPTIONS[standard?.vendor ?? ""];
    const converter = standard?.jsonSchema;
    const made = converter?.input({ target: "draft-2020-12", libraryOptions }) ?? {};
    const { $defs, $schema, ...value } = made;
    const isNullable = role === "result" && isOptional(originalOf(schema));
    return Object.keys(made).some((key) => key !== "$schema")
      ? JSON.stringify(isNullable ? { $schema, ...orNull(value), $defs } : made, withTrueFormat)
      : undefined;
  } catch {
    return undefined; // Its options are declared all the same.
  }
}

/**
 * Callers get their language's instant for a `date-time`. That cannot serve a pattern which fixes
 * the digits of the fraction, or which allows a time without a zone, so those are plain strings.
 */
function withTrueFormat(_key: string, part: unknown): unknown {
  const { format, pattern } = (part ?? {}) as JsonSchema;
  if (format !== TIME.format || typeof pattern !== "string") {
    return part;
  }
  const allows = (end: string): boolean => new RegExp(pattern).test(`2026-01-01T00:00:00${end}`);
  const isInstant = allows("Z") && allows(".5Z") && !allows("");
  return isInstant ? part : { ...(part as JsonSchema), format: undefined };
}

/** Whether a zod type allows `undefined`. Except in a field, that is sent as null. */
function isOptional({ def }: ZodType = {}): boolean {
  switch (def?.type) {
    case undefined:
      return false;
    case "catch":
    case "pipe":
    case "readonly":
      return isOptional(def.in ?? def.innerType);
    case "union":
      return def.options?.some(isOptional) === true;
    default:
      return def?.type === "optional";
  }
}

function orNull(schema: unknown): JsonSchema {
  return { anyOf: [schema, NOTHING] };
}

/** Whether a default is random or may come from the clock, so that each start would declare another. */
function hasChangingDefault({ def }: ZodType, jsonSchema: JsonSchema): boolean {
  if (jsonSchema["default"] === undefined || "const" in jsonSchema) {
    return false;
  }
  const make = (): unknown => (def?.catchValue ? def.catchValue() : def?.defaultValue);
  return looksLikeTime(jsonSchema["default"]) || !isDeepStrictEqual(make(), make());
}

function zodForm({ jsonSchema, path, zodSchema }: ZodContext): JsonSchema | undefined {
  const { bag, def } = zodSchema._zod;
  switch (def.type) {
    case "array":
      return isOptional(zodSchema.def?.element)
        ? { items: orNull(jsonSchema["items"] ?? {}) }
        : undefined;
    case "tuple":
      return {
        prefixItems: (jsonSchema["prefixItems"] as unknown[] | undefined)?.map((item, index) =>
          isOptional(zodSchema.def?.items?.[index]) ? orNull(item) : item,
        ),
      };
    case "bigint":
      return { ...INT64, format: def.format ?? INT64.format };
    case "catch":
    case "default":
    case "prefault":
      // zod cannot write a bigint as a default, and would describe nothing at all.
      return typeof jsonSchema["default"] === "bigint" || hasChangingDefault(zodSchema, jsonSchema)
        ? { default: undefined }
        : undefined;
    case "date":
      return TIME;
    case "set":
      return { type: "array", uniqueItems: true };
    case "map":
      return { type: "object" };
    case "void":
    case "undefined":
      return path.length === 0 ? NOTHING : undefined;
    default:
      return isBytes((bag as { Class?: unknown } | undefined)?.Class) ? BASE64 : undefined;
  }
}

function arkForm({ code, domain, proto }: ArkContext): JsonSchema | undefined {
  if (code === "date") {
    return TIME;
  }
  return domain === "bigint" ? INT64 : isBytes(proto) ? BASE64 : undefined;
}
