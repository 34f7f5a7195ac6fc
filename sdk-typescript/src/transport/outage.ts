/** Warns when a server cannot be reached, when it is back, and when streams keep being cut. */

import type { Logger } from "../logger.js";
import { monotonicMs } from "../util/clock.js";

/** A connection attempt without any answer for this long is an outage. */
export const NO_ANSWER_MS = 3_000;
// A dropped connection or a standby's refusal is routine unless it goes on for this long.
const LASTING_MS = 1_000;
const CUTS_TO_WARN = 3;
const CUTS_WINDOW_MS = 600_000;

/** The outages of one client or worker. */
export class OutageLog {
  readonly #logger: Logger;
  #failingSince: number | undefined;
  #hasWarned = false;
  #cuts: number[] = [];
  #warnedOfCutsAt = -Infinity;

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

  /** WP-35: a registered stream ended without notice. */
  cut(endpoint: string, cause: string): void {
    const now = monotonicMs();
    this.#cuts = [...this.#cuts, now]
      .filter((at) => now - at < CUTS_WINDOW_MS)
      .slice(-CUTS_TO_WARN);
    if (this.#cuts.length === CUTS_TO_WARN && now - this.#warnedOfCutsAt >= CUTS_WINDOW_MS) {
      this.#warnedOfCutsAt = now;
      this.#logger.warn(
        `the stream to ${endpoint} was cut ${CUTS_TO_WARN} times in 10 minutes (${cause}); ` +
          "unless the server restarted, a proxy " +
          "may limit the size or duration of a request (nginx: set client_max_body_size 0 and " +
          "raise grpc_read_timeout)",
      );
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
