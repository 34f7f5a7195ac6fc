/**
 * The SDK's error hierarchy.
 *
 *     CronoqError
 *     ├── InvalidRequestError            the call can never succeed as it is (INVALID_ARGUMENT)
 *     ├── UnauthenticatedError           no valid credential (UNAUTHENTICATED)
 *     ├── PermissionDeniedError          the credential does not allow it (PERMISSION_DENIED)
 *     ├── NotFoundError                  (NOT_FOUND)
 *     ├── ConflictError                  the present state forbids it (FAILED_PRECONDITION)
 *     ├── ExhaustedError                 a limit is reached, try later (RESOURCE_EXHAUSTED)
 *     ├── UnavailableError               nobody can serve it now (UNAVAILABLE)
 *     ├── DeadlineError                  the caller's time is up (DEADLINE_EXCEEDED)
 *     ├── WatchLostError                 a watch cannot continue without a gap (DATA_LOSS)
 *     ├── UnsupportedError               the server is too old for it (UNIMPLEMENTED)
 *     ├── InternalError                  (INTERNAL and anything unexpected)
 *     ├── TaskFailedError                result() of a task that did not succeed
 *     ├── OutputUnavailableError         the output is no longer kept
 *     ├── PayloadError                   bytes and values do not match
 *     ├── GaveUpError                    a worker got a non-retryable error
 *     └── ClosedError                    the client or worker was closed
 *
 * Each reason of the wire has a class below the family of its status, generated from the contract:
 * `queue_full` is a `QueueFullError`, which is an `ExhaustedError`.
 */

import { CronoqError, type CronoqErrorOptions } from "./base-error.js";
import * as generated from "./gen/error-classes.js";
import { ErrorReason } from "./gen/reasons.js";
import { brand } from "./util/shared.js";
import type { FailureInfo } from "./views.js";

export { CronoqError, type CronoqErrorOptions };
export * from "./gen/error-classes.js";
export * from "./gen/reasons.js";

const REASONS_BY_WORD = new Map<string, ErrorReason>(
  Object.values(ErrorReason).map((reason) => [reason, reason]),
);

/** Returns the reason that a server named, or undefined for one that this version does not know. */
export function reasonOf(word: string): ErrorReason | undefined {
  return REASONS_BY_WORD.get(word.toLowerCase().replace(/^error_reason_/, ""));
}

/** The task succeeded but its output is no longer kept. */
export class OutputUnavailableError extends CronoqError {
  static override readonly errorName: string = "OutputUnavailableError";
  static override readonly defaultMessage: string =
    "The task succeeded but its output is no longer kept.";
}

/** The payload cannot be encoded or decoded. */
export class PayloadError extends CronoqError {
  static override readonly errorName: string = "PayloadError";
  static override readonly defaultMessage: string = "The payload cannot be encoded or decoded.";
}

/** The worker got a non-retryable error. */
export class GaveUpError extends CronoqError {
  static override readonly errorName: string = "GaveUpError";
  static override readonly defaultMessage: string = "The worker got a non-retryable error.";
}

/** The client or worker is closed. */
export class ClosedError extends CronoqError {
  static override readonly errorName: string = "ClosedError";
  static override readonly defaultMessage: string = "The client or worker is closed.";
}

/** The task ended without success. */
export class TaskFailedError extends CronoqError {
  static override readonly errorName: string = "TaskFailedError";
  static override readonly defaultMessage: string = "The task ended without success.";

  /** The task. */
  readonly taskId: bigint;
  /** How it ended, such as `dead_lettered`. */
  readonly status: string;
  /** What its worker or the server said about it. */
  readonly taskMessage: string;
  /** The task that cancelled it by superseding it. */
  readonly supersededBy: bigint | undefined;
  /** The code and details of its failure, if the handler gave any. */
  readonly failure: FailureInfo | undefined;

  constructor(
    taskId: bigint,
    status: string,
    message: string,
    supersededBy?: bigint,
    failure?: FailureInfo,
  ) {
    super(`task ${taskId} ${status}${message === "" ? "" : `: ${message}`}`);
    this.taskId = taskId;
    this.status = status;
    this.taskMessage = message;
    this.supersededBy = supersededBy;
    this.failure = failure;
  }
}

brand({
  ...generated,
  CronoqError,
  OutputUnavailableError,
  PayloadError,
  GaveUpError,
  ClosedError,
  TaskFailedError,
});

type ErrorClass = new (message?: string, options?: CronoqErrorOptions) => CronoqError;

// gRPC status code names, for servers that give no reason.
const BY_CODE: Readonly<Record<string, ErrorClass>> = {
  ABORTED: generated.UnavailableError,
  ALREADY_EXISTS: generated.ConflictError,
  CANCELLED: generated.UnavailableError,
  DATA_LOSS: generated.WatchLostError,
  DEADLINE_EXCEEDED: generated.DeadlineError,
  FAILED_PRECONDITION: generated.ConflictError,
  INVALID_ARGUMENT: generated.InvalidRequestError,
  NOT_FOUND: generated.NotFoundError,
  OUT_OF_RANGE: generated.InvalidRequestError,
  PERMISSION_DENIED: generated.PermissionDeniedError,
  RESOURCE_EXHAUSTED: generated.ExhaustedError,
  UNAUTHENTICATED: generated.UnauthenticatedError,
  UNAVAILABLE: generated.UnavailableError,
  UNIMPLEMENTED: generated.UnsupportedError,
};

const BY_REASON = new Map<ErrorReason | undefined, ErrorClass>(
  Object.values(generated).flatMap((kind) =>
    Object.hasOwn(kind, "defaultReason") ? [[kind.defaultReason, kind]] : [],
  ),
);

// With these the server has done nothing, whatever the call was.
const NOT_EXECUTED: ReadonlySet<ErrorReason | undefined> = new Set([
  ErrorReason.NOT_LEADER,
  ErrorReason.STOPPING,
]);

/** Returns the error for a gRPC status, by its reason or else by the name of its code. */
export function errorFor(
  code: string,
  message: string,
  options: CronoqErrorOptions = {},
): CronoqError {
  const byReason = options.reason === undefined ? undefined : BY_REASON.get(options.reason);
  const kind = byReason ?? BY_CODE[code] ?? generated.InternalError;
  // A server's own refusals have a reason.
  const lacksCall = code === "UNIMPLEMENTED" && options.reason === undefined;
  return new kind(
    lacksCall ? `this server is too old for this call; upgrade it (${message})` : message,
    NOT_EXECUTED.has(options.reason) ? { ...options, executed: false } : options,
  );
}
