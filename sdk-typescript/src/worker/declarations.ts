/** What a worker declares when it registers, and its one warning if that fails (WP-97). */

import type { TaskDefinition } from "../definition.js";
import { RecurringRequest } from "../gen/cronoq/v1/admin.js";
import { KindDeclaration } from "../gen/cronoq/v1/kinds.js";
import type { Register, Registered } from "../gen/cronoq/v1/workers.js";
import type { Logger } from "../logger.js";
import { MESSAGE_ROOM, type WorkerSettings } from "../options.js";
import { isOfPool, writeKind } from "../transport/kinds.js";

const DECLARATIONS_SINCE = 8;

/** The declarations of one start of a worker. */
export class Declarations {
  readonly #logger: Logger;
  #messages: KindDeclaration[];
  #schedules: RecurringRequest[];
  readonly #problems: string[] = [];
  #hasRegistered = false;
  #hasWarned = false;

  constructor(
    definitions: readonly TaskDefinition[],
    schedules: RecurringRequest[],
    settings: WorkerSettings,
  ) {
    this.#schedules = schedules;
    this.#logger = settings.logger;
    this.#messages = definitions
      .filter((definition) => settings.declareKinds && isOfPool(definition, settings.pool))
      .map(writeKind);
  }

  /** Their fields in the first message of a stream. */
  get fields(): Pick<Register, "declarations" | "scheduleDeclarations" | "reconnect"> {
    return {
      declarations: this.#messages,
      scheduleDeclarations: this.#schedules,
      reconnect: this.#hasRegistered,
    };
  }

  /** Takes the server's acceptance of the worker. */
  registered({ protocolVersion, refusedDeclarations }: Registered): void {
    this.#hasRegistered = true;
    const refused =
      this.#messages.length > 0 && protocolVersion < DECLARATIONS_SINCE
        ? [this.#forAll("the server is too old to store kinds")]
        : refusedDeclarations.map(({ message, name }) => `kind '${name}': ${message}`);
    const problems = [...this.#problems, ...refused].join("; ");
    if (problems !== "" && !this.#hasWarned) {
      this.#hasWarned = true;
      this.#logger.warn(
        `declaring failed, so other programs' tasks may lack this worker's options: ${problems}`,
      );
    }
  }

  /** A stream ended before `Registered` as one does whose first message is too large. */
  exhausted(): void {
    const sizes = this.#messages.map((message) => KindDeclaration.encode(message).finish().length);
    const size = sizes.reduce((sum, each) => sum + each, 0);
    const total = this.#schedules.reduce(
      (sum, each) => sum + RecurringRequest.encode(each).finish().length,
      size,
    );
    // Every server takes smaller ones.
    if (this.#schedules.length > 0 && total > MESSAGE_ROOM) {
      this.#problems.push("the schedules exceed the message limit, and are not restored");
      this.#schedules = [];
    } else if (size > MESSAGE_ROOM) {
      const problem = `the declarations (${size} bytes) exceed the message limit`;
      this.#problems.push(this.#forAll(problem));
      this.#messages = [];
    }
  }

  /** Adds the kinds' names to a problem that concerns them all. */
  #forAll(problem: string): string {
    return `${problem} (not declared: ${this.#messages.map(({ name }) => name).join(", ")})`;
  }
}
