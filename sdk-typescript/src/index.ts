/**
 * Client and worker for a cronoq server.
 *
 *     defineTask(kind, options)           a kind with the types of its payload and result
 *     new Client({ endpoint })            submit, wait, list, watch, cancel
 *     new Worker({ endpoint, slots })     runs handlers for tasks
 *     errors                              every error, as a tree
 *     cronoq/testing                      run a handler without a server; a server with a test clock
 *     cronoq/thread                       run handlers that compute in threads
 *     cronoq/opentelemetry                traces
 */

export { AdminCalls } from "./client/admin.js";
export {
  Attempt,
  type Interceptor,
  type OutputOptions,
  type ParentResult,
} from "./worker/attempt.js";
export type {
  BackfillOptions,
  BulkOptions,
  CallOptions,
  CancelOptions,
  ListOptions,
  PageQuery,
  PreviewOptions,
  RedriveManyOptions,
  RedriveOptions,
  RescheduleManyOptions,
  RescheduleOptions,
  ResourceSize,
  ResultOptions,
  ScheduleCallOptions,
  SendSignalOptions,
  SequenceCallOptions,
  WaitOptions,
  WatchOptions,
} from "./client/call-options.js";
export { captureConsole, logStream } from "./feeds/capture.js";
export { Client } from "./client/client.js";
export { type KindCallOptions, KindCalls, type KindQuery } from "./client/kind-calls.js";
export type { Capacity, CapacityChanges, KindInfo, PoolSpec, ResourceSpec } from "./kinds.js";
export { EndpointError } from "./transport/endpoint.js";
export {
  Cancel,
  type End,
  Permanent,
  ReceiveTimeoutError,
  Reject,
  Retryable,
  type RetryableOptions,
  Snooze,
  StepFailedError,
  SubtaskFailedError,
  Suspended,
} from "./ends.js";
export type { FailureOptions } from "./failure-info.js";
export {
  defineTask,
  type TaskDefaults,
  type TaskDefinition,
  type TaskTypes,
} from "./definition.js";
export type { AfterJson } from "./payloads/json-types.js";
export { plain, type Schema } from "./payloads/schema.js";
export * from "./errors.js";
export type { Chunk, FeedPosition, FollowOptions, LogLine, LogsOptions } from "./feeds/reader.js";
export type { HandlerFunction, TaskHandler } from "./worker/handlers.js";
export type { Wait, Winner } from "./steps/waits.js";
export type { Logger } from "./logger.js";
export type {
  Backfill,
  Gathered,
  HeldSequence,
  PoolSnapshot,
  ResourceInfo,
  ScheduleDetail,
  ScheduleInfo,
  Snapshot,
  Totals,
  WorkerGroup,
  WorkerInfo,
} from "./client/operations.js";
export type {
  Backoff,
  ClientOptions,
  ConnectOptions,
  Keepalive,
  OnSubmit,
  Submission,
  TlsOptions,
  WorkerOptions,
} from "./options.js";
export { OUTBOX_SQL, type OutboxOptions, outboxText, outboxTextAsync } from "./client/outbox.js";
export { jsonReplacer } from "./util/serializable.js";
export { Pages, TaskPages } from "./client/pages.js";
export {
  BYTES,
  type Codec,
  type Encoded,
  JsonCodec,
  MsgpackCodec,
  type Parser,
  type Transform,
  TransformingCodec,
  type ZlibOptions,
  ZlibTransform,
} from "./payloads/codecs.js";
export {
  BulkAction,
  CatchUp,
  type Dep,
  EdgeCond,
  EntryKind,
  EntryState,
  Fold,
  Gap,
  type HasId,
  type Instant,
  isTerminal,
  type ListFilter,
  LogLevel,
  MissPolicy,
  newKey,
  Overlap,
  Priority,
  type RetryPolicy,
  type ScheduleSpec,
  Supersede,
  type Target,
  type TaskFilter,
  type TaskOptions,
  type TaskSpec,
  TaskStatus,
} from "./spec.js";
export type {
  ChangedOptions,
  CompensationSpec,
  ReceiveOptions,
  StepOptions,
  SubtaskOptions,
} from "./steps/calls.js";
export { TaskHandle, TypedTaskHandle } from "./client/task-handle.js";
export { VERSION } from "./version.js";
export type {
  AttemptRecord,
  BulkOutcome,
  CancelOutcome,
  JournalEntry,
  FailureInfo,
  ParentRecord,
  Progress,
  QueuePosition,
  RedriveOutcome,
  RescheduleOutcome,
  StatusEvent,
  TaskDetail,
  TaskInfo,
  TaskResult,
} from "./views.js";
export type { HandlerOptions, HandlerSchedule } from "./worker/schedules.js";
export { type SignalOptions, type StopOptions, Worker } from "./worker/worker.js";
