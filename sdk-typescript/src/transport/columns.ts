/** Converts between rows and columns on the wire; see docs/internals/columns.md. */

import { TaskSpec } from "../gen/cronoq/v1/task.js";
import type {
  SubmitColumnsRequest,
  SubmitColumnsResponse,
  SubmitOutcome,
} from "../gen/cronoq/v1/tasks.js";
import type { CompleteColumns, Lease, LeaseColumns, Report } from "../gen/cronoq/v1/workers.js";

/** Fewer tasks are submitted in rows, which every server reads. */
export const COLUMNS_MIN = 8;
const NOTHING = new Uint8Array(0);
const OPTIONS = Object.keys(TaskSpec.create()).filter(
  (name) => name !== "payload" && name !== "key",
) as (keyof TaskSpec)[];

/** A spec without payload and key. */
interface SharedSpec {
  readonly message: TaskSpec;
  /** One character per byte, so that it can be the key of a Map. */
  readonly encoded: string;
}

/** A task that can be sent as a row or in columns. */
export interface SplitTask {
  readonly shared: SharedSpec;
  readonly payload: Uint8Array;
  readonly key: string;
  /** Bytes as a row. The message limit applies to this size in columns too. */
  readonly size: number;
}

/** Splits tasks, and encodes their options only when they differ from the previous task's. */
export class TaskSplitter {
  #last: SharedSpec | undefined;

  split(spec: TaskSpec): SplitTask {
    const last = this.#last;
    const isLike =
      last !== undefined && OPTIONS.every((name) => isEqual(spec[name], last.message[name]));
    const shared = isLike ? last : sharedOf(spec);
    this.#last = shared;
    const { key, payload } = spec;
    const size =
      shared.encoded.length + fieldSize(payload.length) + fieldSize(Buffer.byteLength(key));
    // A copy: the caller may reuse its buffer before the request is sent.
    return { shared, payload: Buffer.from(payload), key, size };
  }
}

function sharedOf(spec: TaskSpec): SharedSpec {
  const message = { ...spec, payload: NOTHING, key: "" };
  return { message, encoded: Buffer.from(TaskSpec.encode(message).finish()).toString("latin1") };
}

/** Looks one level deep, so tasks with dependencies always differ. */
function isEqual(a: unknown, b: unknown): boolean {
  if (typeof a !== "object" || typeof b !== "object" || a === null || b === null) {
    return a === b;
  }
  if (a instanceof Map && b instanceof Map) {
    return (
      a.size === b.size && (a.size === 0 || [...a].every(([key, value]) => b.get(key) === value))
    );
  }
  const left = Object.values(a);
  const right = Object.values(b);
  return left.length === right.length && left.every((value, index) => value === right[index]);
}

/** A tag, a varint of the length, and the bytes. */
function fieldSize(length: number): number {
  return length === 0 ? 0 : 1 + Math.ceil((32 - Math.clz32(length)) / 7) + length;
}

/** Returns a task as a row. */
export function rowOf({ key, payload, shared }: SplitTask): TaskSpec {
  return { ...shared.message, payload, key };
}

/** Returns tasks in columns. */
export function columnsOf(tasks: readonly SplitTask[], atomic: boolean): SubmitColumnsRequest {
  const specs: TaskSpec[] = [];
  const known = new Map<string, number>();
  const indexes = tasks.map(({ shared }) => {
    const index = known.get(shared.encoded) ?? specs.push(shared.message) - 1;
    known.set(shared.encoded, index);
    return index;
  });
  return {
    specs,
    specIndexes: specs.length > 1 ? indexes : [],
    payloads: tasks.map((task) => task.payload),
    keys: tasks.some((task) => task.key !== "") ? tasks.map((task) => task.key) : [],
    atomic,
  };
}

/** Returns the outcome of each task that was submitted in columns. */
export function outcomesOf(response: SubmitColumnsResponse): SubmitOutcome[] {
  const duplicates = new Set(response.duplicates);
  const outcomes = response.ids.map((id, index): SubmitOutcome => ({
    outcome: {
      $case: "response",
      value: { id, duplicate: duplicates.has(index), result: undefined },
    },
  }));
  for (const { index, status } of response.errors) {
    outcomes[index] = { outcome: status && { $case: "error", value: status } };
  }
  return outcomes;
}

/** Returns leases as rows. An incomplete one is left out, and the server takes it back. */
export function leasesOf(columns: LeaseColumns): Lease[] {
  const rows: Lease[] = [];
  columns.leases.forEach((lease, index) => {
    const shared = columns.shared[columns.sharedIndexes[index] ?? 0];
    const taskId = columns.taskIds[index];
    const payload = columns.payloads[index];
    if (shared !== undefined && taskId !== undefined && payload !== undefined) {
      const key = columns.keys[index] ?? "";
      rows.push({ ...shared, lease, taskId, payload, key, parents: [...shared.parents] });
    }
  });
  return rows;
}

/** Joins each run of successes with one content type into one report. */
export function joinCompletes(reports: readonly Report[]): Report[] {
  const joined: Report[] = [];
  let open: CompleteColumns | undefined;
  for (const { report } of reports) {
    if (report?.$case !== "complete") {
      open = undefined;
      joined.push({ report });
      continue;
    }
    const { contentType, lease, output } = report.value;
    if (open?.contentType !== contentType) {
      open = { leases: [], outputs: [], contentType };
      joined.push({ report: { $case: "completes", value: open } });
    }
    open.leases.push(lease);
    open.outputs.push(output);
  }
  return joined;
}
