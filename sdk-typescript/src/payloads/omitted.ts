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
import { textBytesOf } from "./text-bytes.js";

// Leaves room for transforms in a content type, which has at most 256 characters.
const LISTED_MAX = 128;

/** Returns the bytes with a content type that names the fields at these paths. */
export function withOmitted(encoded: Encoded, paths: readonly Path[], codec: Codec): Encoded {
  if (paths.length === 0) {
    return encoded;
  }
  const [own = ""] = encoded.contentType.split(TRANSFORM_MARK);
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
  const room = LISTED_MAX - textBytesOf(own).length;
  const fits = listed.length <= room && [...names].every((name) => /^\.?[\w-]+$/.test(name));
  return withParameter(encoded, `;omitted=${fits ? listed : "*"}`, codec);
}

/** Returns the bytes with one more parameter in their content type, unless it is empty. */
export function withParameter(encoded: Encoded, parameter: string, codec: Codec): Encoded {
  if (parameter === "") {
    return encoded;
  }
  const [own = "", ...transforms] = encoded.contentType.split(TRANSFORM_MARK);
  const contentType = [own + parameter, ...transforms].join(TRANSFORM_MARK);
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
