/**
 * Converts between the SDK's values and protobuf messages.
 *
 * Ranges are the server's to check; refused here is what would be lost or changed on the wire.
 */

import { types } from "node:util";

import type { RedriveOptions, RescheduleOptions } from "../client/call-options.js";
import { InternalError, InvalidFieldError } from "../errors.js";
import { failureField } from "../failure-info.js";
import * as wire from "../gen/cronoq/v1/task.js";
import type {
  RedriveRequest,
  RedriveResponse,
  RescheduleRequest,
  TaskFilter as WireFilter,
} from "../gen/cronoq/v1/tasks.js";
import { type Codec, type Encoded, TRANSFORM_MARK } from "../payloads/codecs.js";
import { encodePayload, NO_STORED_PAYLOAD, typeOfValue } from "../payloads/outgoing.js";
import {
  type Dep,
  EdgeCond,
  EntryKind,
  EntryState,
  type HasId,
  type Instant,
  type ListFilter,
  MissPolicy,
  Priority,
  type RetryPolicy,
  Supersede,
  type Target,
  TASK_SPEC,
  type TaskFilter,
  type TaskSpec,
  TaskStatus,
} from "../spec.js";
import {
  checkAwaited,
  checkFields,
  copyFields,
  inheritsEntries,
  isTime,
  type Shape,
} from "../util/fields.js";
import { serializable } from "../util/serializable.js";
import { textOf } from "../util/thrown.js";
import type {
  AttemptRecord,
  JournalEntry,
  ParentRecord,
  Progress,
  RedriveOutcome,
  StatusEvent,
  TaskDetail,
  TaskInfo,
  TaskResult,
} from "../views.js";

const NS_PER_MS = 1_000_000n;
const UINT64_MAX = (1n << 64n) - 1n;
const INT64_MAX = (1n << 63n) - 1n;
const UINT32_MAX = 2 ** 32 - 1;
const NOTHING = new Uint8Array(0);

const DEP: Shape<Dep> = { target: "any", cond: "string" };
const FILTER: Shape<TaskFilter> = {
  pools: "strings",
  statuses: "strings",
  kinds: "strings",
  keys: "strings",
  tags: "pairs",
  tenants: "strings",
  withoutTenant: "boolean",
  excludedShards: "strings",
  schedule: "string",
  text: "string",
  endedSince: "any",
  endedBefore: "any",
  signature: "string",
  resource: "string",
  sequence: "string",
};
const LIST_FILTER: Shape<ListFilter> = { ...FILTER, starter: "any" };

/** A generated enum: names to numbers and back. */
export type WireEnum<Value extends number> = Readonly<Record<string, Value | string>>;

/** Returns the number on the wire of a word of the SDK's, 0 for none. */
export function numberOf<Value extends number>(
  names: WireEnum<Value>,
  word: string | null | undefined,
  field: string,
): Value {
  const number = names[typeof word === "string" ? word.toUpperCase() : "UNSPECIFIED"];
  if (typeof number !== "number" || (word !== undefined && word !== null && number === 0)) {
    const words = Object.entries(names)
      .filter(([, value]) => typeof value === "number" && value > 0)
      .map(([name]) => name.toLowerCase());
    throw new InvalidFieldError(`${field}: '${word ?? ""}' is not one of ${words.join(", ")}`);
  }
  return number;
}

/** Returns the SDK's word for a number on the wire, undefined for 0. */
export function wordOf<Word extends string>(
  names: WireEnum<number>,
  words: Readonly<Record<string, Word>>,
  number: number,
): Word | undefined {
  if (number === 0) {
    return undefined;
  }
  const word = words[String(names[number])];
  if (word === undefined) {
    throw new InternalError(`unknown enum value ${number} from the server`);
  }
  return word;
}

const STATUSES: readonly (TaskStatus | undefined)[] = Array.from({ length: 13 }, (_, number) =>
  wordOf(wire.TaskStatus, TaskStatus, number),
);

/** Returns the status of a number on the wire. */
export function readStatus(number: number): TaskStatus {
  const status = STATUSES[number];
  if (status === undefined) {
    throw new InternalError(`unknown task status ${number} from the server`);
  }
  return status;
}

