/**
 * Writes and reads JavaScript values as JSON and MessagePack without losing data: what a format
 * cannot hold is refused. conformance/vectors/values.json lists the cases that all SDKs share.
 */

import { randomUUID } from "node:crypto";
import { types } from "node:util";

import { encode as pack, ExtData } from "@msgpack/msgpack";

import { PayloadError } from "../errors.js";
import { warnOnce } from "../util/fields.js";
import { isView } from "../util/serializable.js";
import { parseJson } from "./escaped-keys.js";
import { noteInteger } from "./float-runs.js";
import { checkingTimestamps, extensionCodec, timestampKey } from "./instants.js";
import { unpack } from "./msgpack-keys.js";
import { noteOwnText, noteTextBytes } from "./text-bytes.js";

// Long integers are read as marked strings: a reviver that gets each value's source text is no faster.
const MARK = randomUUID();
const LONG_DIGITS = /(?<![\d.])\d{16}/;
const LONG_INTEGER = /^-?\d{16,}$/;
const ESCAPE_QUOTE_OR_NUMBER = /\\.|"|-?\d[\d.eE+-]*/g;
// The Rust SDK reads no deeper MessagePack. This is also where the search of a circular value ends.
const DEPTH_MAX = 256;
const MSGPACK_UINT64 = 0xcf;
const MSGPACK_INT64 = 0xd3;

let hasWarnedOfIterable = false;
let hasWarnedOfInstance = false;
let hasWarnedOfStream = false;
let hasWarnedOfSurrogate = false;
const statelessPrototypes = new WeakSet<object>();

type Fields = Record<string, unknown>;

/** Returns a value as JSON text; throws if data would be lost. */
export function writeJson(value: unknown): string {
  const text = stringify(value, jsonReplacer);
  // Not refused, since a TypeScript reader gets the same string back.
  if (!hasWarnedOfSurrogate && hasLoneSurrogate(text)) {
    hasWarnedOfSurrogate = true;
    process.emitWarning(
      "cronoq: a string has a lone surrogate, such as half an emoji, which other languages cannot read; " +
        "cut text between code points, as Array.from(text) does",
    );
  }
  return text;
}

/** Checks the output of JSON.stringify, which escapes no other surrogates. */
export function hasLoneSurrogate(json: string): boolean {
  const escape = /\\ud[89a-f]/g;
  while (escape.test(json)) {
    const letter = escape.lastIndex - "ud8".length;
    let backslashes = 1;
    while (json[letter - backslashes - 1] === "\\") {
      backslashes += 1;
    }
    // An even number escape each other, as in a string that holds JSON.
    if (backslashes % 2 === 1) {
      return true;
    }
  }
  return false;
}

/**
 * Like `writeJson`, but writes numbers beyond the safe range as floats. It is for JSON without a
 * content type, which could otherwise not tell them from bigints.
 */
export function writeUnmarkedJson(value: unknown): string {
  return stringify(value, function (key, item) {
    const isLarge = typeof item === "number" && Math.abs(item) > Number.MAX_SAFE_INTEGER;
    return isLarge && Number.isFinite(item)
      ? JSON.rawJSON(item.toExponential())
      : jsonReplacer.call(this, key, item);
  });
}

function stringify(value: unknown, replacer: typeof jsonReplacer): string {
  if (isPlainJson(value, 0)) {
    return JSON.stringify(value);
  }
  const text = JSON.stringify(value, replacer) as string | undefined;
  if (text === undefined) {
    throw refusal(`a ${typeof value}`, "");
  }
  return text;
}

/** True for values that need no replacer, which makes JSON.stringify several times slower. */
function isPlainJson(value: unknown, depth: number): boolean {
  if (typeof value === "number") {
    return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  }
  if (typeof value !== "object" || value === null) {
    return typeof value === "string" || typeof value === "boolean" || value === null;
  }
  const isArray = Array.isArray(value);
  if (
    depth > DEPTH_MAX ||
    !(isArray || isPlainObject(value)) ||
    "toJSON" in value ||
    Symbol.asyncIterator in value
  ) {
    return false;
  }
  for (const item of isArray ? value : Object.values(value)) {
    if (!isPlainJson(item, depth + 1)) {
      return false;
    }
  }
  return true;
}

