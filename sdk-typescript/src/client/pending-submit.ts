/** One task on its way to the server, and whether it may have arrived. */

import { CronoqError } from "../errors.js";
import type { SplitTask } from "../transport/submit-columns.js";
import { afterLostTry } from "./calls.js";
import type { SequencePlace } from "./gaps.js";

// What a field of a message takes beside its bytes.
const FIELD_ROOM = 6;
const NO_BYTES = new Uint8Array();

/** Id of a task, and whether it was there already. */
export interface Admitted {
  readonly id: bigint;
  readonly duplicate: boolean;
}

/** The tasks of one request. After a try, it has those that must be sent again. */
export interface Part<Member> {
  members: Member[];
}

/** How the tasks that are left of a request go on. */
export type Resend = "now" | "after_pause" | "smaller" | "after_refusal" | "when_room";

/** One caller's place in a request. */
export class PendingSubmit<Batcher> {
  readonly promise: Promise<Admitted>;
  isDone = false;
  /** Why the server did not take the task, until it is sent again. */
  refusal: CronoqError | undefined;
  /** It was refused itself, and not for a task before it. */
  foundNoRoom = false;
  /** A request with the task is unanswered, or was lost. */
  mayExist = false;
  /** An earlier try may have admitted the task. */
  wasLost = false;
  place: SequencePlace | undefined;
  /** Its kind gives it a sequence, or may do so. */
  isOrdered = false;
  // Made for calls of their own only: most tasks share one.
  #ending: AbortController | undefined;
  readonly #resolve: (admitted: Admitted) => void;
  readonly #reject: (error: unknown) => void;

  constructor(
    readonly batcher: Batcher,
    readonly task: SplitTask,
    readonly isKeyed: boolean,
    readonly endsAt: number,
  ) {
    const { promise, resolve, reject } = Promise.withResolvers<Admitted>();
    this.promise = promise;
    this.#resolve = resolve;
    this.#reject = reject;
    // A caller that has given up must not cause an unhandled rejection.
    this.promise.catch(() => undefined);
  }

  /** Bytes in a request. */
  get size(): number {
    return this.task.size + FIELD_ROOM;
  }

  settle(admitted: Admitted): void {
    if (!this.isDone) {
      this.isDone = true;
      this.task.spec.payload = NO_BYTES; // Members stay until their list is through.
      this.#resolve(admitted);
    }
  }

  fail(error: unknown): void {
    if (!this.isDone) {
      this.isDone = true;
      this.place?.noteFailure(error);
      this.#reject(this.wasLost && error instanceof CronoqError ? afterLostTry(error) : error);
      this.#ending?.abort(error);
    }
  }

  /** Aborted when the caller has given up. */
  get signal(): AbortSignal {
    this.#ending ??= new AbortController();
    return this.#ending.signal;
  }
}