/** Returns an instant as Unix nanoseconds. */
export function unixNs(instant: Instant, field: string): bigint {
  if (typeof instant !== "bigint" && !types.isDate(instant)) {
    throw new InvalidFieldError(`${field}: must be a Date, or a bigint of nanoseconds`);
  }
  const ns =
    typeof instant === "bigint"
      ? instant
      : Number.isNaN(instant.getTime())
        ? undefined
        : BigInt(instant.getTime()) * NS_PER_MS;
  if (ns === undefined || ns > INT64_MAX || ns < -INT64_MAX) {
    throw new InvalidFieldError(
      `${field}: invalid date, or outside the range of 64-bit nanoseconds`,
    );
  }
  return ns;
}

/** Returns Unix nanoseconds as a date, to the millisecond. */
export function instantOf(unixNanoseconds: bigint): Date {
  return new Date(Number(unixNanoseconds / NS_PER_MS));
}

/** Returns Unix nanoseconds as a date, or undefined for none. */
export function maybeInstant(unixNanoseconds: bigint | undefined): Date | undefined {
  return unixNanoseconds === undefined ? undefined : instantOf(unixNanoseconds);
}

/** Returns a duration in milliseconds as seconds. */
export function secondsOf(ms: number | null | undefined, field: string): number | undefined {
  if (ms === undefined || ms === null) {
    return undefined;
  }
  if (typeof ms !== "number" || Number.isNaN(ms)) {
    throw new InvalidFieldError(`${field}: not a number of milliseconds`);
  }
  return ms / 1000;
}

/** Returns a duration in seconds as milliseconds. */
export function msOf(seconds: number | undefined): number | undefined {
  if (seconds === undefined) {
    return undefined;
  }
  // Whole microseconds if that loses nothing: the nanoseconds of months do not fit a number exactly.
  const microseconds = Math.round(seconds * 1e6);
  return microseconds / 1e6 === seconds ? microseconds / 1e3 : Math.round(seconds * 1e9) / 1e6;
}

/** Returns an id, checked: what is outside 64 bits would be cut off silently. */
export function checkedId(id: bigint, field: string): bigint {
  if (typeof id !== "bigint" || id < 0n || id > UINT64_MAX) {
    throw new InvalidFieldError(`${field}: ${String(id)} is not a bigint of 64 bits`);
  }
  return id;
}

/** Returns a count, checked against its 32 bits. */
export function checkedCount(count: number | null | undefined, field: string): number {
  if (count === undefined || count === null) {
    return 0;
  }
  if (!Number.isInteger(count) || count < 0 || count > UINT32_MAX) {
    throw new InvalidFieldError(`${field}: ${count} is not a whole number of 32 bits`);
  }
  return count;
}

/** Returns the id of a task that is given by id or handle. */
export function taskIdOf(target: unknown, field: string): bigint {
  let id = target;
  if (typeof target === "object" && target !== null && "id" in target) {
    id = typeof target.id === "string" && /^\d+$/.test(target.id) ? BigInt(target.id) : target.id;
  }
  if (typeof id !== "bigint" || id < 1n || id > UINT64_MAX) {
    throw new InvalidFieldError(
      `${field}: ${textOf(id)} is not a task id (a positive bigint of 64 bits)`,
    );
  }
  return id;
}

/** Returns a reference to a task, by id or key. */
export function writeRef(target: Target | null, field = "task"): wire.TaskRef {
  return typeof target === "string"
    ? { ref: { $case: "key", value: target } }
    : { ref: { $case: "id", value: taskIdOf(target, field) } };
}

/** Returns a map of the wire. */
export function writeMap(
  pairs: Readonly<Record<string, string>> | undefined,
  field: string,
): Map<string, string> {
  const entries = Object.entries(pairs ?? {});
  for (const [name, value] of entries) {
    if (typeof value !== "string") {
      throw new InvalidFieldError(`${field}: the value of '${name}' is not a string`);
    }
  }
  return new Map(entries);
}

