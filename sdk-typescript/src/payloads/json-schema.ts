/** Derives the JSON Schema that a worker declares, through the schema library's own conversion. */

import { isDeepStrictEqual } from "node:util";

import { isDeepEqual } from "../util/equal.js";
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
/** Generated code has raw JSON in its place, with a warning. */
const UNDESCRIBED = { "x-cronoq-undescribed": true };
/** Sets and maps that nest deeper are taken to be recursive. */
const DEPTH_MAX = 8;

interface ZodType {
  readonly def?: {
    readonly type: string;
    readonly defaultValue?: unknown;
    readonly element?: ZodType;
    readonly in?: ZodType;
    readonly innerType?: ZodType;
    readonly items?: readonly ZodType[];
    readonly mode?: string;
    readonly options?: readonly ZodType[];
    readonly valueType?: ZodType;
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

/** zod does not look into sets and maps, so their items are converted separately. */
interface Nesting {
  readonly depth: number;
  /** Collects the named types of those items. */
  readonly definitions: JsonSchema;
}

function convert(schema: unknown, nesting: Nesting): JsonSchema | undefined {
  const byVendor: Record<string, Record<string, unknown>> = {
    zod: {
      unrepresentable: "any",
      override: (context: ZodContext) =>
        Object.assign(context.jsonSchema, zodForm(context, nesting)),
    },
    arktype: { fallback: (context: ArkContext) => ({ ...context.base, ...arkForm(context) }) },
  };
  const standard = (schema as { "~standard"?: Partial<StandardJSONSchemaV1.Props> })["~standard"];
  const libraryOptions = byVendor[standard?.vendor ?? ""];
  return standard?.jsonSchema?.input({ target: "draft-2020-12", libraryOptions });
}

/** Returns a copy, since a library may hand out an object that it keeps. */
function convertWhole(schema: Schema): JsonSchema {
  const definitions = {};
  const original = originalOf(schema) as { "~standard"?: { vendor?: string } };
  const made = convert(original, { depth: 0, definitions }) ?? {};
  if (Object.keys(definitions).length > 0) {
    made["$defs"] = Object.assign(definitions, made["$defs"]);
  }
  const replacer = original["~standard"]?.vendor === "arktype" ? withAnyObject : undefined;
  return JSON.parse(JSON.stringify(made, replacer)) as JsonSchema;
}

/** arktype gives `object` empty `properties`, for which callers would get a struct without fields. */
function withAnyObject(_key: string, part: unknown): unknown {
  const { properties, type } = (part ?? {}) as JsonSchema;
  const isEmpty = type === "object" && isDeepStrictEqual(properties, {});
  return isEmpty ? { ...(part as JsonSchema), properties: undefined } : part;
}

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
  try {
    const made = convertWhole(schema);
    pruneDefaults(made, convertWhole(schema));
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

/** Removes the defaults that each start would declare differently, or that have lost their content. */
function pruneDefaults(part: unknown, again: unknown, holdsNames = false): void {
  if (typeof part !== "object" || part === null) {
    return;
  }
  const schema = part as JsonSchema;
  for (const [key, value] of Object.entries(schema)) {
    const other = (again as JsonSchema | undefined)?.[key];
    if (holdsNames || key !== "default") {
      pruneDefaults(value, other, !holdsNames && (key === "properties" || key === "$defs"));
    } else if (!("const" in schema)) {
      const mayBeLost = JSON.stringify(value) === "{}"; // what becomes of a Set, Map or Date
      if (mayBeLost || looksLikeTime(value) || !isDeepEqual(value, other)) {
        delete schema["default"];
      }
    }
  }
}

/** Describes the items of a set, or the values of a map. */
function itemsOf({ def }: ZodType, { definitions, depth }: Nesting): JsonSchema {
  if (depth === DEPTH_MAX) {
    throw new RangeError("sets and maps nest too deeply");
  }
  try {
    const made = convert(def?.valueType, { definitions, depth: depth + 1 });
    // A reference without a name would lead elsewhere in the enclosing schema.
    if (made === undefined || /"\$ref":"#("|\/\$defs\/__)/.test(JSON.stringify(made))) {
      return UNDESCRIBED;
    }
    Object.assign(definitions, made["$defs"]);
    const items = { ...made, $defs: undefined, $schema: undefined };
    return isOptional(def?.valueType) ? orNull(items) : items;
  } catch (error) {
    if (depth > 0) {
      throw error; // Going on would take exponential time in a recursive type.
    }
    return UNDESCRIBED;
  }
}

function zodForm(
  { jsonSchema, path, zodSchema }: ZodContext,
  nesting: Nesting,
): JsonSchema | undefined {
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
    case "prefault": {
      const isBigint = zodSchema.def?.innerType?.def?.type === "bigint";
      const value = isBigint ? Number(zodSchema.def.defaultValue) : undefined;
      if (Number.isSafeInteger(value)) {
        return { default: value };
      }
      // zod cannot write a bigint as a default, and would describe nothing at all.
      return typeof jsonSchema["default"] === "bigint" ? { default: undefined } : undefined;
    }
    case "date":
      return TIME;
    case "set":
      return {
        type: "array",
        uniqueItems: true,
        items: jsonSchema["items"] ?? itemsOf(zodSchema, nesting),
      };
    case "map":
      return {
        type: "object",
        additionalProperties: jsonSchema["additionalProperties"] ?? itemsOf(zodSchema, nesting),
      };
    case "record": {
      // A loose record passes the values of other keys unchecked.
      const takesAllKeys = isDeepStrictEqual(jsonSchema["propertyNames"], { type: "string" });
      return zodSchema.def?.mode === "loose" && !takesAllKeys
        ? {
            additionalProperties: UNDESCRIBED,
            patternProperties: undefined,
            propertyNames: undefined,
          }
        : undefined;
    }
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
  if (code === "arrayPostfix") {
    return { items: UNDESCRIBED };
  }
  return domain === "bigint" ? INT64 : isBytes(proto) ? BASE64 : undefined;
}
