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

/** Returns a logger that cannot throw: the SDK logs from callbacks, where that ends the process. */
export function guardedLogger(logger: Logger): Logger {
  const guarded = (level: keyof Logger) => (message: string) => {
    try {
      logger[level](message);
    } catch {
      CONSOLE[level](message);
    }
  };
  return {
    debug: guarded("debug"),
    info: guarded("info"),
    warn: guarded("warn"),
    error: guarded("error"),
  };
}
