/** Logs one warning when a server cannot be reached, and one when it is back. */

import { monotonicMs } from "./clock.js";
import type { Logger } from "./logger.js";

/** A connection attempt without any answer for this long is an outage. */
export const NO_ANSWER_MS = 3_000;
// A dropped connection or a standby's refusal is routine unless it goes on for this long.
const LASTING_MS = 1_000;

/** The outages of one client or worker. */
export class OutageLog {
  readonly #logger: Logger;
  #failingSince: number | undefined;
  #hasWarned = false;

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  /** True from a failure until the next success. */
  get isFailing(): boolean {
    return this.#failingSince !== undefined;
  }

  /** No connection could be made. */
  unreachable(endpoint: string, cause: string): void {
    this.#failingSince ??= monotonicMs();
    if (!this.#hasWarned) {
      this.#hasWarned = true;
      const brief = cause
        .replace(/^No connection established\. Last error: (Error: )?|\. Resolution note: $/g, "")
        .replace(/\s+/g, " ");
      this.#logger.warn(`cannot reach ${endpoint}: ${brief}; retrying`);
    }
  }

  /** A try failed in a way that the next one usually does not. */
  failed(endpoint: string, cause: string): void {
    this.#failingSince ??= monotonicMs();
    if (monotonicMs() - this.#failingSince >= LASTING_MS) {
      this.unreachable(endpoint, cause);
    }
  }

  /** The server answered; returns whether that was logged. */
  reached(endpoint: string): boolean {
    const hadWarned = this.#hasWarned;
    this.#failingSince = undefined;
    this.#hasWarned = false;
    if (hadWarned) {
      this.#logger.warn(`connected to ${endpoint}`);
    }
    return hadWarned;
  }
}