/** Returns the pairs of a map of the wire; a key `__proto__` is a key like any other. */
export function readMap<V>(map: ReadonlyMap<string, V>): Readonly<Record<string, V>> {
  return Object.fromEntries(map);
}

/** The spec's content type replaces the codec's, but not the transforms that the codec applied. */
function writePayload(spec: TaskSpec, codec: Codec, isTemplate: boolean): Encoded {
  const given = spec.contentType ?? "";
  // Bytes that were read from the server have been through their transforms already.
  if (given.includes(TRANSFORM_MARK) && types.isUint8Array(spec.payload)) {
    return { payload: Buffer.from(spec.payload), contentType: given };
  }
  const encoded = encodePayload(spec, codec, isTemplate) ?? { payload: NOTHING, contentType: "" };
  if (given === "") {
    return encoded;
  }
  const named = types.isUint8Array(spec.payload) ? given : typeOfValue(given, encoded.contentType);
  const [own = ""] = named.split(TRANSFORM_MARK);
  const transforms = encoded.contentType.split(TRANSFORM_MARK).slice(1);
  return { payload: encoded.payload, contentType: [own, ...transforms].join(TRANSFORM_MARK) };
}

/**
 * Returns a spec as a message.
 *
 * @throws {InvalidFieldError} A value has a type or range that the wire does not hold.
 * @throws {PayloadError} The payload cannot be encoded.
 */
export function writeSpec(spec: TaskSpec, codec: Codec, isTemplate = false): wire.TaskSpec {
  checkFields(spec, TASK_SPEC); // An option that is null is absent.
  if (spec.timeoutMs === 0) {
    throw new InvalidFieldError("timeoutMs: must be above 0; leave it out for no limit");
  }
  const { contentType, payload } = writePayload(spec, codec, isTemplate);
  return {
    payload,
    contentType,
    kind: spec.kind ?? "",
    pool: spec.pool ?? "",
    priority: numberOf(wire.Priority, spec.priority, "priority"),
    key: spec.key ?? "",
    deadlineInS: secondsOf(spec.deadlineInMs, "deadlineInMs"),
    deadlineUnixNs: maybeNs(spec.deadlineAt, "deadlineAt"),
    startInS: secondsOf(spec.startInMs, "startInMs"),
    startUnixNs: maybeNs(spec.startAt, "startAt"),
    toleranceS: secondsOf(spec.toleranceMs, "toleranceMs"),
    onMiss: numberOf(wire.MissPolicy, spec.onMiss, "onMiss"),
    durationHintS: secondsOf(spec.durationHintMs, "durationHintMs"),
    timeoutS: secondsOf(spec.timeoutMs, "timeoutMs"),
    retry: spec.retry ? writeRetry(spec.retry) : undefined,
    deps: [...(spec.deps ?? [])].map(writeDep),
    resources: writeAmounts(spec.resources),
    tags: writeMap(spec.tags, "tags"),
    labels: writeMap(spec.labels, "labels"),
    tenant: spec.tenant ?? "",
    traceContext: writeMap(spec.traceContext, "traceContext"),
    delayS: secondsOf(spec.delayMs, "delayMs"),
    notBeforeUnixNs: maybeNs(spec.notBefore, "notBefore"),
    expiresInS: secondsOf(spec.expiresInMs, "expiresInMs"),
    sequence: spec.sequence ?? "",
    supersede: numberOf(wire.Supersede, spec.supersede, "supersede"),
    maxDelayS: secondsOf(spec.maxDelayMs, "maxDelayMs"),
    holdOnFailure: spec.holdOnFailure ?? false,
  };
}

/** Why a sequenced task is not sent to an older server, which would ignore its order. */
export const NEEDS_SEQUENCES = "sequences need a server of version 0.5 or newer";

/** True if a task has any of the sequence options. */
export function isSequenced(spec: wire.TaskSpec | undefined): boolean {
  return (
    spec !== undefined &&
    (spec.sequence !== "" ||
      spec.supersede !== wire.Supersede.UNSPECIFIED ||
      spec.maxDelayS !== undefined ||
      spec.holdOnFailure)
  );
}