function jsonReplacer(this: Fields, key: string, value: unknown): unknown {
  if (typeof value === "object" && isView(this[key])) {
    return { ...(this[key] as object) };
  }
  if (typeof value === "bigint") {
    return JSON.rawJSON(`${asInteger(value)}`);
  }
  if ("toJSON" in BigInt.prototype && typeof this[key] === "bigint") {
    if (typeof value === "number") {
      return JSON.rawJSON(`${asInteger(this[key])}`); // The same number, without its rounding.
    }
    warnOnce(
      "BigInt.prototype.toJSON turns the bigints of payloads into text; remove it, or use MsgpackCodec",
    );
  }
  if (typeof value === "number") {
    if (!Number.isFinite(value)) {
      throw refusal(`${value} as JSON`, key);
    }
    if (Math.abs(value) <= Number.MAX_SAFE_INTEGER) {
      return value;
    }
    // JSON.stringify would pad the shortest digits with zeros, which is another integer.
    return JSON.rawJSON(fits64Bits(value) ? `${asInteger(value)}` : value.toExponential());
  }
  if (value === null) {
    checkDate(this[key], key); // Its toJSON has run already.
    return null;
  }
  if (types.isTypedArray(value)) {
    return [...value];
  }
  if (typeof value === "string" && value.length % 4 === 0) {
    const original: unknown = Object.getOwnPropertyDescriptor(this, key)?.value; // No getter runs again.
    noteOwnText(original, value, Array.isArray(this) ? "" : key);
  }
  if (typeof value !== "object") {
    return value;
  }
  noteTextBytes(this[key], value);
  return enumerable(value, key);
}

/** Returns the value in JSON text; integers beyond the safe range become bigint. */
export function readJson(text: string): unknown {
  const value = parseJson(text);
  if (!LONG_DIGITS.test(text)) {
    return value;
  }
  let isInString = false;
  const marked = text.replace(ESCAPE_QUOTE_OR_NUMBER, (token) => {
    isInString = isInString !== (token === '"');
    return !isInString && LONG_INTEGER.test(token) ? `"${MARK}${token}"` : token;
  });
  if (marked.length === text.length) {
    return value;
  }
  return parseJson(marked, (_key, item: unknown) =>
    typeof item === "string" && item.startsWith(MARK)
      ? narrowed(BigInt(item.slice(MARK.length)))
      : item,
  );
}

/** Returns as MessagePack what `writeJson` would write, except that bytes, dates and NaN stay. */
export function writeMsgpack(value: unknown): Uint8Array {
  const packed = packable(viaToJson(value, ""), "", 0);
  if (packed === undefined) {
    throw refusal(`a ${typeof value}`, "");
  }
  return pack(packed, { useBigInt64: true, maxDepth: DEPTH_MAX + 1 }); // It counts the leaves too.
}

function viaToJson(value: unknown, key: string | number): unknown {
  const toJSON = typeof value === "object" ? (value as Fields | null)?.["toJSON"] : undefined;
  if (typeof toJSON !== "function" || isView(value) || hasBuiltInToJson(value)) {
    return value;
  }
  const written: unknown = toJSON.call(value, String(key));
  if (written === null) {
    checkDate(value, key);
  }
  noteOwnText(value, written, typeof key === "number" ? "" : key);
  noteTextBytes(value, written);
  return written;
}

/** True for a date or bytes whose `toJSON` is that of all of them, in any realm, and not a subclass's. */
function hasBuiltInToJson(value: unknown): boolean {
  if (!types.isDate(value) && !types.isUint8Array(value)) {
    return false;
  }
  let owner: object = value;
  while (!Object.hasOwn(owner, "toJSON")) {
    const parent = Reflect.getPrototypeOf(owner);
    if (parent === null) {
      return true;
    }
    owner = parent;
  }
  return (
    Object.hasOwn(owner, "readUInt8") || // Node's Buffer, or that of the package `buffer`.
    (Object.hasOwn(owner, "getUTCMilliseconds") && Object.hasOwn(owner, "toISOString")) ||
    Object.hasOwn(owner, "BYTES_PER_ELEMENT")
  );
}

/** Returns undefined for what JSON leaves out. */
function packable(value: unknown, key: string | number, depth: number): unknown {
  if (typeof value === "number") {
    // The library writes a whole number beyond 32 bits as a float unless it is a bigint.
    const isWide = (value >= 2 ** 32 || value < -(2 ** 31)) && Number.isInteger(value);
    return isWide && fits64Bits(value) ? asInteger(value) : value;
  }
  if (typeof value === "bigint") {
    if (!fits64Bits(value)) {
      throw refusal(`${value}, an integer beyond 64 bits,`, key);
    }
    return asInteger(value);
  }
  if (typeof value === "string" && !value.isWellFormed()) {
    throw refusal("a string with a lone surrogate", key);
  }
  if (typeof value === "function" || typeof value === "symbol") {
    return undefined;
  }
  return typeof value === "object" && value !== null ? packableObject(value, key, depth) : value;
}

