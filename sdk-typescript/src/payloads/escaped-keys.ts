/**
 * Works around a fault in `JSON.parse` of early Node 26 releases (nodejs/node#63785). It compares
 * the raw text of a key with the keys of earlier objects, so after `{"\\": 1}` it reads
 * `{"\n": 1}` as that.
 */

import { randomUUID } from "node:crypto";

type Reviver = (key: string, value: unknown) => unknown;

const MARK = randomUUID();
const ESCAPE_OR_QUOTE = /\\.|"/g;
const COLON = /\s*:/y;

// The fault shows only across calls, and while the first object lives.
const probes = ['{"cronoq":0,"\\\\":0}', '{"cronoq":0,"\\n":0}'].map(
  (text) => JSON.parse(text) as object,
);

/** Like `JSON.parse`. */
export const parseJson: (text: string, reviver?: Reviver) => unknown = probes.some(
  (probe) => "\n" in probe,
)
  ? JSON.parse
  : parseWithoutEscapedKeys;

/** Replaces each key that has an escape by a placeholder, and puts it back afterwards. */
export function parseWithoutEscapedKeys(text: string, reviver?: Reviver): unknown {
  const value: unknown = JSON.parse(text, reviver); // Also refuses invalid text.
  if (!text.includes("\\") || !hasBackslashInKey(value)) {
    return value;
  }
  const [keys, placeholders] = [new Map<string, string>(), new Map<string, string>()];
  let [plain, copied] = ["", 0];
  for (const [start, end] of escapedKeysIn(text)) {
    const key = JSON.parse(text.slice(start, end)) as string;
    const placeholder = placeholders.get(key) ?? `${MARK}${keys.size}`;
    placeholders.set(key, placeholder);
    keys.set(placeholder, key);
    plain += `${text.slice(copied, start)}"${placeholder}"`;
    copied = end;
  }
  return JSON.parse(plain + text.slice(copied), (key, item: unknown) => {
    if (typeof item !== "object" || item === null || Array.isArray(item)) {
      return reviver ? reviver(key, item) : item;
    }
    return Object.fromEntries(
      Object.entries(item).map(([name, each]) => [keys.get(name) ?? name, each]),
    );
  });
}

/** A misread key is a start of the raw text that includes its first backslash. */
function hasBackslashInKey(value: unknown): boolean {
  const pending = [value];
  while (pending.length > 0) {
    const item = pending.pop();
    if (typeof item === "object" && item !== null) {
      if (!Array.isArray(item) && Object.keys(item).some((key) => key.includes("\\"))) {
        return true;
      }
      for (const each of Object.values(item)) {
        pending.push(each);
      }
    }
  }
  return false;
}

/** Their positions in valid JSON. A pattern for a whole string would overflow the stack on a long one. */
function* escapedKeysIn(text: string): Generator<[start: number, end: number]> {
  let [start, hasEscape] = [-1, false];
  for (const { 0: token, index } of text.matchAll(ESCAPE_OR_QUOTE)) {
    if (token !== '"') {
      hasEscape = true;
    } else if (start < 0) {
      [start, hasEscape] = [index, false];
    } else {
      COLON.lastIndex = index + 1;
      if (hasEscape && COLON.test(text)) {
        yield [start, index + 1];
      }
      start = -1;
    }
  }
}
