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
  if (temporalType(one) !== undefined) {
    return JSON.stringify(one) === JSON.stringify(other);
  }
  outer.add(one);
  const others = membersOf(other);
  const isSame = [...membersOf(one)].every(([key, member]) =>
    haveSameTemporals(member, others.get(key), outer),
  );
  outer.delete(one);
  return isSame;
}

function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null && !ArrayBuffer.isView(value);
}

function membersOf(value: object): ReadonlyMap<unknown, unknown> {
  if (types.isMap(value)) {
    return value;
  }
  return new Map(Object.entries(types.isSet(value) ? [...value] : value));
}
