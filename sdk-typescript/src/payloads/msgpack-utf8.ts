/**
 * Corrects how the MessagePack library reads strings. It decodes invalid UTF-8 leniently, which all
 * SDKs must refuse, and drops a U+FEFF from the start of a long string.
 */

import { isUtf8 } from "node:buffer";

import { decode as unpack, encode as pack } from "@msgpack/msgpack";

const BOM = "\ufeff";

interface Head {
  /** Bytes of the count that follows. */
  readonly counter: number;
  /** Bytes that follow in any case. */
  readonly size: number;
  /** What the count counts; entries of arrays and maps are values of their own. */
  readonly counts: "text" | "bytes" | "values";
}

/** True unless a string is not UTF-8. A truncated value is checked as far as it goes. */
export function isTextUtf8(payload: Uint8Array): boolean {
  return everyText(payload, (text) => isUtf8(text));
}

/** Doubles each U+FEFF that the library would drop from a valid payload; without any, returns it. */
export function withSpareBoms(payload: Uint8Array): Uint8Array {
  if (!payload.includes(0xef)) {
    return payload;
  }
  const parts: Uint8Array[] = [];
  let copied = 0;
  everyText(payload, (bytes, start, end) => {
    const text = bytes[0] === 0xef ? Buffer.from(bytes).toString() : "";
    if (text.startsWith(BOM) && unpack(payload.subarray(start, end)) !== text) {
      parts.push(payload.subarray(copied, start), pack(BOM + text));
      copied = end;
    }
    return true;
  });
  return copied === 0 ? payload : Buffer.concat([...parts, payload.subarray(copied)]);
}

/** Visits strings until `visit` returns false. Their bounds include the head. */
function everyText(
  payload: Uint8Array,
  visit: (text: Uint8Array, start: number, end: number) => boolean,
): boolean {
  let at = 0;
  while (at < payload.length) {
    const first = payload[at] ?? 0;
    const { counter, size, counts } = headOf(first);
    let count = first >= 0xa0 && first < 0xc0 ? first & 31 : 0;
    for (const digit of payload.subarray(at + 1, at + 1 + counter)) {
      count = count * 256 + digit;
    }
    const begin = at + 1 + counter;
    at = begin + size + (counts === "values" ? 0 : count);
    if (counts === "text" && !visit(payload.subarray(begin, at), begin - counter - 1, at)) {
      return false;
    }
  }
  return true;
}

function headOf(first: number): Head {
  if (first >= 0xa0 && first < 0xc0) {
    return { counter: 0, size: 0, counts: "text" };
  }
  if (first < 0xc4 || first >= 0xe0) {
    return { counter: 0, size: 0, counts: "values" };
  }
  if (first <= 0xc6) {
    return { counter: 2 ** (first - 0xc4), size: 0, counts: "bytes" };
  }
  if (first <= 0xc9) {
    return { counter: 2 ** (first - 0xc7), size: 1, counts: "bytes" };
  }
  if (first <= 0xd8) {
    return { counter: 0, size: sizeOf(first), counts: "values" };
  }
  if (first <= 0xdb) {
    return { counter: 2 ** (first - 0xd9), size: 0, counts: "text" };
  }
  return { counter: first % 2 === 0 ? 2 : 4, size: 0, counts: "values" };
}

/** Bytes of numbers, and of extensions of a fixed size with the byte of their type. */
function sizeOf(first: number): number {
  if (first <= 0xcb) {
    return first === 0xca ? 4 : 8;
  }
  return first <= 0xd3 ? 2 ** (first % 4) : 1 + 2 ** (first - 0xd4);
}
