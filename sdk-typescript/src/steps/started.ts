/**
 * The tasks that a handler starts: subtasks and compensations.
 *
 * Their schemas are applied only when they are sent. A replay must not fail because a payload that
 * was valid, such as a date in the future, no longer is.
 */

import { PayloadError } from "../errors.js";
import type * as wire from "../gen/cronoq/v1/task.js";
import type { Codec } from "../payloads/codecs.js";
import { validatedLater } from "../payloads/outgoing.js";
import type { TaskSpec } from "../spec.js";
import { writeSpec } from "../transport/convert.js";
import type { Journal, Validate } from "./journal.js";

/** A task as a message, and what to call before it is sent. */
export interface Started {
  readonly message: wire.TaskSpec;
  readonly kindDefaults: boolean;
  readonly validate?: Validate;
}

/** Writes a task. An invalid payload fails its starter, and a schema's own error only the attempt. */
export function startedOf(journal: Journal, label: string, task: TaskSpec, codec: Codec): Started {
  const write = (spec: TaskSpec): wire.TaskSpec => {
    const written = writeSpec(spec, codec);
    return { ...written, payload: new Uint8Array(written.payload) }; // A copy: it is sent later.
  };
  const [unchecked, check] = validatedLater(task, codec);
  const message = write(unchecked);
  const kindDefaults = task.skipKindDefaults !== true;
  if (check === undefined) {
    return { message, kindDefaults };
  }
  const accept = (valid: TaskSpec): void => {
    const { contentType, payload } = write(valid);
    Object.assign(message, { contentType, payload });
  };
  const refuse = (error: unknown): never => {
    if (error instanceof PayloadError) {
      journal.orRetry(label, () => {
        throw error;
      });
    }
    throw journal.decide(error);
  };
  const validate: Validate = () => {
    const valid = journal.orRetry(label, check);
    if (valid instanceof Promise) {
      return valid.then(accept).catch(refuse);
    }
    journal.orRetry(label, () => {
      accept(valid);
    });
    return undefined;
  };
  return { message, kindDefaults, validate };
}
