/**
 * Reads the keys `constructor` and `prototype`, which the MessagePack library refuses from version
 * 3.1.5. They become own fields, as in `JSON.parse`. `__proto__` stays refused.
 */

import { randomUUID } from "node:crypto";

import { decode, type DecoderOptions } from "@msgpack/msgpack";

const MARK = randomUUID();
const REFUSED = ["constructor", "prototype"];
const REFUSED_BYTES = REFUSED.map((key) => Buffer.from(key));

/** Like the library's `decode`. These keys pass it, and `mapKeyConverter`, with a prefix. */
export function unpack(payload: Uint8Array, given: DecoderOptions): unknown {
  // From version 3.1.6 its default is 100 levels, which other writers may exceed.
  const options = { ...given, maxDepth: Number.MAX_SAFE_INTEGER };
  const bytes = Buffer.from(payload.buffer, payload.byteOffset, payload.byteLength);
  if (!REFUSED_BYTES.some((key) => bytes.includes(key))) {
    return decode(payload, options);
  }
  const value = decode(payload, {
    ...options,
    keyDecoder: {
      canBeCached: (length) => REFUSED.some((key) => key.length === length),
      decode(_bytes, start, length) {
        const key = bytes.toString("utf8", start, start + length);
        return REFUSED.includes(key) ? MARK + key : key;
      },
    },
  });
  restoreKeys(value);
  return value;
}

/** Removes the prefixes in place, and keeps the order of the keys. */
function restoreKeys(value: unknown): void {
  const pending = [value];
  while (pending.length > 0) {
    const item = pending.pop();
    if (typeof item !== "object" || item === null || ArrayBuffer.isView(item)) {
      continue;
    }
    if (REFUSED.some((key) => Object.hasOwn(item, MARK + key))) {
      for (const [key, each] of Object.entries(item)) {
        Reflect.deleteProperty(item, key);
        Reflect.set(item, key.replace(MARK, ""), each);
      }
    }
    for (const each of Object.values(item)) {
      pending.push(each);
    }
  }
}
