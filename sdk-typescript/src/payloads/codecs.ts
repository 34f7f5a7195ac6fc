/**
 * Codecs and transforms for payloads and outputs.
 *
 * A codec names the content type of what it makes and reads content types it knows. Bytes stay
 * bytes (`application/octet-stream`), everything else goes through the codec of the client or
 * worker. Transforms (compression, encryption) wrap the bytes and add `;transform=NAME` to the
 * content type, so that the reader undoes what the writer did. Bytes that do not match their
 * content type are a PayloadError; a worker fails such an attempt permanently, since no retry can
 * change the bytes.
 */

import { isUtf8 } from "node:buffer";
import { kMaxLength } from "node:buffer";
import { types } from "node:util";
import { deflateSync, inflateSync } from "node:zlib";

import type { StandardSchemaV1 } from "@standard-schema/spec";

import { PayloadError } from "../errors.js";
import { copyOf, unshared } from "../util/bytes.js";
import { shared } from "../util/shared.js";
import { textOf } from "../util/thrown.js";
import { ORIGINAL } from "./declared.js";
import { restoreFloats, writeWithFloats } from "./float-runs.js";
import { inAnyForm, runSync } from "./forms.js";
import { isTextUtf8, withSpareBoms } from "./msgpack-utf8.js";
import { notingProtoKey } from "./proto-key.js";
import { writeWithTextBytes } from "./text-bytes.js";
import { readJson, readMsgpack, writeJson, writeMsgpack } from "./values.js";
import { accepted, parseStandard, tryParse } from "./validation.js";

export const BYTES_TYPE = "application/octet-stream";
export const JSON_TYPE = "application/json";
export const MSGPACK_TYPE = "application/msgpack";
// Tells a Go reader that this is not what its own SDK stored up to 0.5.1; see docs/payloads.md.
const MSGPACK_WRITTEN = `${MSGPACK_TYPE};form=plain`;
const ASCII = /^[\x00-\x7f]*$/;
const OTHER_CHARSET = /;[ \t]*charset=(?!"?(utf-8|us-ascii)"?[ \t]*(;|$))/i;
export const TRANSFORM_MARK = ";transform=";

/** Bytes with their content type. */
export interface Encoded {
  readonly payload: Uint8Array;
  readonly contentType: string;
}

/** Stands for `undefined` in a journal. */
export const NO_PAYLOAD: Encoded = { payload: new Uint8Array(0), contentType: "" };

/** Validates a value: a zod schema, or anything else that has `parse`. */
export interface Parser<T> {
  /** Returns the validated value, or throws. */
  parse(value: unknown): T;
}

/** Requests the raw bytes, regardless of content type. */
export const BYTES: Parser<Uint8Array> = shared("bytes", () => ({
  parse(value: unknown): Uint8Array {
    if (types.isUint8Array(value)) {
      return value;
    }
    throw new PayloadError("payload is not bytes");
  },
}));

/** Turns values into bytes and back. */
export interface Codec {
  /** Returns the bytes and their content type; throws PayloadError if there are none. */
  encode(value: unknown): Encoded;
  /**
   * Decodes a payload and validates it with `wanted`, or throws PayloadError. Without `wanted` the
   * value is not validated; `BYTES` returns the raw payload. An empty content type means the
   * codec's own.
   */
  decode(payload: Uint8Array, contentType: string, wanted?: Parser<unknown>): unknown;
}

/**
 * Wraps bytes on their way out and unwraps them on their way in: compression, encryption. In a
 * worker, its error fails the task for good, but a `Retryable` only the attempt, except at a new
 * result or output.
 */
export interface Transform {
  /** What the content type calls it; the reader finds its transform by this name. */
  readonly name: string;
  /** Returns the wrapped bytes, or undefined to leave this payload alone. */
  wrap(payload: Uint8Array): Uint8Array | undefined;
  /** Returns the original bytes; throws PayloadError when they cannot be had. */
  unwrap(payload: Uint8Array): Uint8Array;
}

/** JSON for values, bytes as they are. `undefined` becomes `null`. */
export class JsonCodec implements Codec {
  encode(value: unknown): Encoded {
    const raw = bytesOf(value);
    if (raw !== undefined) {
      return raw;
    }
    const [text, parameters] = writeWithParameters(writeJson, value ?? null);
    return { payload: Buffer.from(text), contentType: JSON_TYPE + parameters };
  }

