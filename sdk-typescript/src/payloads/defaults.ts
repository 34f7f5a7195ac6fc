/**
 * Finds the defaults that a schema gives to omitted fields, so that they reach workers without it.
 *
 * The schema's output cannot be sent, since a TypeScript worker would transform it a second time.
 * Instead, fields are added to the input, and each is kept only if the schema makes the same of it:
 *
 *     quantity: z.number().default(1)                        1 gives 1, as omitting it does: sent
 *     cents: z.number().default(1).transform((n) => n * 100) 100 gives 10000; the declared 1 is sent
 *     cents: z.number().transform((n) => n * 100).default(1) no input is known to give 1: lost
 */

import { types } from "node:util";

import { isDeepEqual, temporalType } from "../util/equal.js";
import { type Declared, layersOf } from "./declared.js";
import {
  inAnyForm,
  isRecord,
  type Path,
  pathOf,
  type Validating,
  valueAt,
  withValueAt,
} from "./forms.js";

interface Addition {
  readonly path: Path;
  /** What the schema makes of the omitted field. */
  readonly output: unknown;
  /** The declaration with its default, if one is known. */
  readonly declared: Declared | undefined;
  /** Whether the schema is known to have no default for it, so that a transform made the output. */
  readonly mayBeOmitted: boolean;
}

/** How defaults travel. */
export interface Sender {
  /** Whether the field is left to the worker, whatever its default is. */
  leaves(value: unknown, path: Path): boolean;
  /** Returns a value as it arrives; undefined if it cannot be encoded. */
  arriving(value: unknown): unknown;
}

/** An input with its defaults. */
export interface Filled {
  /** The input itself if it omits none. */
  readonly value: unknown;
  /** The fields whose default could not be added, or is left to the worker. */
  readonly lost: readonly Path[];
}

/** Adds to an input the defaults of the fields that it omits. */
export function* withDefaults(
  input: unknown,
  output: unknown,
  declared: Declared,
  sender: Sender,
): Validating<Filled> {
  let value = input;
  const left: Addition[] = [];
  let open: Addition[] = [];
  for (const each of omitted(input, output, [declared], [])) {
    (sender.leaves(each.output ?? defaultOf(each.declared), each.path) ? left : open).push(each);
  }
  const changed = new Set<Addition>();
  for (const isDeclared of [false, true]) {
    const values = new Map(
      open.map((each) => [
        each,
        sender.arriving(isDeclared ? defaultOf(each.declared) : each.output),
      ]),
    );
    const trying = open.filter((each) => values.get(each) !== undefined);
    const kept = new Set<Addition>();
    // All at once; then by field, for the items of a list together.
    const groups = trying.length === 0 ? [] : [trying];
    for (const group of groups) {
      const copies = new Set<unknown>();
      const next = group.reduce(
        (made, each) => withValueAt(made, each.path, values.get(each), copies),
        value,
      );
      const result = yield* inAnyForm(next);
      // A default that is a function may differ from the one that the output was made of.
      const isRight = ({ declared, path }: Addition): boolean =>
        result.issues === undefined &&
        ((isDeclared && declared?.isInput === true) || isSame(output, result.value, path));
      if (group.every(isRight)) {
        value = next;
        group.forEach((each) => kept.add(each));
      } else if (group === trying) {
        groups.push(...byField(group));
      } else {
        const refused = new Set(result.issues?.map((issue) => pathOf(issue).join(".")));
        group
          .filter(({ path }) => result.issues === undefined || refused.has(path.join(".")))
          .forEach((each) => changed.add(each));
      }
    }
    open = open.filter((each) => !kept.has(each));
  }
  // Without a declaration, a field is known to be read if giving it changes the outcome.
  const lost = open.filter(
    (each) =>
      !each.mayBeOmitted &&
      (each.declared ? !isZero(each.output ?? defaultOf(each.declared)) : changed.has(each)),
  );
  // A transform that adds a random field changes the outcome by itself.
  const again = lost.some((each) => !each.declared) ? yield* inAnyForm(input) : undefined;
  const isSteady = (path: Path): boolean => !again?.issues && isSame(output, again?.value, path);
  const unsent = [
    ...lost.filter((each) => each.declared ?? isSteady(each.path)),
    ...left.filter((each) => each.declared),
  ];
  return { value, lost: unsent.map(({ path }) => path) };
}

