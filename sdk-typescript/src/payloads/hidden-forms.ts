/**
 * Converts values by a schema's structure where its issues do not tell what it wants.
 *
 * A fallback reports nothing, and replaces a valid time that has arrived as text. A Map reports a key
 * that has arrived as digits at the place of its value, or at none. A union of objects goes on to a member
 * that drops the field.
 */

import { types } from "node:util";

import { type Declared, declaredBy, layersOf } from "./declared.js";
import { checkDigits } from "./instants.js";

type FormsAt = (value: unknown, path: readonly string[]) => unknown[];

// Other types, such as a transform's, may take a value in any form.
const FORMS = new Map([
  ..."array bigint boolean bytes date map null number object set string undefined"
    .split(" ")
    .map((type) => [type, type] as const),
  ["tuple", "array"],
  ["record", "object"],
]);
const ANY: Declared = { takes: "any" };
// A lazy schema may make new parts without end.
const PARTS_MAX = 10_000;
const hiding = new WeakMap<object, boolean>();

/** Whether a schema has a part that hides what it wants. */
export function hidesForms(schema: object): boolean {
  let hides = hiding.get(schema);
  if (hides === undefined) {
    try {
      const declared = declaredBy(schema);
      hides = declared.isComplete === true && hasHidingPart(declared);
    } catch {
      hides = false; // A lazy schema of valibot may need the input.
    }
    hiding.set(schema, hides);
  }
  return hides;
}

function isHiding(part: Declared): boolean {
  return part.isUntagged === true && part.hasFallback !== true
    ? layersOf(part, undefined).filter((it) => it.properties).length > 1
    : part.hasFallback === true || part.takes === "map";
}

function hasHidingPart(root: Declared): boolean {
  const parts = new Set([root]);
  let isFound = false;
  for (const part of parts) {
    isFound ||= isHiding(part);
    const { additionalProperties, allOf, anyOf, inner, items, prefixItems, properties = {} } = part;
    const below = [
      additionalProperties,
      allOf,
      anyOf,
      inner?.(),
      items,
      prefixItems,
      Object.values(properties),
    ];
    for (const each of below.flat()) {
      if (typeof each === "object" && parts.size < PARTS_MAX) {
        parts.add(each);
      }
    }
  }
  return isFound;
}

/** Returns a value with the wanted forms below the parts that hide them; the same value if none differs. */
export function withHiddenForms(root: unknown, schema: object, formsAt: FormsAt): unknown {
  function restored(
    given: unknown,
    declared: (Declared | boolean | undefined)[],
    path: string[],
    isBelow: boolean,
  ): unknown {
    const layers = declared.flatMap((each) => layersOf(each, given));
    if (layers.length === 0 || layers.some((it) => it.takes === "any" || it.takes === "unknown")) {
      return given;
    }
    const isHidden = isBelow || layers.some(isHiding);
    const value = isHidden ? chosen(given, layers, () => formsAt(given, path)) : given;
    const form = formOf(value);
    checkDigits(given, value);
    if (
      !["array", "set", "object", "map"].includes(form) ||
      !["array", "object"].includes(formOf(given))
    ) {
      return value;
    }
    const before = Object.entries(given as Record<string, unknown>);
    const after = before.map(([key, item]) => {
      const parts = layers.map((it) =>
        Array.isArray(given)
          ? (it.prefixItems?.[Number(key)] ?? it.items)
          : (it.properties?.[key] ?? (it.isLoose === true ? ANY : it.additionalProperties)),
      );
      return [key, restored(item, parts, [...path, key], isHidden)] as const;
    });
    const items = after.map(([, item]) => item);
    if (form === "map") {
      const keys = layers.flatMap((it) => (it.takes === "map" ? layersOf(it.keys, "") : []));
      return new Map(after.map(([key, item]) => [chosen(key, keys, () => numbersOf(key)), item]));
    }
    if (form === "set") {
      return new Set(items);
    }
    if (before.every(([, item], index) => Object.is(item, items[index]))) {
      return given;
    }
    return form === "array" ? items : Object.fromEntries(after);
  }
  return restored(root, [declaredBy(schema)], [], false);
}

/** Returns the first wanted form of a value, unless the value may be wanted as it is. */
function chosen(value: unknown, layers: readonly Declared[], forms: () => unknown[]): unknown {
  const wanted = layers
    // zod 3 runs a `preprocess` before the schema that it wraps.
    .filter((it) => it.takes === "effects" || !(it.inner ?? it.anyOf ?? it.allOf))
    .filter((it) => typeof it.const !== "string" || it.const === value)
    .map((it) => ("const" in it ? formOf(it.const) : FORMS.get(it.takes ?? "")));
  return wanted.includes(undefined) || wanted.includes(formOf(value))
    ? value
    : (forms().find((form) => wanted.includes(formOf(form))) ?? value);
}

/** The numbers that are written as exactly this key, so that no two keys become one. */
function numbersOf(key: string): unknown[] {
  return [Number(key), ...(/^-?\d+$/.test(key) ? [BigInt(key)] : [])].filter(
    (number) => String(number) === key,
  );
}

function formOf(value: unknown): string {
  if (typeof value !== "object") {
    return typeof value;
  }
  return types.isUint8Array(value)
    ? "bytes"
    : Object.prototype.toString.call(value).slice("[object ".length, -1).toLowerCase();
}