  decode(payload: Uint8Array, contentType: string, wanted?: Parser<unknown>): unknown {
    return decodeAs(payload, contentType, wanted, JSON_TYPE);
  }
}

/** MessagePack for values, bytes as they are. */
export class MsgpackCodec implements Codec {
  encode(value: unknown): Encoded {
    const raw = bytesOf(value);
    if (raw !== undefined) {
      return raw;
    }
    const [payload, parameters] = writeWithParameters(writeMsgpack, value ?? null);
    return { payload, contentType: MSGPACK_WRITTEN + parameters };
  }

  decode(payload: Uint8Array, contentType: string, wanted?: Parser<unknown>): unknown {
    return decodeAs(payload, contentType, wanted, MSGPACK_TYPE);
  }
}

/** Returns what `write` makes of a value, and the parameters of its content type. */
function writeWithParameters<T>(write: (value: unknown) => T, value: unknown): [T, string] {
  const [[written, floats], text] = writeWithTextBytes(() => writeWithFloats(write, value));
  return [written, floats + text];
}

const innerCodecs = new WeakMap<Codec, Codec>();

/** Returns the type that a built-in codec assumes for an untyped payload; undefined for a custom codec. */
export function builtInTypeOf(codec: Codec): string | undefined {
  if (codec.decode === JsonCodec.prototype.decode) {
    return JSON_TYPE;
  }
  if (codec.decode === MsgpackCodec.prototype.decode) {
    return MSGPACK_TYPE;
  }
  const inner = innerCodecs.get(codec);
  return inner && codec.decode === TransformingCodec.prototype.decode
    ? builtInTypeOf(inner)
    : undefined;
}

/** A codec whose bytes go through transforms: the first in the list is the innermost. */
export class TransformingCodec implements Codec {
  readonly #inner: Codec;
  readonly #transforms: readonly Transform[];

  constructor(inner: Codec, transforms: readonly Transform[]) {
    this.#inner = inner;
    this.#transforms = [...transforms];
    innerCodecs.set(this, inner);
  }

  encode(value: unknown): Encoded {
    let { payload, contentType } = this.#inner.encode(value);
    if (types.isUint8Array(payload) && isBorrowed(payload, value)) {
      payload = copyOf(payload); // A transform may work in place.
    }
    for (const transform of this.#transforms) {
      const wrapped = transform.wrap(payload);
      if (wrapped !== undefined) {
        payload = wrapped;
        contentType += TRANSFORM_MARK + transform.name;
      }
    }
    return { payload, contentType };
  }

  decode(payload: Uint8Array, contentType: string, wanted?: Parser<unknown>): unknown {
    const [plainType = "", ...names] = contentType.split(TRANSFORM_MARK);
    let plain = payload;
    for (const [index, name] of [...names.entries()].reverse()) {
      const layers = [...names.keys()].filter((at) => names[at] === name);
      const known = this.#candidates(name, layers.length);
      // Transforms that share a name, such as a cipher with two keys, pair up in order.
      const transform = known[known.length === layers.length ? layers.indexOf(index) : 0];
      if (transform === undefined) {
        throw notConfigured(name);
      }
      plain = transform.unwrap(plain);
    }
    if (plain !== payload && types.isUint8Array(plain) && mayReturnView(plainType, wanted)) {
      plain = copyOf(plain); // A transform may reuse its buffer.
    }
    return this.#inner.decode(plain, plainType, wanted);
  }

  /** The transforms of a name. A nested codec's count if there is no other, or one per layer. */
  #candidates(name: string, layers: number): Transform[] {
    const own = this.#transforms.filter((one) => one.name === name);
    if (!(#candidates in this.#inner)) {
      return own;
    }
    const all = [...this.#inner.#candidates(name, layers - own.length), ...own];
    return own.length === 0 || all.length === layers ? all : own;
  }
}

/** Bounds of a `ZlibTransform`. */
export interface ZlibOptions {
  /** Shorter payloads stay as they are; 1024 if not given. */
  readonly minBytes?: number | undefined;
  /** What a payload may unpack to; more is refused. 64 MiB if not given. */
  readonly maxBytes?: number | undefined;
}

/** Compresses payloads that are long enough to gain from it. */
export class ZlibTransform implements Transform {
  readonly name = "zlib";
  readonly #minBytes: number;
  readonly #maxBytes: number;

