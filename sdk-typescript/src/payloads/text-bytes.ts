/**
 * Writes the parameter `text=sha`, which names the fields whose bytes a `toJSON` has written as
 * other text than their base64. A reader that wants bytes there would take hex for base64.
 */

import { types } from "node:util";

const LIKE_BASE64 = /^[\w+/-]+={0,2}$/;
const LISTED_MAX = 40;

/** Such fields of the value that is being encoded. */
let names: Set<string> | undefined;

/** Notes the fields of an object whose bytes are other text in the result of its `toJSON`. */
export function noteTextBytes(original: unknown, written: unknown): void {
  if (names === undefined || original === written || !isObject(original) || !isObject(written)) {
    return;
  }
  for (const name of Object.keys(written)) {
    // Descriptors, so that no getter runs.
    const bytes: unknown = Object.getOwnPropertyDescriptor(original, name)?.value;
    if (types.isUint8Array(bytes)) {
      const text: unknown = Object.getOwnPropertyDescriptor(written, name)?.value;
      noteOwnText(bytes, text, name);
    }
  }
}

/** Notes a field if it has bytes that are written as other text. A list's item has an empty name. */
export function noteOwnText(bytes: unknown, text: unknown, name: string): void {
  if (
    typeof text === "string" &&
    typeof bytes === "object" &&
    types.isUint8Array(bytes) &&
    isTakenForOthers(text, bytes)
  ) {
    names?.add(name);
  }
}

function isObject(value: unknown): value is object {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

function isTakenForOthers(text: string, bytes: Uint8Array): boolean {
  return (
    text.length % 4 === 0 && LIKE_BASE64.test(text) && !Buffer.from(text, "base64").equals(bytes)
  );
}

/** Returns what `write` returns, and the parameter for what it has written; empty if it needs none. */
export function writeWithTextBytes<T>(write: () => T): [T, string] {
  const outer = names; // A toJSON may encode too.
  const found = (names = new Set());
  try {
    const written = write();
    const listed = [...found].join("+");
    const fits = listed.length <= LISTED_MAX && [...found].every((name) => /^[\w-]+$/.test(name));
    return [written, found.size === 0 ? "" : `;text=${fits ? listed : "*"}`];
  } finally {
    names = outer;
  }
}

/** Returns a content type's parameter; empty if it has none. */
export function textBytesOf(contentType: string): string {
  return /;text=[^;]*/.exec(contentType)?.[0] ?? "";
}
