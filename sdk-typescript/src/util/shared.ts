/** State that the ES module build and the CommonJS build share when a program loads both. */

/** Returns the process's one value of this name, made on first use. */
export function shared<T>(name: string, make: () => T): T {
  const values = globalThis as Record<symbol, T | undefined>;
  return (values[Symbol.for(`cronoq.shared.${name}`)] ??= make());
}

/** Makes `instanceof` accept the instances of the same class in the package's other build. */
export function brand(classes: Record<string, { readonly prototype: object }>): void {
  for (const [name, branded] of Object.entries(classes)) {
    // A bundler may have renamed the class, whose name is a failed step's `errorType`.
    Object.defineProperty(branded, "name", { value: name });
    const mark = Symbol.for(`cronoq.${name}`);
    Object.defineProperty(branded.prototype, mark, { value: true });
    Object.defineProperty(branded, Symbol.hasInstance, {
      value(this: unknown, value: unknown): boolean {
        // A user's subclass inherits this method, and is tested the ordinary way.
        return this === branded
          ? mark in Object(value)
          : Function.prototype[Symbol.hasInstance].call(this, value);
      },
    });
  }
}
