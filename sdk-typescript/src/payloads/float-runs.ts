/**
 * Writes and reads the parameter `floats=2+1`, which tells large numbers from bigints.
 *
 * Both are written as integers, for the sake of other languages. Beyond the safe range a reader makes
 * a bigint of each, since it may be an id. The parameter sorts the distinct ones that a number can
 * hold, and counts alternating runs: `[2 ** 60, 2n ** 62n, 2 ** 61]` has two numbers, then one bigint.
 */

import { inEvenRuns } from "./string-runs.js";

const RUNS = /;[ \t]*floats=(\d+(?:\+\d+)*)[ \t]*(?=;|$)/;
const RUNS_MAX = 12;

/** The large integers of the value that is being encoded, and whether each was only a number. */
let written: Map<number, boolean> | undefined;
let hasWarned = false;

/** Notes a value that is written as an integer. */
export function noteInteger(value: number | bigint): void {
  if (written !== undefined && isAmbiguous(value)) {
    written.set(Number(value), typeof value === "number" && (written.get(value) ?? true));
  }
}

/** Returns what `write` makes of a value, and the parameter for it; empty if it needs none. */
export function writeWithFloats<T>(write: (value: unknown) => T, value: unknown): [T, string] {
  const outer = written; // A toJSON may encode too.
  written = new Map();
  try {
    return [write(value), written.size === 0 ? "" : parameterOf(written)];
  } finally {
    written = outer;
  }
}

function parameterOf(integers: ReadonlyMap<number, boolean>): string {
  const runs: number[] = [];
  let count = 0;
  for (const integer of sorted(integers.keys())) {
    if (integers.get(integer) !== (runs.length % 2 === 0)) {
      runs.push(count);
      count = 0;
    }
    count += 1;
  }
  runs.push(count);
  if (runs.length > RUNS_MAX) {
    if (!hasWarned) {
      hasWarned = true;
      process.emitWarning(
        "cronoq: a payload mixes too many large numbers and bigints, so all arrive as bigint",
      );
    }
    return "";
  }
  return runs[0] === 0 && runs.length === 2 ? "" : `;floats=${runs.join("+")}`;
}

/** Turns the marked bigints back into numbers, in place; none for the counts of another payload. */
export function restoreFloats(value: unknown, contentType: string): unknown {
  const runs = RUNS.exec(contentType)?.[1]?.split("+").map(Number);
  if (runs === undefined) {
    return value;
  }
  const root = { value };
  const holders: Record<string, unknown>[] = [root];
  const places: [holder: Record<string, unknown>, key: string, integer: number][] = [];
  for (const holder of holders) {
    for (const [key, item] of Object.entries(holder)) {
      if (typeof item === "bigint" && isAmbiguous(item)) {
        places.push([holder, key, Number(item)]);
      } else if (typeof item === "object" && item !== null && !ArrayBuffer.isView(item)) {
        holders.push(item as Record<string, unknown>);
      }
    }
  }
  const floats = inEvenRuns(sorted(new Set(places.map(([, , integer]) => integer))), runs);
  for (const [holder, key, integer] of places) {
    if (floats.has(integer)) {
      holder[key] = integer;
    }
  }
  return root.value;
}

function isAmbiguous(integer: number | bigint): boolean {
  const number = Number(integer);
  return (
    !Number.isSafeInteger(number) && Number.isFinite(number) && BigInt(number) === BigInt(integer)
  );
}

function sorted(numbers: Iterable<number>): number[] {
  return [...numbers].sort((one, other) => one - other);
}
