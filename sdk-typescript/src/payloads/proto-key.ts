/**
 * Warns when a schema drops a key to protect prototypes: `__proto__`, as zod does, or `constructor`
 * and `prototype`, as valibot also does.
 */

import { types } from "node:util";

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { type Declared, declaredBy, layersOf } from "./declared.js";

const PROTO = "__proto__";
const IN_JSON = /"(?:__proto__|constructor|prototype)"/;
const OPEN_TYPES = new Set<unknown>(["record", "loose_object", "object_with_rest"]);
// Only these are searched, so that other payloads pay for a scan of their text.
const suspects = new WeakSet<object>();
const unwarned = new Set([PROTO, "constructor", "prototype"]);

/** Returns a value that was read from JSON or MessagePack, and notes whether it may have such a key. */
export function notingProtoKey(source: Uint8Array | string, value: unknown): unknown {
  if (typeof value === "object" && value !== null && mentionsKey(source)) {
    suspects.add(value);
  }
  return value;
}

function mentionsKey(source: Uint8Array | string): boolean {
  if (typeof source === "string") {
    return IN_JSON.test(source);
  }
  // MessagePack's reader refuses `__proto__`.
  const bytes = Buffer.from(source.buffer, source.byteOffset, source.length);
  return bytes.includes("constructor") || bytes.includes("prototype");
}

/** Compares a noted value with what its schema has made of it. */
export function checkProtoKey(given: unknown, validated: unknown, schema?: object): void {
  if (!suspects.has(given as object)) {
    return;
  }
  for (const key of unwarned) {
    const isDropped =
      (key === PROTO || isInOpenObject(given, key, schema)) &&
      countKeys(validated, key) < countKeys(given, key);
    if (isDropped) {
      unwarned.delete(key);
      const library = key === PROTO ? "z" : "v";
      process.emitWarning(
        `cronoq: a schema has dropped the key ${key}; to keep it, read the map with ${library}.map or ${library}.unknown, or without a schema`,
      );
    }
  }
}

/** Whether the key is undeclared at a place where a schema of valibot keeps other undeclared keys. */
function isInOpenObject(root: unknown, key: string, schema: object | undefined): boolean {
  if (!schema || (schema as Partial<StandardSchemaV1>)["~standard"]?.vendor !== "valibot") {
    return false;
  }
  const places: [unknown, Declared[]][] = [[root, [declaredBy(schema)]]];
  for (const [value, declared] of places) {
    if (typeof value !== "object" || value === null || ArrayBuffer.isView(value)) {
      continue;
    }
    const layers = declared.flatMap((each) => layersOf(each, value));
    if (
      Object.hasOwn(value, key) &&
      layers.some(({ takes }) => OPEN_TYPES.has(takes)) &&
      // In a union, a plain object may be the member that took the value.
      !layers.some(
        ({ properties = {}, takes }) => takes === "object" || Object.hasOwn(properties, key),
      )
    ) {
      return true;
    }
    for (const [name, item] of Object.entries(value)) {
      const inner = layers
        .map(({ additionalProperties, items, prefixItems, properties = {} }) =>
          Array.isArray(value)
            ? (prefixItems?.[Number(name)] ?? items)
            : Object.hasOwn(properties, name)
              ? properties[name]
              : additionalProperties,
        )
        .filter((each) => typeof each === "object");
      if (inner.length > 0) {
        places.push([item, [...new Set(inner)]]);
      }
    }
  }
  return false;
}

function countKeys(root: unknown, key: string): number {
  const values = new Set([root]);
  let count = 0;
  for (const value of values) {
    if (typeof value === "object" && value !== null && !ArrayBuffer.isView(value)) {
      const isCollection = types.isMap(value) || types.isSet(value);
      count += Number(isCollection ? value.has(key) : Object.hasOwn(value, key));
      for (const item of isCollection ? value.values() : Object.values(value)) {
        values.add(item);
      }
    }
  }
  return count;
}