function packableObject(value: object, key: string | number, depth: number): unknown {
  if (!isPlainObject(value) && !Array.isArray(value)) {
    checkDate(value, key);
    if (types.isDate(value)) {
      return new Date(value); // The library writes a Date of another realm as {}.
    }
    if (types.isUint8Array(value) || types.isDataView(value) || value instanceof ExtData) {
      return value;
    }
    if (types.isTypedArray(value)) {
      return packable([...value], key, depth + 1);
    }
    if (JSON.isRawJSON(value)) {
      return packable(readJson(value.rawJSON), key, depth + 1);
    }
    if (types.isBoxedPrimitive(value)) {
      return packable(value.valueOf(), key, depth + 1);
    }
  }
  if (depth >= DEPTH_MAX) {
    throw refusal(`a value that is circular or over ${DEPTH_MAX} levels deep`, key);
  }
  const source = enumerable(value, key);
  if (Array.isArray(source)) {
    return Array.from(
      source,
      (item, index) => packable(viaToJson(item, index), index, depth + 1) ?? null,
    );
  }
  const copy: Fields = {};
  for (const name of Object.keys(source)) {
    if (name === "__proto__" || !name.isWellFormed()) {
      throw refusal(`the key ${JSON.stringify(name)}`, key); // It could not be read back.
    }
    const item = packable(viaToJson((source as Fields)[name], name), name, depth + 1);
    if (item !== undefined) {
      copy[name] = item;
    }
  }
  return copy;
}

/** Returns the value in MessagePack; integers beyond the safe range become bigint. */
export function readMsgpack(payload: Uint8Array): unknown {
  const keys = { all: 0, converted: 0 };
  const mapKeyConverter = (key: unknown): string => {
    keys.all += 1;
    keys.converted += typeof key === "string" ? 0 : 1;
    return keyText(key);
  };
  const value = checkingTimestamps(() =>
    unpack(payload, { useBigInt64: true, mapKeyConverter, extensionCodec }),
  );
  if (
    keys.converted > 0 &&
    countKeys(value) < keys.all &&
    countKeys(value) < countDistinctKeys(payload)
  ) {
    throw new TypeError("a map has keys that are equal as strings");
  }
  const mayHaveBigints = payload.includes(MSGPACK_UINT64) || payload.includes(MSGPACK_INT64);
  return mayHaveBigints ? narrowed(value) : value;
}

/** Counts 1 and "1" as two keys, and a key that a map repeats as one. */
function countDistinctKeys(payload: Uint8Array): number {
  const mapKeyConverter = (key: unknown): string => `${typeof key} ${keyText(key)}`;
  return countKeys(unpack(payload, { useBigInt64: true, mapKeyConverter, extensionCodec }));
}

function countKeys(value: unknown): number {
  const isArray = Array.isArray(value);
  if (typeof value !== "object" || value === null || !(isArray || isPlainObject(value))) {
    return 0;
  }
  const items: unknown[] = Object.values(value);
  return items.reduce<number>((sum, item) => sum + countKeys(item), isArray ? 0 : items.length);
}

function keyText(key: unknown): string {
  if (key instanceof Date) {
    return timestampKey(key);
  }
  if (
    typeof key !== "string" &&
    typeof key !== "number" &&
    typeof key !== "bigint" &&
    typeof key !== "boolean"
  ) {
    throw new TypeError("a map has a key that is not a string, a number or a boolean");
  }
  return String(key);
}

/** Turns each bigint in the safe range into a number, in place. */
function narrowed(value: unknown): unknown {
  if (typeof value === "bigint") {
    const number = Number(value);
    return Number.isSafeInteger(number) ? number : value;
  }
  if (Array.isArray(value)) {
    value.forEach((item, index) => (value[index] = narrowed(item)));
  } else if (typeof value === "object" && value !== null && isPlainObject(value)) {
    for (const [name, item] of Object.entries(value)) {
      (value as Fields)[name] = narrowed(item);
    }
  }
  return value;
}

