/** State that the ES module build and the CommonJS build share when a program loads both. */

/** Returns the process's one value of this name, made on first use. */
export function shared<T>(name: string, make: () => T): T {
  const values = globalThis as Record<symbol, T | undefined>;
  return (values[Symbol.for(`cronoq.shared.${name}`)] ??= make());
}
