/** Copies of bytes that own their whole buffer. */

/** Copies bytes that are part of a message, since a transfer of their buffer would empty all of it. */
export function unshared(bytes: Uint8Array): Uint8Array {
  return bytes.length === bytes.buffer.byteLength ? bytes : copyOf(bytes);
}

/** Keeps the class, and stays out of the pool of `Buffer`. */
export function copyOf(bytes: Uint8Array): Uint8Array {
  const copy = new Uint8Array(bytes);
  return Buffer.isBuffer(bytes) ? Buffer.from(copy.buffer) : copy;
}