/** Returns the omitted fields that have a default other than zero, without running the schema. */
export function leftToDefaults(input: unknown, declared: Declared): Path[] {
  return [...omitted(input, undefined, [declared], [])]
    .filter((each) => !isZero(defaultOf(each.declared)))
    .map(({ path }) => path);
}

function defaultOf(declared: Declared | undefined): unknown {
  return declared?.makeDefault ? declared.makeDefault() : declared?.default;
}

/** Whether a value is what Go reads for a missing field. */
function isZero(value: unknown): boolean {
  return isRecord(value) || Array.isArray(value) ? Object.keys(value).length === 0 : !value;
}

/** Compares two outputs at a place, or at the nearest place around it that the first one has. */
function isSame(output: unknown, other: unknown, path: Path): boolean {
  const expected = valueAt(output, path);
  return expected === undefined && path.length > 0
    ? isSame(output, other, path.slice(0, -1))
    : isDeepEqual(expected, valueAt(other, path));
}

function byField(additions: readonly Addition[]): Iterable<Addition[]> {
  const groups = new Map<string, Addition[]>();
  for (const addition of additions) {
    const field = JSON.stringify(addition.path.filter((key) => typeof key === "string"));
    const group = groups.get(field) ?? [];
    group.push(addition);
    groups.set(field, group);
  }
  return groups.values();
}

function* omitted(
  input: unknown,
  output: unknown,
  declarations: readonly (Declared | boolean | undefined)[],
  path: Path,
  isUncertain = false,
): Generator<Addition> {
  const layers = declarations.flatMap((each) => layersOf(each, input));
  if (input === undefined) {
    const declared = layers.find((each) => each.makeDefault ?? each.default !== undefined);
    const isComplete = layers.some((each) => each.isComplete);
    // Of a union's members, only the output tells which one has taken the value.
    if (output !== undefined || (declared !== undefined && !isUncertain)) {
      yield { path, output, declared, mayBeOmitted: declared === undefined && isComplete };
    }
    return;
  }
  if (Array.isArray(input)) {
    const made: unknown[] = Array.isArray(output) && output.length === input.length ? output : [];
    for (const [index, item] of input.entries()) {
      if (typeof item === "object") {
        const inner = layers.map((each) => each.prefixItems?.[index] ?? each.items);
        yield* omitted(item, made[index], inner, [...path, index]);
      }
    }
  } else if (isRecord(input)) {
    const records = layers.filter((each) => Object.keys(each.properties ?? {}).length > 0);
    const isUnion = records.length > 1 && layers.some((each) => each.anyOf ?? each.oneOf);
    // Fields that only the output has come from a transform, unless the schema does not tell.
    const named =
      records.length > 0
        ? records.map((each) => each.properties)
        : [input, isRecord(output) ? output : {}];
    for (const name of new Set(named.flatMap((each) => Object.keys(each ?? {})))) {
      const given = valueAt(input, [name]);
      if (given === undefined || typeof given === "object") {
        const inner = layers.map(({ additionalProperties, properties = {} }) =>
          Object.hasOwn(properties, name) ? properties[name] : additionalProperties,
        );
        yield* omitted(given, valueAt(output, [name]), inner, [...path, name], isUnion);
      }
    }
  }
}

const TIME_TEXTS = [
  /\d{4}-\d\d|\d{10}/, // ISO 8601, or Unix time
  /(?<![\w.:])[0-2]?\d:[0-5]\d(?!\d)/, // 4:30
  /\b(\d\d?[-./] ?){2}2\d{3}\b|\b2\d{3}([-./] ?\d\d?){2}\b/, // 9.3.2027, 2027/3/9
  /^2\d{3}(0\d|1[0-2])[0-3]\d$/, // 20270309
  /\b(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]* (\d\d?,? )?2\d{3}\b/, // Mar 09 2027
];

/** Whether a default may come from the clock. A schedule must not fix it for all its occurrences. */
export function looksLikeTime(value: unknown): boolean {
  if (typeof value === "object" && value !== null) {
    const isTemporal = (temporalType(value) ?? "Duration") !== "Duration";
    return isTemporal || types.isDate(value) || Object.values(value).some(looksLikeTime);
  }
  return typeof value === "string"
    ? TIME_TEXTS.some((each) => each.test(value))
    : Number(value) >= 1e9;
}