function maybeId(id: bigint): bigint | undefined {
  return id === 0n ? undefined : id;
}

/** Returns an instant as Unix nanoseconds, or undefined for none. */
export function maybeNs(instant: Instant | null | undefined, field: string): bigint | undefined {
  return instant === undefined || instant === null ? undefined : unixNs(instant, field);
}

/** Returns a retry policy as a message. */
export function writeRetry(retry: RetryPolicy): wire.RetryPolicy {
  return {
    maxAttempts: checkedCount(retry.maxAttempts, "retry.maxAttempts"),
    initialBackoffS: secondsOf(retry.initialBackoffMs ?? 0, "retry.initialBackoffMs") ?? 0,
    multiplier: retry.multiplier ?? 0,
    maxBackoffS: secondsOf(retry.maxBackoffMs ?? 0, "retry.maxBackoffMs") ?? 0,
    jitter: retry.jitter ?? true, // For servers that do not know inheritJitter.
    inheritJitter: typeof retry.jitter !== "boolean",
  };
}

function writeDep(dep: Dep | HasId | bigint | string | null): wire.Dep {
  if (typeof dep === "object" && dep !== null && ("target" in dep || "cond" in dep)) {
    const { cond, target } = dep as Dep;
    // `detail().parents` are dependencies with a status.
    checkFields({ ...dep, status: undefined }, DEP);
    return { target: writeRef(target, "deps"), cond: numberOf(wire.EdgeCond, cond, "deps.cond") };
  }
  return { target: writeRef(dep, "deps"), cond: wire.EdgeCond.UNSPECIFIED };
}

function writeAmounts(amounts: Readonly<Record<string, number>> | undefined): Map<string, number> {
  const entries = Object.entries(amounts ?? {});
  return new Map(
    entries.map(([name, amount]) => [name, checkedCount(amount, `resources.${name}`)]),
  );
}

/** Returns a filter as a message. */
export function writeFilter(wanted: TaskFilter): WireFilter {
  checkAwaited(wanted, "filter");
  checkFields(wanted, FILTER);
  checkAwaited(wanted.tags, "tags");
  if (inheritsEntries(wanted.tags) && Object.keys(wanted.tags ?? {}).length === 0) {
    throw new InvalidFieldError("tags: has only inherited entries; give a plain object");
  }
  return {
    pools: [...(wanted.pools ?? [])],
    statuses: (wanted.statuses ?? []).map((s) => numberOf(wire.TaskStatus, s, "statuses")),
    kinds: [...(wanted.kinds ?? [])],
    keys: [...(wanted.keys ?? [])],
    tags: writeMap(wanted.tags, "tags"),
    tenants: [...(wanted.tenants ?? [])],
    withoutTenant: wanted.withoutTenant ?? false,
    excludedShards: [...(wanted.excludedShards ?? [])],
    lastIds: [],
    schedule: wanted.schedule ?? "",
    text: wanted.text ?? "",
    endedSinceUnixNs: maybeNs(wanted.endedSince, "endedSince"),
    endedBeforeUnixNs: maybeNs(wanted.endedBefore, "endedBefore"),
    signature: wanted.signature ?? "",
    resource: wanted.resource ?? "",
    sequence: wanted.sequence ?? "",
  };
}

/** Returns the filter of a listing as fields of its request. */
export function writeListFilter(wanted: ListFilter): WireFilter & { starter: bigint } {
  checkAwaited(wanted, "filter");
  checkFields(wanted, LIST_FILTER);
  const { starter, ...filter } = copyFields(
    wanted,
    LIST_FILTER,
    (field) => "starter" in field || Boolean(writeFilter(field)),
  );
  return {
    ...writeFilter(filter),
    starter: (starter ?? undefined) === undefined ? 0n : taskIdOf(starter, "starter"),
  };
}

/** Returns the options of a reschedule as fields of its request. */
export function writeReschedule(options: RescheduleOptions): Omit<RescheduleRequest, "task"> {
  checkAwaited(options, "options");
  if (isTime(options)) {
    throw new InvalidFieldError("options: is a time; give { notBefore } or { delayMs }");
  }
  const change = {
    delayS: secondsOf(options.delayMs, "delayMs"),
    notBeforeUnixNs: maybeNs(options.notBefore, "notBefore"),
    priority: numberOf(wire.Priority, options.priority, "priority"),
  };
  return { change, dryRun: options.dryRun ?? false };
}

