/** The types that values have after they were written as JSON and read again. */

type JsonValue =
  string | number | boolean | null | readonly JsonValue[] | { readonly [key: string]: JsonValue };
type Dropped = symbol | ((...args: never[]) => unknown);

/**
 * What arrives for a value of type `T`: a `Date` as a string, a `Set` as an array, a `Map` as an
 * object, an instance without its methods. Bytes stay bytes only as the whole value.
 */
export type AfterJson<T> = unknown extends T
  ? T
  : // oxlint-disable-next-line typescript/no-invalid-void-type -- a function's result
    T extends Uint8Array | undefined | void
    ? T
    : T extends ArrayBuffer
      ? Uint8Array
      : Nested<T>;

type Nested<T> = unknown extends T
  ? T
  : T extends JsonValue | undefined
    ? T
    : T extends bigint
      ? number | bigint
      : T extends { toJSON(): infer Written }
        ? Nested<Written>
        : T extends Dropped
          ? undefined
          : Container<T>;

type Container<T> = T extends readonly unknown[]
  ? { [Index in keyof T]: Item<T[Index]> }
  : T extends ReadonlyMap<unknown, infer Value>
    ? Record<string, Nested<Value>>
    : T extends ReadonlySet<infer Member>
      ? Item<Member>[]
      : T extends ArrayBufferView
        ? number[]
        : { [Key in keyof T as IsDropped<T[Key]> extends true ? never : Key]: Nested<T[Key]> };

type Item<T> = unknown extends T ? T : T extends undefined | Dropped ? null : Nested<T>;
type IsDropped<T> = unknown extends T ? false : [T] extends [Dropped] ? true : false;

/** `unknown` if JSON may change values of type `T`; `never` if it does not, or if `T` is generic. */
export type IfChanged<T> = unknown extends T
  ? unknown
  : [T, AfterJson<T>] extends [AfterJson<T>, T]
    ? never
    : unknown;
