/** Reads the parameter `strings=3+1`, which tells text from the base64 beside it; see docs/payloads.md. */

const RUNS = /;[ \t]*strings=(\d+(?:\+\d+)*)[ \t]*(?:;|$)/;
const OTHER_LETTER = /[^\w+/=-]/;

/** Returns the strings that are marked as text; none for the counts of another payload. */
export function markedTexts(value: unknown, contentType: string): Set<string> {
  const runs = RUNS.exec(contentType)?.[1]?.split("+").map(Number);
  if (runs === undefined) {
    return new Set();
  }
  const strings = orderedStrings(value);
  let end = 0;
  const texts = runs.flatMap((count, index) => {
    end += count;
    return index % 2 === 0 ? strings.slice(end - count, end) : [];
  });
  return new Set(end === strings.length ? texts : []);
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