  constructor(options: ZlibOptions = {}) {
    this.#minBytes = options.minBytes ?? 1024;
    // Node refuses a limit above the largest buffer.
    this.#maxBytes = Math.min(options.maxBytes ?? 64 * 1024 * 1024, kMaxLength);
  }

  wrap(payload: Uint8Array): Uint8Array | undefined {
    if (payload.length < this.#minBytes) {
      return undefined;
    }
    const packed = deflateSync(payload);
    return packed.length < payload.length ? packed : undefined;
  }

  unwrap(payload: Uint8Array): Uint8Array {
    try {
      return inflateSync(payload, { maxOutputLength: this.#maxBytes });
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === "ERR_BUFFER_TOO_LARGE") {
        const text = `payload unpacks to more than ${this.#maxBytes} bytes`;
        throw new PayloadError(text, { cause: error });
      }
      throw new PayloadError(`payload is not zlib: ${textOf(error)}`, { cause: error });
    }
  }
}

/** Encodes with a codec of the user's: whatever it throws is a PayloadError. */
export function encodeWith(codec: Codec, value: unknown): Encoded {
  try {
    const encoded = codec.encode(value);
    if (!types.isUint8Array(encoded.payload) || typeof encoded.contentType !== "string") {
      throw new PayloadError("the codec must return bytes and a content type");
    }
    return encoded;
  } catch (error) {
    if (error instanceof PayloadError) {
      throw error;
    }
    throw new PayloadError(`cannot encode the value: ${textOf(error)}`, { cause: error });
  }
}

/** Encodes a value that a worker sends: an output, a step's result or a chunk. */
export function encodeOutput(codec: Codec, value: unknown): Encoded {
  const encoded = encodeWith(codec, value);
  const { contentType, payload } = encoded;
  if (!ASCII.test(contentType)) {
    // One bad report would take the whole message with it.
    throw new PayloadError("its content type is not ASCII");
  }
  // It is sent later, maybe twice; by then the handler or its codec may have reused the buffer.
  if (isBorrowed(payload, value)) {
    return { payload: Buffer.from(payload), contentType };
  }
  return isBuiltIn(codec, "encode") ? encoded : { payload: copyOf(payload), contentType };
}

function isBorrowed(payload: Uint8Array, value: unknown): boolean {
  return payload === value || payload.buffer === value;
}

function mayReturnView(contentType: string, wanted: Parser<unknown> | undefined): boolean {
  return wanted === BYTES || contentType !== JSON_TYPE;
}

function isBuiltIn(codec: Codec, method: keyof Codec): boolean {
  return (
    codec[method] === JsonCodec.prototype[method] ||
    codec[method] === MsgpackCodec.prototype[method]
  );
}

/** Decodes with a codec of the user's: whatever it throws is a PayloadError. */
export function decodeWith(
  codec: Codec,
  payload: Uint8Array,
  contentType: string,
  schema: StandardSchemaV1 | Parser<unknown> | undefined,
): unknown {
  const wanted = parserOf(schema);
  try {
    if (!isBuiltIn(codec, "decode")) {
      // It may work in place, on bytes that are still to be sent or read again.
      return codec.decode(copyOf(payload), contentType, wanted);
    }
    const bytes = mayReturnView(contentType, wanted) ? unshared(payload) : payload;
    return codec.decode(bytes, contentType, wanted);
  } catch (error) {
    if (error instanceof PayloadError) {
      throw error;
    }
    throw new PayloadError(`cannot decode the payload: ${textOf(error)}`, { cause: error });
  }
}

/** A schema without `parse`, such as valibot's, is used through its standard interface. */
function parserOf(
  schema: StandardSchemaV1 | Parser<unknown> | undefined,
): Parser<unknown> | undefined {
  const standard = schema as StandardSchemaV1 | null | undefined;
  if (standard?.["~standard"] === undefined || "parse" in standard) {
    return schema as Parser<unknown> | undefined;
  }
  const parse = (value: unknown): unknown => parseStandard(standard, value);
  const wrapper = { "~standard": standard["~standard"], [ORIGINAL]: standard, parse };
  return wrapper;
}

/** Decodes a journal entry, which may be empty, as `decodeOutput` does. */
export function decodeResult(
  codec: Codec,
  content: Uint8Array,
  contentType: string,
  wanted: Parser<unknown> | undefined,
): unknown {
  if (content.length === 0 && contentType === "") {
    return decodeAs(content, contentType, wanted, JSON_TYPE); // No codec wrote this.
  }
  return decodeOutput(codec, content, contentType, wanted);
}

/** Decodes a handler's value. `undefined` was sent as `null`, so `wanted` may take either. */
export function decodeOutput(
  codec: Codec,
  content: Uint8Array,
  contentType: string,
  schema: StandardSchemaV1 | Parser<unknown> | undefined,
): unknown {
  const wanted = parserOf(schema);
  try {
    return decodeWith(codec, content, contentType, wanted);
  } catch (error) {
    if (wanted === undefined || decodeWith(codec, content, contentType, undefined) !== null) {
      throw error;
    }
    try {
      return wanted.parse(undefined);
    } catch {
      throw error;
    }
  }
}

/** Whether a payload has a transform that this codec cannot undo, as without its key. */
export function isSealed(codec: Codec, payload: Uint8Array, contentType: string): boolean {
  if (!contentType.includes(TRANSFORM_MARK)) {
    return false;
  }
  try {
    decodeWith(codec, payload, contentType, BYTES);
    return false;
  } catch {
    return true;
  }
}

function notConfigured(transform: string): PayloadError {
  return new PayloadError(`payload needs transform '${transform}', which is not configured`);
}

function bytesOf(value: unknown): Encoded | undefined {
  if (types.isUint8Array(value)) {
    return { payload: value, contentType: BYTES_TYPE };
  }
  if (types.isArrayBuffer(value)) {
    return { payload: new Uint8Array(value), contentType: BYTES_TYPE };
  }
  return undefined;
}

function decodeAs(
  payload: Uint8Array,
  contentType: string,
  wanted: Parser<unknown> | undefined,
  ownType: string,
): unknown {
  const [, transform] = contentType.split(TRANSFORM_MARK);
  if (transform !== undefined) {
    throw notConfigured(transform);
  }
  if (wanted === BYTES) {
    return payload;
  }
  try {
    const value = restoreFloats(valueOf(payload, contentType, ownType), contentType);
    if (wanted === undefined) {
      return value;
    }
    return accepted(
      runSync(inAnyForm(value, contentType), (form) => tryParse(wanted, form))?.value,
    );
  } catch (error) {
    if (wanted !== undefined && isOnlyBytes(payload, contentType, wanted)) {
      return copyOf(payload);
    }
    throw error;
  }
}

/**
 * Whether a schema of bytes, such as a generated one, stands for `BYTES`: it has no other way to read
 * an image, or the empty answer of a webhook.
 */
function isOnlyBytes(payload: Uint8Array, contentType: string, wanted: Parser<unknown>): boolean {
  const [media = ""] = contentType.split(";", 1);
  const plain = plainMedia(media);
  const isRead = plain.startsWith("text/") || [BYTES_TYPE, JSON_TYPE, MSGPACK_TYPE].includes(plain);
  const takes = (value: unknown): boolean => {
    const result = tryParse(wanted, value);
    return result.issues === undefined && result.value === value;
  };
  return (contentType === "" ? payload.length === 0 : !isRead) && takes(payload) && !takes({});
}

function valueOf(payload: Uint8Array, contentType: string, ownType: string): unknown {
  if (payload.length === 0 && contentType === "") {
    return undefined; // A task without payload.
  }
  const [media = ""] = (contentType === "" ? ownType : contentType).split(";", 1);
  const plain = plainMedia(media);
  if (plain.startsWith("text/")) {
    if (OTHER_CHARSET.test(contentType)) {
      throw new PayloadError(`text must be UTF-8, not '${contentType}'`);
    }
    return read(payload, plain, parseText);
  }
  switch (plain) {
    case BYTES_TYPE:
      return payload;
    case JSON_TYPE:
      return read(payload, JSON_TYPE, parseJson);
    case MSGPACK_TYPE:
      return read(payload, MSGPACK_TYPE, parseMsgpack);
    default:
      throw new PayloadError(`unknown content type '${contentType}'`);
  }
}

/** Cuts off spaces and tabs and folds ASCII alone, as all SDKs do: a Kelvin sign is no k. */
export function plainMedia(media: string): string {
  return media
    .replace(/^[ \t]+|[ \t]+$/g, "")
    .replace(/[A-Z]+/g, (letters) => letters.toLowerCase());
}

function read(
  payload: Uint8Array,
  media: string,
  parse: (payload: Uint8Array) => unknown,
): unknown {
  try {
    return parse(payload);
  } catch (error) {
    throw new PayloadError(`payload is not valid ${media}: ${textOf(error)}`, { cause: error });
  }
}

function parseMsgpack(payload: Uint8Array): unknown {
  const value = readMsgpack(payload);
  if (!isTextUtf8(payload)) {
    throw new TypeError("its text is not UTF-8");
  }
  const spared = withSpareBoms(payload);
  return notingProtoKey(payload, spared === payload ? value : readMsgpack(spared));
}

function parseJson(payload: Uint8Array): unknown {
  const text = parseText(payload);
  return notingProtoKey(text, readJson(text));
}

function parseText(payload: Uint8Array): string {
  if (!isUtf8(payload)) {
    throw new TypeError("it is not UTF-8");
  }
  return Buffer.from(payload.buffer, payload.byteOffset, payload.byteLength).toString("utf8");
}

/** Updates a given content type with the parameters that the codec wrote for a value. */
export function withParametersOf(given: string, written: string): string {
  const [plain = "", ...transforms] = given.split(TRANSFORM_MARK);
  const [own = "", ...parts] = plain.split(";");
  const [media = "", ...parameters] = (written.split(TRANSFORM_MARK)[0] ?? "").split(";");
  if ((media !== JSON_TYPE && media !== MSGPACK_TYPE) || plainMedia(own) !== media) {
    return given;
  }
  const nameOf = (part: string): string => (part.split("=")[0] ?? "").trim().toLowerCase();
  const hasForm = parts.some((part) => nameOf(part) === "form");
  const fresh = parameters.filter((part) => !hasForm || part !== "form=plain");
  // The first two count the values of one payload.
  const stale = new Set(["strings", "floats", ...fresh.map(nameOf)]);
  const kept = parts.filter((part) => !stale.has(nameOf(part)));
  return [[own, ...kept, ...fresh].join(";"), ...transforms].join(TRANSFORM_MARK);
}

let hasWarnedOfNamedTransforms = false;

/**
 * Returns a given content type, followed by the transforms that the codec applied. A type that
 * already ends with them stays as it is: up to 0.5.1 the caller had to name them.
 */
export function signalType(given: string | undefined, written: string): string {
  const named = (typeof given === "string" ? withParametersOf(given, written) : given) ?? written;
  if (typeof named !== "string") {
    return named; // The call refuses it.
  }
  const [plain = ""] = named.split(TRANSFORM_MARK);
  const [own = ""] = written.split(TRANSFORM_MARK);
  const applied = written.slice(own.length);
  const [media] = own.split(";");
  const isNamed = named.endsWith(applied);
  // A value may be a transform's output, such as a reference to a file, but never zlib's.
  const isStale = !isNamed || named.endsWith(`${TRANSFORM_MARK}zlib${applied}`);
  if (isStale && (media === JSON_TYPE || media === MSGPACK_TYPE)) {
    return plain + applied;
  }
  if (given && isNamed && applied && media === BYTES_TYPE && !hasWarnedOfNamedTransforms) {
    hasWarnedOfNamedTransforms = true;
    process.emitWarning(
      "cronoq: a signal's content type already names the client's transforms, but its bytes are still " +
        "transformed; for plain bytes, leave those names out, and to forward transformed bytes, " +
        "decode them first or use a client without transforms",
    );
  }
  return isNamed ? named : named + applied;
}
