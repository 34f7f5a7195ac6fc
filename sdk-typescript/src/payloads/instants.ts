/** Warns of an instant that is finer than a `Date`. Refusing it would fail Python's and Go's "now". */

import {
  decodeTimestampToTimeSpec,
  encodeTimestampExtension,
  EXT_TIMESTAMP,
  ExtensionCodec,
} from "@msgpack/msgpack";

const FINER_DIGITS = /\.\d{3}0*[1-9]/;
const NS_PER_MS = 1_000_000;
const given = new Set<string>();
// The library hands a key over as a `Date`, right after decoding it, so its finer digits wait here.
const reading = { lastNs: 0, shortened: 0 };

/** MessagePack's extensions; decode with them inside `checkingTimestamps`. */
export const extensionCodec = new ExtensionCodec();
extensionCodec.register({
  type: EXT_TIMESTAMP,
  encode: encodeTimestampExtension,
  decode(data) {
    const { nsec, sec } = decodeTimestampToTimeSpec(data);
    if (nsec >= 1000 * NS_PER_MS) {
      throw new RangeError("a timestamp has more than a second of nanoseconds");
    }
    // The library adds a fraction of a millisecond, which can round the end of a day into the next.
    const date = new Date(sec * 1000 + Math.floor(nsec / NS_PER_MS));
    if (Number.isNaN(date.getTime())) {
      throw new RangeError("a timestamp is beyond the range of a Date");
    }
    reading.lastNs = nsec;
    reading.shortened += Math.sign(nsec % NS_PER_MS);
    return date;
  },
});

/** Decodes MessagePack, and warns if a timestamp has lost digits. */
export function checkingTimestamps(decode: () => unknown): unknown {
  reading.shortened = 0;
  const value = decode();
  if (reading.shortened > 0) {
    warnOnce("send it as text");
  }
  return value;
}

/** Returns the timestamp that was just decoded as the key that Python writes for it in JSON. */
export function timestampKey(date: Date): string {
  const { lastNs } = reading;
  reading.shortened -= Math.sign(lastNs % NS_PER_MS);
  const digits = String(lastNs).padStart(9, "0").replace(/000$/, "");
  return date.toISOString().replace(/\.\d+/, lastNs === 0 ? "" : `.${digits}`);
}

/** Checks a value that has been given another form: a text may have become a `Date`, also in a `Set`. */
export function checkDigits(sent: unknown, form: unknown): void {
  if (Array.isArray(sent) && form instanceof Set) {
    const date: unknown = [...form].find((member) => member instanceof Date);
    for (const item of sent) {
      checkDigits(item, date);
    }
  } else if (typeof sent === "string" && form instanceof Date && FINER_DIGITS.test(sent)) {
    warnOnce("read it as a string");
  }
}

function warnOnce(advice: string): void {
  if (!given.has(advice)) {
    given.add(advice);
    process.emitWarning(
      `cronoq: a Date holds only milliseconds, so an instant has lost digits; to keep them, ${advice}`,
    );
  }
}