/** Returns the options of a redrive as fields of its request. */
export function writeRedrive(options: RedriveOptions): Omit<RedriveRequest, "task"> {
  checkAwaited(options, "options");
  const { dryRun, from, fromStart, keepCompensations } = options;
  if (from === "") {
    throw new InvalidFieldError("from: must name a journal entry");
  }
  return {
    fromEntry: from ?? "",
    fromStart: fromStart ?? false,
    keepCompensations: keepCompensations ?? false,
    dryRun: dryRun ?? false,
  };
}

/** True if a filter has conditions that an older server would silently ignore. */
export function isSearch(filter: Omit<WireFilter, "lastIds">): boolean {
  const { endedBeforeUnixNs, endedSinceUnixNs, resource, signature, text } = filter;
  return (
    text + signature + resource !== "" || (endedSinceUnixNs ?? endedBeforeUnixNs) !== undefined
  );
}

/** Returns a result. */
export function readResult(message: wire.TaskResult): TaskResult {
  return serializable({
    id: message.id,
    status: readStatus(message.status),
    output: message.output,
    contentType: message.contentType,
    message: message.message,
    outputAvailable: message.outputAvailable,
    supersededBy: maybeId(message.supersededBy),
    ...failureField(message.failure),
  });
}

/** Returns a progress value. */
export function readProgress(message: wire.Progress | undefined): Progress | undefined {
  return message === undefined ? undefined : { data: message.data, fraction: message.fraction };
}

/** Returns a task's description. */
export function readInfo(message: wire.TaskInfo): TaskInfo {
  return serializable({
    id: message.id,
    status: readStatus(message.status),
    pool: message.pool,
    kind: message.kind,
    key: message.key,
    attempt: message.attempt,
    maxAttempts: message.maxAttempts,
    createdAt: maybeInstant(message.createdUnixNs),
    startedAt: maybeInstant(message.startedUnixNs),
    finishedAt: maybeInstant(message.finishedUnixNs),
    nextRunAt: maybeInstant(message.nextRunUnixNs),
    message: message.message,
    outputAvailable: message.outputAvailable,
    tenant: message.tenant,
    priority: wordOf(wire.Priority, Priority, message.priority) ?? "normal",
    tags: readMap(message.tags),
    labels: readMap(message.labels),
    progress: readProgress(message.progress),
    waitingFor: message.waitingFor,
    schedule: message.schedule,
    starter: maybeId(message.starter),
    journal: message.journal,
    worker: message.worker,
    compensating: message.compensating,
    sequence: message.sequence,
    sequenceHead: maybeId(message.sequenceHead),
    supersededBy: maybeId(message.supersededBy),
    ...failureField(message.failure),
  });
}

/** Returns a status event. */
export function readEvent(message: wire.StatusEvent): StatusEvent {
  return serializable({
    id: message.id,
    pool: message.pool,
    key: message.key,
    status: readStatus(message.status),
    attempt: message.attempt,
    at: instantOf(message.atUnixNs),
    message: message.message,
    cursor: message.cursor,
    supersededBy: maybeId(message.supersededBy),
    ...failureField(message.failure),
    progress: readProgress(message.progress),
  });
}

function readTarget(ref: wire.TaskRef | undefined): bigint | string {
  return ref?.ref?.value ?? 0n;
}

