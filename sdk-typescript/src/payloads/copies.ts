/** Copies a value for a validator, which may change its input in place. */

import { copyOf } from "../util/bytes.js";

const DEPTH_MAX = 100;

/** Copies the types that codecs and conversions make. A circular or very deep value stays itself. */
export function copyForValidator(value: unknown): unknown {
  try {
    return deepCopy(value, 0);
  } catch {
    return value;
  }
}

function deepCopy(value: unknown, depth: number): unknown {
  if (typeof value !== "object" || value === null) {
    return value;
  }
  if (depth > DEPTH_MAX) {
    throw new RangeError("too deep to copy");
  }
  switch (Object.getPrototypeOf(value)) {
    case Object.prototype: {
      const copy: Record<string, unknown> = { ...value };
      for (const key in copy) {
        if (typeof copy[key] === "object") {
          copy[key] = deepCopy(copy[key], depth + 1);
        }
      }
      return copy;
    }
    case Array.prototype:
      return (value as unknown[]).map((it) => deepCopy(it, depth + 1));
    case Date.prototype:
      return new Date(value as Date);
    case Set.prototype:
      return new Set(Array.from(value as Set<unknown>, (it) => deepCopy(it, depth + 1)));
    case Map.prototype:
      return new Map(
        Array.from(value as Map<unknown, unknown>, ([key, it]) => [key, deepCopy(it, depth + 1)]),
      );
    case Buffer.prototype:
    case Uint8Array.prototype:
      return copyOf(value as Uint8Array);
    default:
      return value;
  }
}
