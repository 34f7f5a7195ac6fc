/** Converts leases and reports between rows and columns; see docs/internals/columns.md. */

import { type MapColumn, Priority } from "../gen/cronoq/v1/task.js";
import type { CompleteColumns, Lease, LeaseColumns, Report } from "../gen/cronoq/v1/workers.js";

/** One task's part of a column. Most handlers never read it, so it is no map yet. */
interface MapCell {
  readonly column: MapColumn;
  readonly start: number;
  readonly end: number;
}

/** A lease. Read its maps with `tagsOf` and `traceContextOf`, since they may have come in columns. */
export interface GrantedLease extends Lease {
  readonly tagsCell?: MapCell | undefined;
  readonly traceCell?: MapCell | undefined;
}

/** Returns the tags of a lease. */
export function tagsOf(lease: GrantedLease): Map<string, string> {
  return decoded(lease.tagsCell) ?? lease.tags;
}

/** Returns the trace context of a lease. */
export function traceContextOf(lease: GrantedLease): Map<string, string> {
  return decoded(lease.traceCell) ?? lease.traceContext;
}

function decoded(cell: MapCell | undefined): Map<string, string> | undefined {
  if (cell === undefined) {
    return undefined;
  }
  const { column, end, start } = cell;
  return new Map(
    column.names.slice(start, end).map((name, n) => [name, column.values[start + n] ?? ""]),
  );
}

function cellsOf(column: MapColumn | undefined): (MapCell | undefined)[] {
  let end = 0;
  const cells = column?.counts.map((count) => {
    end += count;
    return count === 0 ? undefined : { column, start: end - count, end };
  });
  return cells ?? [];
}

/** Returns leases as rows. An incomplete one is left out, and the server takes it back. */
export function leasesOf(columns: LeaseColumns): GrantedLease[] {
  const rows: GrantedLease[] = [];
  const [tags, traces] = [cellsOf(columns.tags), cellsOf(columns.traceContexts)];
  columns.leases.forEach((lease, index) => {
    const shared = columns.shared[columns.sharedIndexes[index] ?? 0];
    const taskId = columns.taskIds[index];
    const payload = columns.payloads[index];
    if (shared === undefined || taskId === undefined || payload === undefined) {
      return;
    }
    const kind = columns.kinds[index] ?? "";
    const priority = columns.priorities[index] ?? Priority.UNSPECIFIED;
    const deadline = columns.deadlinesUnixNs[index] ?? 0n;
    rows.push({
      ...shared,
      lease,
      taskId,
      payload,
      key: columns.keys[index] ?? "",
      parents: [...shared.parents],
      kind: kind === "" ? shared.kind : kind,
      priority: priority === Priority.UNSPECIFIED ? shared.priority : priority,
      deadlineUnixNs: deadline === 0n ? shared.deadlineUnixNs : deadline,
      tagsCell: tags[index],
      traceCell: traces[index],
    });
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
