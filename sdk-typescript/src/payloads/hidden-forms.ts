/**
 * Converts values by a schema's structure where its issues do not tell what it wants.
 *
 * A fallback reports nothing, and replaces a valid time that has arrived as text. A Map reports a key
 * that has arrived as digits at the place of its value, or at none. A union of objects goes on to a member
 * that drops the field. A coercion takes the null that stands for `undefined` as a result or in an array.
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
const OPAQUE = new Set(["any", "custom", "transform", "unknown"]);
const BEYOND_JSON = new Set(["bigint", "bytes", "date", "map", "set"]);

/** The known parts of a schema, and those that lead to one that hides or to a type that JSON lacks. */
interface Survey {
  readonly parts: ReadonlySet<unknown>;
  readonly hiding: ReadonlySet<unknown>;
  readonly beyondJson: ReadonlySet<unknown>;
}

const NOTHING: Survey = { parts: new Set(), hiding: new Set(), beyondJson: new Set() };
const surveys = new WeakMap<Declared, Survey>();

/** Whether a schema has a part that hides what it wants. */
export function hidesForms(schema: object): boolean {
  return surveyOf(schema).hiding.size > 0;
}

function surveyOf(schema: object): Survey {
  try {
    const declared = declaredBy(schema);
    if (declared.isComplete === true && !surveys.has(declared)) {
      surveys.set(declared, NOTHING); // It stays if the survey throws.
      surveys.set(declared, survey(declared));
    }
    return surveys.get(declared) ?? NOTHING;
  } catch {
    return NOTHING; // A lazy schema of valibot may need the input.
  }
}

function isHiding(part: Declared): boolean {
  return part.isUntagged === true && part.hasFallback !== true
    ? layersOf(part, undefined).filter((it) => it.properties).length > 1
    : part.hasFallback === true || part.takes === "map" || isSetOfContainers(part);
}

function hidesUndefined(part: Declared): boolean {
  return (
    ["optional", "union", "default", "prefault"].includes(part.takes ?? "") &&
    wantsUndefined(layersOf(part, null))
  );
}

/** Whether they allow `undefined`, and could only coerce null, such as into a date of 1970. */
function wantsUndefined(layers: readonly Declared[]): boolean {
  // Beside a default, a real null may be meant as 0 or false, but not as a date.
  const isDate = layers.every((it) => (it.coercesTo ?? "date") === "date");
  const hasUseForNull = ({ inner, makeDefault, takes = "", ...part }: Declared): boolean =>
    (makeDefault !== undefined && !isDate) ||
    (part.choices ?? [part.const]).includes(null) ||
    takes.startsWith("null") ||
    (OPAQUE.has(takes) && inner === undefined);
  const allowing = layers.findIndex(
    (it) => it.takes === "optional" || it.takes === "undefined" || it.makeDefault !== undefined,
  );
  const piped = layers.slice(0, allowing).flatMap((it) => it.piped?.inner?.() ?? []);
  return (
    allowing >= 0 &&
    layers.some((it) => it.coercesTo) &&
    piped.every((it) => it.takes === "optional" || it.takes === "transform") &&
    !layers.some((it) => it.coercesTo === undefined && hasUseForNull(it))
  );
}

/** An issue inside a member of a Set does not tell which member it is. */
function isSetOfContainers({ items, takes }: Declared): boolean {
  const layers = takes === "set" ? layersOf(items, undefined) : [];
  return (
    layers.some((it) => it.properties ?? it.additionalProperties ?? it.items ?? it.prefixItems) &&
    !layers.some((it) => OPAQUE.has(it.takes ?? ""))
  );
}

function survey(root: Declared): Survey {
  const parents = new Map<Declared, Declared[]>([[root, []]]);
  const unvisited: Declared[] = [];
  for (const part of parents.keys()) {
    if (parents.size >= PARTS_MAX) {
      unvisited.push(part);
      continue;
    }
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
      if (typeof each === "object") {
        const known = parents.get(each) ?? [];
        known.push(part);
        parents.set(each, known);
      }
    }
  }
  function above(isWanted: (part: Declared) => boolean): Set<Declared> {
    const wanted = [...parents.keys()].filter(isWanted);
    const found = new Set(wanted.length > 0 ? [...wanted, ...unvisited] : []);
    for (const part of found) {
      parents.get(part)?.forEach((parent) => found.add(parent));
    }
    return found;
  }
  return {
    parts: new Set(parents.keys()),
    hiding: above((it) => isHiding(it) || hidesUndefined(it)),
    beyondJson: above(
      (it) => BEYOND_JSON.has(it.takes ?? "") || typeof it.const === "bigint" || hidesUndefined(it),
    ),
  };
}

function isJson(value: unknown): boolean {
  return typeof value === "object" && value !== null
    ? ["array", "object"].includes(formOf(value)) && Object.values(value).every(isJson)
    : typeof value !== "bigint";
}

/** Returns a value with the wanted forms below the parts that hide them; the same value if none differs. */
export function withHiddenForms(root: unknown, schema: object, formsAt: FormsAt): unknown {
  const { beyondJson, hiding, parts: known } = surveyOf(schema);
  const isAllJson = isJson(root);
  function restored(
    given: unknown,
    declared: (Declared | boolean | undefined)[],
    path: string[],
    isBelow: boolean,
    isField = false,
  ): unknown {
    const mayReach = (goal: ReadonlySet<unknown>): boolean =>
      declared.some((it) => it !== undefined && (goal.has(it) || !known.has(it)));
    if ((!isBelow && !mayReach(hiding)) || (isAllJson && !mayReach(beyondJson))) {
      return given;
    }
    const layers = declared.flatMap((each) => layersOf(each, given));
    if (given === null && !isField && wantsUndefined(layers)) {
      return undefined;
    }
    if (layers.length === 0 || layers.some((it) => OPAQUE.has(it.takes ?? ""))) {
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
          ? it.prefixItems
            ? (it.prefixItems[Number(key)] ?? it.items ?? ANY)
            : it.items
          : ((Object.hasOwn(it.properties ?? {}, key) ? it.properties?.[key] : undefined) ??
            it.additionalProperties ??
            (it.isLoose === true ? ANY : undefined)),
      );
      return [key, restored(item, parts, [...path, key], isHidden, !Array.isArray(given))] as const;
    });
    const items = after.map(([, item]) => item);
    if (form === "map") {
      const keys = layers.flatMap((it) => (it.takes === "map" ? layersOf(it.keys, "") : []));
      const choices = keys.every((it) => it.choices ?? it.inner ?? it.anyOf ?? "const" in it)
        ? keys.flatMap((it) => it.choices ?? ("const" in it ? [it.const] : []))
        : [];
      const restoredKey = (key: string): unknown =>
        (choices.includes(key) ? key : choices.find((it) => String(it) === key)) ??
        chosen(key, keys, () => [...numbersOf(key), ...booleansOf(key, given as object)]);
      return new Map(after.map(([key, item]) => [restoredKey(key), item]));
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
    .filter((it) => !(it.inner ?? it.anyOf ?? it.allOf))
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

/** Python writes a boolean key as a digit. It counts only without its word, so that no value is lost. */
function booleansOf(key: string, map: object): boolean[] {
  return [true, false].filter(
    (flag) => key === String(Object.hasOwn(map, String(flag)) ? flag : Number(flag)),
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
