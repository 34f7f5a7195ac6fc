/**
 * OpenTelemetry tracing: a submission is a span, and each attempt a trace of its own that is linked
 * to it.
 *
 * Needs the package @opentelemetry/api, which nothing else in this one does.
 */

import {
  context,
  type Link,
  propagation,
  ROOT_CONTEXT,
  type Span,
  SpanKind,
  SpanStatusCode,
  trace,
  type Tracer,
} from "@opentelemetry/api";

import { isSnooze, Suspended } from "./ends.js";
import { CronoqError } from "./errors.js";
import type { OnSubmit, Submission } from "./options.js";
import { VERSION } from "./version.js";
import { AROUND_STEP, type Attempt, type Interceptor, PASSES_OUTPUT } from "./worker/attempt.js";

/** Where spans go. */
export interface TracingOptions {
  /** Makes the spans; the global provider's if not given. */
  readonly tracer?: Tracer | undefined;
}

/**
 * Returns the option `onSubmit` of a client that makes a span of each submission.
 *
 * Many tasks that are submitted together share one span. It is the parent of what the server records
 * of its tasks, and attempts are linked to it. A task that names a trace context keeps that; the span
 * is linked to it. Names are those of OpenTelemetry's conventions for messaging.
 */
export function submitting(options: TracingOptions = {}): OnSubmit {
  const tracer = options.tracer ?? trace.getTracer("cronoq", VERSION);
  return (submission) => {
    const attributes = {
      "messaging.operation.name": submission.operation,
      "messaging.operation.type": "send",
      "messaging.system": "cronoq",
    };
    const active = context.active();
    const settings = { attributes, kind: SpanKind.PRODUCER };
    const span = tracer.startSpan(submission.operation, settings, active);
    const carrier: Record<string, string> = {};
    const inSpan = trace.setSpan(active, span);
    // Sentry's propagator injects only the active context, and its context manager makes a copy.
    context.with(inSpan, () => {
      const isActive = trace.getActiveSpan() === span; // Not without a context manager.
      propagation.inject(isActive ? context.active() : inSpan, carrier);
    });
    submission.traceContext = carrier;
    return (error) => {
      describeSubmission(span, submission);
      if (error !== undefined) {
        // Not the message, which may quote a key, tag or tenant.
        span.setStatus({ code: SpanStatusCode.ERROR, message: typeOf(error) });
        span.setAttribute("error.type", typeOf(error));
      }
      span.end();
    };
  };
}

/** Records what was submitted, which `submitMany` knows only at its end. */
function describeSubmission(span: Span, { operation, tasks, taskIds }: Submission): void {
  const pools = new Set(tasks.map((task) => task.pool ?? ""));
  const [pool = ""] = pools;
  if (pools.size === 1 && pool !== "") {
    span.setAttribute("messaging.destination.name", pool);
    span.updateName(`${operation} ${pool}`);
  }
  if (operation !== "submit") {
    span.setAttribute("messaging.batch.message_count", tasks.length);
    span.setAttribute("cronoq.refused_count", taskIds.filter((id) => id === 0n).length);
  } else if (taskIds[0] !== undefined) {
    span.setAttribute("messaging.message.id", taskIds[0].toString());
  }
  for (const { traceContext } of tasks) {
    const brought = linked(traceContext);
    if (brought !== undefined) {
      span.addLink(brought);
    }
  }
}

/** The span that a task's trace context names, if it names one. */
function linked(carrier: Readonly<Record<string, string>> | undefined): Link | undefined {
  const spanContext =
    carrier === undefined
      ? undefined
      : trace.getSpanContext(propagation.extract(ROOT_CONTEXT, carrier));
  return spanContext === undefined ? undefined : { context: spanContext };
}

/** The reason that the server gave, if it gave one. */
function typeOf(error: unknown): string {
  if (error instanceof CronoqError && error.reason !== undefined) {
    return error.reason;
  }
  return error instanceof Error ? error.name : "_OTHER";
}

function recordError(span: Span, error: unknown): void {
  const message = error instanceof Error ? error.message : String(error);
  span.recordException(error instanceof Error ? error : message);
  span.setStatus({ code: SpanStatusCode.ERROR, message });
}

/** Returns an interceptor for a worker that traces its attempts, and each step that runs. */
export function tracing(options: TracingOptions = {}): Interceptor {
  const tracer = options.tracer ?? trace.getTracer("cronoq", VERSION);
  const interceptor: Interceptor = async (attempt, next) => {
    const submitted = propagation.extract(ROOT_CONTEXT, attempt.traceContext);
    const link = linked(attempt.traceContext);
    const links = link === undefined ? [] : [link];
    const attributes = attributesOf(attempt);
    const settings = { attributes, kind: SpanKind.CONSUMER, links, root: true };
    return await tracer.startActiveSpan("cronoq.attempt", settings, submitted, async (span) => {
      attempt[AROUND_STEP]((name, work) =>
        tracer.startActiveSpan(
          "cronoq.step",
          { attributes: { "cronoq.step": name } },
          context.active(),
          (step) => within(step, work),
        ),
      );
      return await within(span, async () => {
        try {
          return await next();
        } finally {
          if (attempt.cancelReason !== "") {
            span.setAttribute("cronoq.cancel_reason", attempt.cancelReason);
          }
        }
      });
    });
  };
  return Object.assign(interceptor, { [PASSES_OUTPUT]: true });
}

async function within(span: Span, work: () => Promise<unknown>): Promise<unknown> {
  try {
    return await work();
  } catch (error) {
    if (!(error instanceof Suspended || isSnooze(error))) {
      recordError(span, error);
    }
    throw error;
  } finally {
    span.end();
  }
}

function attributesOf(attempt: Attempt): Record<string, string | number> {
  return {
    "cronoq.attempt": attempt.number,
    "cronoq.kind": attempt.kind,
    "cronoq.pool": attempt.pool,
    "cronoq.task_id": attempt.taskId.toString(),
  };
}

/** Returns the trace context of the current span: the option `traceContext` of a client. */
export function currentTraceContext(): Record<string, string> {
  const carrier: Record<string, string> = {};
  propagation.inject(context.active(), carrier);
  return carrier;
}
