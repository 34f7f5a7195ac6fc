/** Deep equality that also sees inside Temporal values, which Node takes for equal within a type. */

import { isDeepStrictEqual, types } from "node:util";

/** A Temporal value's type, such as "Instant". By its tag, since it may be from another realm. */
export function temporalType(value: unknown): string | undefined {
  return /^\[object Temporal\.(\w+)\]$/.exec(Object.prototype.toString.call(value))?.[1];
}

export function isDeepEqual(one: unknown, other: unknown): boolean {
  return isDeepStrictEqual(one, other) && haveSameTemporals(one, other, new Set());
}

/** For values that are otherwise equal. `outer` ends cycles. */
function haveSameTemporals(one: unknown, other: unknown, outer: Set<object>): boolean {
  if (!isObject(one) || !isObject(other) || one === other || outer.has(one)) {
    return true;
  }
  const isPlain = Array.isArray(one) || Object.getPrototypeOf(one) === Object.prototype;
  if (!isPlain && temporalType(one) !== undefined) {
    return JSON.stringify(one) === JSON.stringify(other);
  }
  outer.add(one);
  const [ours, theirs] = [membersOf(one), membersOf(other)];
  const isSame = Object.keys(ours).every((key) => haveSameTemporals(ours[key], theirs[key], outer));
  outer.delete(one);
  return isSame;
}

function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null && !ArrayBuffer.isView(value);
}

/** Collections are compared in their order, so reordered Temporal values count as different. */
function membersOf(value: object): Readonly<Record<string, unknown>> {
  const members: object = types.isMap(value) || types.isSet(value) ? [...value] : value;
  return members as Record<string, unknown>;
}
