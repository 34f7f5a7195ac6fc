/** Names unsent defaults in a content type, so that Go does not read them as zero. See docs/payloads.md. */

import {
  type Codec,
  decodeWith,
  type Encoded,
  JSON_TYPE,
  MSGPACK_TYPE,
  TRANSFORM_MARK,
} from "./codecs.js";
import type { Path } from "./forms.js";

// Leaves room for transforms in a content type, which has at most 256 characters.
const LISTED_MAX = 128;

/** Returns the bytes with a content type that names the fields at these paths. */
export function withOmitted(encoded: Encoded, paths: readonly Path[], codec: Codec): Encoded {
  if (paths.length === 0) {
    return encoded;
  }
  const [own = "", ...transforms] = encoded.contentType.split(TRANSFORM_MARK);
  // Only the last part of a path is sent, since the others may be keys from the payload.
  const names = new Set(
    paths.flatMap((path) =>
      path.slice(-1).map((name) => (path.length > 1 ? "." : "") + String(name)),
    ),
  );
  if (names.size === 0 || ![JSON_TYPE, MSGPACK_TYPE].includes(own.split(";")[0] ?? "")) {
    return encoded;
  }
  const listed = [...names].join("+");
  const fits = listed.length <= LISTED_MAX && [...names].every((name) => /^\.?[\w-]+$/.test(name));
  const contentType = [`${own};omitted=${fits ? listed : "*"}`, ...transforms].join(TRANSFORM_MARK);
  const marked = { payload: encoded.payload, contentType };
  // A codec of the user's may compare the whole content type.
  return reads(codec, marked) || !reads(codec, encoded) ? marked : encoded;
}

function reads(codec: Codec, { contentType, payload }: Encoded): boolean {
  try {
    decodeWith(codec, payload, contentType, undefined);
    return true;
  } catch {
    return false;
  }
}
