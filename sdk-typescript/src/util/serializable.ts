/** Lets `JSON.stringify` take what the client returns, whose ids are `bigint`. */

import { types } from "node:util";

import { shared } from "./shared.js";

const toJSON = shared(
  "toJSON",
  () =>
    function (this: object): unknown {
      return jsonOf({ ...this });
    },
);
const PROPERTY = { value: toJSON, configurable: true, writable: true };

/** Gives a view a hidden `toJSON`, which writes ids in decimal and bytes in base64. */
export function serializable<T extends object>(view: T): T {
  return Object.defineProperty(view, "toJSON", PROPERTY);
}

/** Whether a value is a view. Codecs write its fields as they are, since they can hold a `bigint`. */
export function isView(value: unknown): boolean {
  return (value as { toJSON?: unknown } | null | undefined)?.toJSON === toJSON;
}

/**
 * Lets `JSON.stringify` write any value as it writes the client's states: a `bigint` as a string, and
 * bytes in base64. For a copy such as `{ ...task }`, a decoded output, or a failure's `details`.
 */
export function jsonReplacer(this: unknown, key: string, value: unknown): unknown {
  const original = (this as Record<string, unknown>)[key]; // A Buffer's toJSON has run already.
  if (types.isUint8Array(original)) {
    return jsonOf(original);
  }
  if (types.isMap(value)) {
    return Object.fromEntries(value);
  }
  if (types.isSet(value)) {
    return [...value];
  }
  return typeof value === "bigint" ? String(value) : value;
}

function jsonOf(value: unknown): unknown {
  if (typeof value === "bigint") {
    return String(value);
  }
  if (types.isUint8Array(value)) {
    return Buffer.from(value).toString("base64");
  }
  if (Array.isArray(value)) {
    return value.map(jsonOf);
  }
  if (typeof value !== "object" || value === null || value instanceof Date) {
    return value;
  }
  return Object.fromEntries(Object.entries(value).map(([name, item]) => [name, jsonOf(item)]));
}
