/** Turns a task into the text that `cronoq_outbox.submit` takes: the task JSON of the HTTP API. */

import { InvalidFieldError } from "../errors.js";
import {
  EdgeCond,
  MissPolicy,
  Priority,
  type RetryPolicy,
  Supersede,
} from "../gen/cronoq/v1/task.js";
import { type Codec, JsonCodec } from "../payloads/codecs.js";
import { validated, validatedNow } from "../payloads/outgoing.js";
import type { TaskSpec } from "../spec.js";
import { writeSpec } from "../transport/convert.js";
import { checkFields } from "../util/fields.js";

/**
 * Submits an `outboxText` to the outbox, and returns the task's key in the column `key`.
 *
 * It treats both as UTF-8 whatever the session's `client_encoding`, which `pg.native` does not set.
 * With an EUC database, set that to `UTF8`, or PostgreSQL refuses most text beyond ASCII.
 */
export const OUTBOX_SQL: string =
  "SELECT convert_from(convert_to(cronoq_outbox.submit(" +
  "convert_from(convert_to($1, pg_client_encoding()), 'UTF8')" +
  "), 'UTF8'), pg_client_encoding()) AS key";

/** Options of `outboxText`. */
export interface OutboxOptions {
  /** Encodes the payload; JSON if not given. */
  readonly codec?: Codec | undefined;
}

/**
 * Returns the argument for `OUTBOX_SQL`; does no IO.
 *
 * Run that statement in your own PostgreSQL transaction. It returns the task's key, and the task
 * exists if and only if the transaction commits.
 *
 * @throws {InvalidFieldError} A value has the wrong type, or would abort the transaction.
 * @throws {PayloadError} The payload cannot be encoded or does not match its schema. An asynchronous
 *   schema is applied only by `outboxTextAsync`.
 */
export function outboxText(spec: TaskSpec, options: OutboxOptions = {}): string {
  checkFields(options, { codec: "any" });
  const codec = options.codec ?? new JsonCodec();
  const { payload, ...task } = writeSpec(validatedNow(spec, codec, "use outboxTextAsync"), codec);
  const fields = {
    ...Object.fromEntries(Object.entries(task).filter(([, value]) => value !== false)),
    payloadBase64: Buffer.from(payload).toString("base64"),
    priority: enumName(Priority, task.priority, Priority.UNSPECIFIED), // It replaces the kind's.
    onMiss: enumName(MissPolicy, task.onMiss, MissPolicy.RUN_LATE),
    supersede: enumName(Supersede, task.supersede, Supersede.UNSPECIFIED),
    retry: task.retry && retryFields(task.retry),
    deps: task.deps.map(({ cond, target }) => ({
      [target?.ref?.$case ?? "id"]: target?.ref?.value,
      cond: enumName(EdgeCond, cond, EdgeCond.ON_SUCCESS),
    })),
    // Older servers ignore an unknown field only if it is null.
    kindDefaults: spec.skipKindDefaults === true ? null : undefined,
  };
  return JSON.stringify(jsonOf(fields, "task"));
}

/** Does as `outboxText`, and can wait for an asynchronous schema. */
export async function outboxTextAsync(
  spec: TaskSpec,
  options: OutboxOptions = {},
): Promise<string> {
  checkFields(options, { codec: "any" });
  return outboxText(await validated(spec, options.codec ?? new JsonCodec()), options);
}

function enumName(
  names: Record<number, string>,
  value: number,
  byDefault: number,
): string | undefined {
  return value === 0 || value === byDefault ? undefined : names[value]?.toLowerCase();
}

function retryFields({ inheritJitter, jitter, ...numbers }: RetryPolicy): object {
  const given = Object.entries(numbers).filter(([, value]) => value !== 0);
  return { ...Object.fromEntries(given), jitter: inheritJitter ? undefined : jitter };
}

/** Field names become snake case and empty fields are left out; the user's maps stay as they are. */
function jsonOf(value: unknown, field: string): unknown {
  if (typeof value === "string" && (value.includes("\0") || !value.isWellFormed())) {
    throw new InvalidFieldError(`${field}: must not contain NUL or a lone surrogate`);
  }
  if (typeof value === "number" && !Number.isFinite(value)) {
    throw new InvalidFieldError(`${field}: must be a finite number`);
  }
  if (typeof value !== "object" || value === null) {
    return typeof value === "bigint" ? String(value) : value;
  }
  if (Array.isArray(value)) {
    return value.length === 0 ? undefined : value.map((item) => jsonOf(item, field));
  }
  if (value instanceof Map) {
    return value.size === 0
      ? undefined
      : Object.fromEntries(jsonOf([...value], field) as [string, unknown][]);
  }
  return Object.fromEntries(
    Object.entries(value)
      .filter(([, item]) => item !== "")
      .map(([name, item]) => [name.replace(/[A-Z]/g, "_$&").toLowerCase(), jsonOf(item, name)]),
  );
}
