/** Converts admin responses and schedules to and from protobuf. */

import { InternalError, InvalidFieldError } from "../errors.js";
import * as wire from "../gen/cronoq/v1/admin.js";
import type { TaskSpec as WireSpec } from "../gen/cronoq/v1/task.js";
import type { Codec } from "../payloads/codecs.js";
import { CatchUp, Fold, Gap, Overlap, type ScheduleSpec } from "../spec.js";
import {
  instantOf,
  maybeInstant,
  maybeNs,
  msOf,
  numberOf,
  readMap,
  readSpec,
  secondsOf,
  wordOf,
  writeSpec,
} from "../transport/convert.js";
import { checkFields, type Shape } from "../util/fields.js";
import { serializable } from "../util/serializable.js";
import type {
  HeldSequence,
  PoolSnapshot,
  ResourceInfo,
  ScheduleDetail,
  ScheduleInfo,
  Snapshot,
  Totals,
  WorkerInfo,
} from "./operations.js";

export const SCHEDULE: Shape<ScheduleSpec> = {
  name: "string",
  cron: "string",
  everyMs: "number",
  startAt: "any",
  endAt: "any",
  jitterMs: "number",
  bothDays: "boolean",
  template: "object",
  tz: "string",
  overlap: "string",
  gap: "string",
  fold: "string",
  catchUp: "string",
  paused: "boolean",
};

/** Returns a schedule as it is put. */
export function writeSchedule(spec: ScheduleSpec, codec: Codec): wire.RecurringRequest {
  checkFields(spec, SCHEDULE);
  for (const name of ["name", "template"] as const) {
    if ((spec as Partial<ScheduleSpec>)[name] === undefined) {
      throw new InvalidFieldError(`${name}: is required`);
    }
  }
  if ((spec.cron ?? spec.everyMs ?? undefined) === undefined) {
    throw new InvalidFieldError("cron: is required, unless everyMs is given");
  }
  return {
    name: spec.name,
    cron: spec.cron ?? "",
    everyS: secondsOf(spec.everyMs, "everyMs") ?? 0,
    startUnixNs: maybeNs(spec.startAt, "startAt"),
    endUnixNs: maybeNs(spec.endAt, "endAt"),
    jitterS: secondsOf(spec.jitterMs, "jitterMs") ?? 0,
    bothDays: spec.bothDays ?? false,
    tz: spec.tz ?? "UTC",
    template: writeSpec(spec.template, codec, true),
    overlap: numberOf(wire.Overlap, spec.overlap, "overlap"),
    gap: numberOf(wire.Gap, spec.gap, "gap"),
    fold: numberOf(wire.Fold, spec.fold, "fold"),
    catchUp: numberOf(wire.CatchUp, spec.catchUp, "catchUp"),
    paused: spec.paused ?? false,
    keepBrokenChain: false,
  };
}

function readTemplate(message: WireSpec, kindDefaults = true): ScheduleSpec["template"] {
  return { ...readSpec(message), ...(kindDefaults ? {} : { skipKindDefaults: true }) };
}

function msUnlessZero(seconds: number): number | undefined {
  return seconds === 0 ? undefined : msOf(seconds);
}

/** Returns a schedule and when it is due next. */
export function readSchedule(message: wire.RecurringInfo): ScheduleInfo {
  return serializable({
    name: message.name,
    cron: message.cron,
    tz: message.tz,
    pool: message.pool,
    kind: message.kind,
    overlap: wordOf(wire.Overlap, Overlap, message.overlap) ?? "skip",
    nextAt: maybeInstant(message.nextUnixNs),
    lastTaskId: message.lastTaskId,
    paused: message.paused,
    gap: wordOf(wire.Gap, Gap, message.gap) ?? "run_after",
    fold: wordOf(wire.Fold, Fold, message.fold) ?? "first",
    catchUp: wordOf(wire.CatchUp, CatchUp, message.catchUp) ?? "latest",
    skippedAt: maybeInstant(message.skippedUnixNs),
    skipReason: message.skipReason,
    quarantined: message.quarantined,
    everyMs: msUnlessZero(message.everyS),
    warnings: message.warnings,
  });
}

/** Rounds bounds as the server does (SC-61), so that putting them back moves no occurrence. */
function readBounds(spec: wire.RecurringRequest): Pick<ScheduleSpec, "startAt" | "endAt"> {
  const { endUnixNs: end, everyS, startUnixNs: start } = spec;
  const millisecond = 1_000_000n;
  const shift = (millisecond - ((start ?? 0n) % millisecond)) % millisecond;
  return {
    startAt: start === undefined ? undefined : instantOf(start + shift),
    endAt: end === undefined ? undefined : instantOf(everyS === 0 ? end : end + shift),
  };
}

