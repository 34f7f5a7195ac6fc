/** The SDK's logging: to the program's logger, or to the console. */

/** The part of a logger that is used; `console` and the common libraries have it. */
export interface Logger {
  debug(message: string): void;
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

function ignore(): void {
  // The default logger drops debug and info messages.
}

/** Warnings and errors on the console's standard error, nothing else. */
export const CONSOLE: Logger = {
  debug: ignore,
  info: ignore,
  warn: (message) => {
    console.warn(`cronoq: ${message}`);
  },
  error: (message) => {
    console.error(`cronoq: ${message}`);
  },
};

/** Calls a callback whose type allows an async function; nobody else would handle its rejection. */
export function catchRejection(callback: () => unknown, onError: (error: unknown) => void): void {
  const returned = callback();
  if (returned instanceof Promise) {
    returned.catch(onError);
  }
}

/** Returns a logger that cannot throw: the SDK logs from callbacks, where that ends the process. */
export function guardedLogger(logger: Logger): Logger {
  const guarded = (level: keyof Logger) => (message: string) => {
    const fallBack = (): void => {
      CONSOLE[level](message);
    };
    try {
      catchRejection(logger[level].bind(logger, message), fallBack);
    } catch {
      fallBack();
    }
  };
  return {
    debug: guarded("debug"),
    info: guarded("info"),
    warn: guarded("warn"),
    error: guarded("error"),
  };
}
