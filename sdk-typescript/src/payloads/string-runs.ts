/** Reads the parameter `strings=3+1`, which tells text from the base64 beside it; see docs/payloads.md. */

const RUNS = /;[ \t]*strings=(\d+(?:\+\d+)*)[ \t]*(?:;|$)/;
const OTHER_LETTER = /[^\w+/=-]/;

/** Returns the strings that are marked as text; none for the counts of another payload. */
export function markedTexts(value: unknown, contentType: string): Set<string> {
  const runs = RUNS.exec(contentType)?.[1]?.split("+").map(Number);
  return runs === undefined ? new Set() : inEvenRuns(orderedStrings(value), runs);
}

/** Returns the items of runs 0, 2, 4 and so on; none unless the runs cover the items exactly. */
export function inEvenRuns<T>(items: readonly T[], runs: readonly number[]): Set<T> {
  let end = 0;
  const found = runs.flatMap((count, index) => {
    end += count;
    return index % 2 === 0 ? items.slice(end - count, end) : [];
  });
  return new Set(end === items.length ? found : []);
}

/** The distinct strings that look like base64, by length and then by their letters. */
function orderedStrings(value: unknown): string[] {
  const parts = new Set([value]);
  for (const part of parts) {
    if (typeof part === "object" && part !== null && !ArrayBuffer.isView(part)) {
      Object.values(part).forEach((item) => parts.add(item));
    }
  }
  return [...parts]
    .filter((part) => typeof part === "string")
    .filter((text) => text !== "" && text.length % 4 === 0 && !OTHER_LETTER.test(text))
    .sort((one, other) => one.length - other.length || (one < other ? -1 : 1));
}