/** Returns all that is known about a schedule. */
export function readScheduleDetail(message: wire.RecurringDetail): ScheduleDetail {
  const { info, spec } = message;
  if (info === undefined || spec?.template === undefined) {
    throw new InternalError("the server's response has no schedule");
  }
  return serializable({
    schedule: readSchedule(info),
    spec: {
      name: spec.name,
      cron: spec.cron,
      everyMs: msUnlessZero(spec.everyS),
      ...readBounds(spec),
      jitterMs: msUnlessZero(spec.jitterS),
      bothDays: spec.bothDays,
      template: readTemplate(spec.template, spec.kindDefaults),
      tz: spec.tz,
      overlap: wordOf(wire.Overlap, Overlap, spec.overlap),
      gap: wordOf(wire.Gap, Gap, spec.gap),
      fold: wordOf(wire.Fold, Fold, spec.fold),
      catchUp: wordOf(wire.CatchUp, CatchUp, spec.catchUp),
      paused: spec.paused,
    },
    skipped: Number(message.skipped),
    chainBroken: message.chainBroken,
  });
}

/** Returns a held sequence. */
export function readHeld({ sinceUnixNs, waiting, ...rest }: wire.HeldSequence): HeldSequence {
  return serializable({ ...rest, since: instantOf(sinceUnixNs), waiting: Number(waiting) });
}

/** Returns a connected worker. */
export function readWorker(message: wire.WorkerInfo): WorkerInfo {
  return serializable({
    id: message.id,
    name: message.name,
    pool: message.pool,
    labels: readMap(message.labels),
    slots: message.slots,
    busy: message.busy,
    connectedAt: instantOf(message.connectedUnixNs),
    sdk: message.sdk,
    kinds: message.kinds,
    unresponsive: message.unresponsive,
    knownKinds: message.knownKinds,
    outage: message.outage,
    prefetch: message.prefetch,
    ahead: message.ahead,
    hung: message.hung,
  });
}

/** Returns a pool at one moment. */
export function readPool(message: wire.PoolSnapshot): PoolSnapshot {
  return {
    name: message.name,
    capacity: message.capacity,
    busy: message.busy,
    held: message.held,
    desired: message.desired,
    pendingByClass: message.pendingByClass.map(Number),
    reservations: Number(message.reservations),
    dispatched: Number(message.dispatched),
    succeeded: Number(message.succeeded),
    failed: Number(message.failed),
    priorityAdherence: message.priorityAdherence,
    fixedStartHitRate: message.fixedStartHitRate,
    utilization: message.utilization,
    scheduleEfficiency: message.scheduleEfficiency,
    waitP50Ms: msOf(message.waitP50S) ?? 0,
    waitP90Ms: msOf(message.waitP90S) ?? 0,
    waitP99Ms: msOf(message.waitP99S) ?? 0,
    cost: message.cost,
    workersConnected: Number(message.workersConnected),
    groups: message.groups.map(({ busy, capacity, labels }) => ({
      labels: readMap(labels),
      capacity,
      busy,
    })),
    groupsOmitted: Number(message.groupsOmitted),
    paused: message.paused,
    oldestReadyMs: msOf(message.oldestReadyS) ?? 0,
    ready: Number(message.ready),
    retrying: Number(message.retrying),
    waitingFor: message.waitingFor,
  };
}

/** Returns a resource at one moment. */
export function readResource(message: wire.Resource): ResourceInfo {
  const { name, kind, permits, rate, burst, tokens, overridden, perValue } = message;
  const { held, values, waiting } = message;
  const rest = { name, kind, permits, rate, burst, tokens, overridden, perValue };
  return { ...rest, held: Number(held), waiting: Number(waiting), values: Number(values) };
}

/** Returns everything at one moment. */
export function readSnapshot(message: wire.SnapshotResponse): Snapshot {
  return {
    pools: message.pools.map(readPool),
    liveTasks: Number(message.liveTasks),
    running: Number(message.running),
    pending: Number(message.pending),
    totals: readTotals(message.totals ?? wire.Totals.create()),
    workersConnected: Number(message.workersConnected),
    unavailableShards: message.unavailableShards,
    resources: message.resources.map(readResource),
    valuesOmitted: Number(message.valuesOmitted),
  };
}

function readTotals(message: wire.Totals): Totals {
  return {
    submitted: Number(message.submitted),
    dispatched: Number(message.dispatched),
    succeeded: Number(message.succeeded),
    failed: Number(message.failed),
    deadLettered: Number(message.deadLettered),
    cancelled: Number(message.cancelled),
    skipped: Number(message.skipped),
    missed: Number(message.missed),
    shed: Number(message.shed),
    retries: Number(message.retries),
    timeouts: Number(message.timeouts),
    leaseExpiries: Number(message.leaseExpiries),
    staleCompletions: Number(message.staleCompletions),
  };
}