/** Returns a spec as the server keeps it; the payload stays bytes. */
export function readSpec(message: wire.TaskSpec): TaskSpec {
  const hasPayload = message.payload.length > 0 || message.contentType !== "";
  return serializable({
    kind: message.kind,
    payload: hasPayload ? message.payload : NO_STORED_PAYLOAD,
    contentType: message.contentType,
    pool: message.pool,
    priority: wordOf(wire.Priority, Priority, message.priority),
    key: message.key,
    deadlineInMs: msOf(message.deadlineInS),
    deadlineAt: maybeInstant(message.deadlineUnixNs),
    startInMs: msOf(message.startInS),
    startAt: maybeInstant(message.startUnixNs),
    toleranceMs: msOf(message.toleranceS),
    onMiss: wordOf(wire.MissPolicy, MissPolicy, message.onMiss),
    durationHintMs: msOf(message.durationHintS),
    timeoutMs: msOf(message.timeoutS),
    retry: message.retry === undefined ? undefined : readRetry(message.retry),
    deps: message.deps.map((dep) => ({
      target: readTarget(dep.target),
      cond: wordOf(wire.EdgeCond, EdgeCond, dep.cond) ?? "on_success",
    })),
    resources: readMap(message.resources),
    tags: readMap(message.tags),
    labels: readMap(message.labels),
    tenant: message.tenant,
    traceContext: readMap(message.traceContext),
    delayMs: msOf(message.delayS),
    notBefore: maybeInstant(message.notBeforeUnixNs),
    expiresInMs: msOf(message.expiresInS),
    sequence: message.sequence,
    supersede: wordOf(wire.Supersede, Supersede, message.supersede),
    maxDelayMs: msOf(message.maxDelayS),
    holdOnFailure: message.holdOnFailure,
  });
}

function readRetry(message: wire.RetryPolicy): RetryPolicy {
  return {
    maxAttempts: message.maxAttempts,
    initialBackoffMs: msOf(message.initialBackoffS),
    multiplier: message.multiplier,
    maxBackoffMs: msOf(message.maxBackoffS),
    jitter: message.inheritJitter ? undefined : message.jitter,
  };
}

/** Returns a task's details. */
export function readDetail(message: wire.TaskDetail): TaskDetail {
  if (message.info === undefined || message.spec === undefined) {
    throw new InternalError("the server's response has no task");
  }
  return serializable({
    task: readInfo(message.info),
    spec: readSpec(message.spec),
    attempts: message.attempts.map(readAttempt),
    parents: message.parents.map(readParent),
    children: message.children,
    entries: message.entries.map(readEntry),
    entriesOmitted: message.entriesOmitted,
    queue: message.queue && {
      waitedMs: msOf(message.queue.waitedS) ?? 0,
      ahead: message.queue.ahead === undefined ? undefined : Number(message.queue.ahead),
      startInMs: msOf(message.queue.startInS),
    },
    signature: message.signature,
  });
}

/** Returns a journal entry. */
export function readEntry(message: wire.JournalEntry): JournalEntry {
  return serializable({
    name: message.name,
    kind: wordOf(wire.EntryKind, EntryKind, message.kind) ?? "step",
    state: wordOf(wire.EntryState, EntryState, message.state) ?? "open",
    content: message.contentOmitted ? undefined : message.content,
    contentType: message.contentType,
    at: instantOf(message.atUnixNs),
    attempt: message.attempt,
    limitAt: maybeInstant(message.limitUnixNs),
    signal: message.signal,
    beganAt: maybeInstant(message.beganUnixNs),
    first: message.first,
    tries: message.tries,
    errorType: message.errorType,
    supersededBy: message.supersededBy || undefined,
    ...failureField(message.failure),
    generation: message.generation,
    taskId: maybeId(message.taskId),
    status: STATUSES[message.status],
    message: message.message,
  });
}

/** Returns what a redrive did. */
export function readRedrive(message: RedriveResponse): RedriveOutcome {
  return serializable({ ...message, forgotten: message.forgotten.map(readEntry) });
}

function readAttempt(message: wire.Attempt): AttemptRecord {
  return {
    number: message.number,
    worker: message.worker,
    startedAt: instantOf(message.startedUnixNs),
    endedAt: maybeInstant(message.endedUnixNs),
    outcome: message.outcome,
    message: message.message,
  };
}

function readParent(message: wire.Parent): ParentRecord {
  return serializable({
    target: readTarget(message.task),
    cond: wordOf(wire.EdgeCond, EdgeCond, message.cond) ?? "on_success",
    status: STATUSES[message.status],
  });
}