/** Returns an array or object with the data of a built-in that both writers would see as `{}`. */
function enumerable(value: object, key: string | number): object {
  if (Array.isArray(value) || (isPlainObject(value) && !(Symbol.asyncIterator in value))) {
    return value;
  }
  if (types.isSet(value)) {
    return [...value];
  }
  if (types.isMap(value)) {
    return objectOfMap(value, key);
  }
  if (Error.isError(value)) {
    return Object.assign({ name: value.name, message: value.message }, value);
  }
  const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (tag !== "Object" && Object.keys(value).length === 0 && !types.isBoxedPrimitive(value)) {
    throw refusal(`a value of type ${tag}`, key);
  }
  if (Symbol.asyncIterator in value) {
    warnOfStream(key);
  } else if (tag === "Object" && Object.keys(value).length === 0) {
    if (Symbol.iterator in value) {
      warnOfIterable(key);
    } else {
      warnOfInstance(value, key);
    }
  }
  return value;
}

/** Private fields cannot be seen, but a class needs `this` to make use of them. */
function warnOfInstance(value: object, key: string | number): void {
  if (!hasWarnedOfInstance && mayHaveState(value)) {
    hasWarnedOfInstance = true;
    const where = key === "" ? "" : ` at '${key}'`;
    process.emitWarning(
      `cronoq: an instance without public fields${where} is sent as {}; give its class a toJSON`,
    );
  }
}

/** Leaves out the root prototype, which may be that of another realm. */
function mayHaveState(value: object): boolean {
  const parent = Reflect.getPrototypeOf(value);
  if (
    parent === null ||
    Reflect.getPrototypeOf(parent) === null ||
    statelessPrototypes.has(parent)
  ) {
    return false;
  }
  if (Reflect.ownKeys(parent).some((name) => usesThis(parent, name)) || mayHaveState(parent)) {
    return true;
  }
  statelessPrototypes.add(parent);
  return false;
}

function usesThis(prototype: object, name: string | symbol): boolean {
  const descriptor = Reflect.getOwnPropertyDescriptor(prototype, name);
  const member: unknown = descriptor?.get ?? descriptor?.value;
  return (
    name !== "constructor" &&
    typeof member === "function" &&
    /\bthis\b|\[native code\]/.test(Function.prototype.toString.call(member))
  );
}

/** It may just be empty, and iterating it to find out could use it up. */
function warnOfIterable(key: string | number): void {
  if (!hasWarnedOfIterable) {
    hasWarnedOfIterable = true;
    const where = key === "" ? "" : ` at '${key}'`;
    process.emitWarning(`cronoq: an iterable${where} is sent as {}; send its items as an array`);
  }
}

/** It is not refused, since a step may return one that nobody reads. */
function warnOfStream(key: string | number): void {
  if (!hasWarnedOfStream) {
    hasWarnedOfStream = true;
    const where = key === "" ? "" : ` at '${key}'`;
    process.emitWarning(
      `cronoq: a stream${where} is sent as its fields; read it, and send its data`,
    );
  }
}

function objectOfMap(map: ReadonlyMap<unknown, unknown>, key: string | number): object {
  for (const name of map.keys()) {
    if (!["string", "number", "bigint", "boolean"].includes(typeof name)) {
      throw refusal(`a Map with a key of type ${typeof name}`, key);
    }
  }
  const object = Object.fromEntries(map as ReadonlyMap<string, unknown>);
  const names = Object.keys(object);
  if (names.length < map.size) {
    throw refusal("a Map whose keys are equal as strings", key);
  }
  if ([...map.keys()].some((name, index) => String(name) !== names[index])) {
    warnOnce(
      "a Map is sent with its integer keys first; to keep its order, send an array of pairs",
    );
  }
  return object;
}

function checkDate(value: unknown, key: string | number): void {
  if (types.isDate(value) && Number.isNaN(value.getTime())) {
    throw refusal("an invalid Date", key);
  }
}

function isPlainObject(value: object): boolean {
  return Object.getPrototypeOf(value) === Object.prototype;
}

function asInteger(value: number | bigint): bigint {
  noteInteger(value);
  return BigInt(value);
}

function fits64Bits(integer: number | bigint): boolean {
  return integer >= -(2 ** 63) && integer < 2 ** 64;
}

function refusal(what: string, key: string | number): PayloadError {
  return new PayloadError(`cannot encode ${what}${key === "" ? "" : ` at '${key}'`}`);
}
