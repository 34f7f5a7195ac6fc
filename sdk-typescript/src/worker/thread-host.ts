/** The messages between a worker and its threads, and the `Host` that a thread makes of them. */

import { isDeepStrictEqual } from "node:util";

import { CronoqError, errorFor, type ErrorReason, UnavailableError } from "../errors.js";
import type { Lease, Output, StepRecord } from "../gen/cronoq/v1/workers.js";
import { CONSOLE } from "../logger.js";
import type { Codec, Encoded } from "../payloads/codecs.js";
import type { LogLevel } from "../spec.js";
import { untilAborted } from "../util/abort.js";
import { textOf } from "../util/thrown.js";
import type { Progress } from "../views.js";
import type { Host, JournalLimits } from "./host.js";
import { ProgressReader, ProgressWriter } from "./latest-progress.js";
import type { Outcome } from "./outcome.js";
import type { RunningAttempt, Stop } from "./running-attempt.js";

/** A thread that logs faster than its worker reads would crowd out the heartbeats, so it waits. */
const CHECKPOINT_LINES = 500;
const CHECKPOINT_WAIT_MS = 1000;

/** Starts an attempt in a thread. */
export interface Start {
  readonly type: "run";
  readonly lease: Lease;
  readonly flag: SharedArrayBuffer;
  readonly limits: JournalLimits;
  readonly checksDecoded: boolean;
  readonly tracesSteps: boolean;
  readonly capturesConsole: boolean;
  /** A test sees every report; the server needs only the latest. */
  readonly postsEachProgress: boolean;
}

/** A message from the worker to a thread. */
export type ToThread =
  | Start
  | { readonly type: "release" }
  | { readonly type: "stop"; readonly lease: bigint; readonly stop: Stop; readonly reason: string }
  | { readonly type: "answer"; readonly id: number; readonly answer: Answer };

type Request =
  | { readonly type: "check"; readonly copy: { readonly value: unknown } | undefined }
  | { readonly type: "fetch"; readonly taskId: bigint }
  | { readonly type: "record"; readonly record: StepRecord }
  | { readonly type: "emit"; readonly chunk: Encoded };

type Answer =
  | { readonly value: unknown }
  | {
      readonly error: string;
      readonly reason: ErrorReason | undefined;
      readonly isUnavailable: boolean;
    };

type HostCall =
  | { readonly type: "progress"; readonly progress: Progress | SharedArrayBuffer }
  | { readonly type: "log"; readonly text: string; readonly level: LogLevel }
  | { readonly type: "checkpoint"; readonly isRead: Int32Array }
  | { readonly type: "stepBegan"; readonly name: string }
  | { readonly type: "stepEnded"; readonly name: string; readonly error?: string }
  | { readonly type: "request"; readonly id: number; readonly request: Request };

/** How an attempt in a thread ended. */
export interface ThreadEnd {
  readonly type: "ended";
  readonly outcome: Outcome;
  /** The stack of what the handler threw. */
  readonly trace: string | undefined;
}

/** Sent once `serveThread` listens. Before that, another listener could consume a `Start`. */
export interface Serving {
  readonly type: "serving";
  readonly hasSchema: boolean;
  /** The `builtInTypeOf` its codec. */
  readonly codecType: string | undefined;
}

/** A message from a thread to the worker. */
export type FromThread = HostCall | ThreadEnd | Serving;

/** Marks a message as the SDK's: the thread's own code may post to the same port. */
export function marked(message: FromThread): object {
  return { ...message, isCronoq: true };
}

/** Whether a message is the SDK's. */
export function isMarked(message: unknown): message is FromThread {
  return typeof message === "object" && message !== null && "isCronoq" in message;
}

/** In the worker: passes the calls of one attempt's `ThreadHost` on to the real host. */
export class HostRelay {
  readonly #steps = new Map<string, (error?: string) => void>();
  readonly #progress = new ProgressReader();

  constructor(
    readonly host: Host,
    readonly run: RunningAttempt,
    readonly post: (message: ToThread) => void,
  ) {}

  take(call: HostCall): void {
    switch (call.type) {
      case "progress":
        this.run.setProgress(
          "data" in call.progress ? call.progress : this.#progress.read(call.progress),
        );
        this.host.noteProgress(this.run);
        break;
      case "log":
        this.host.log(this.run, call.text, call.level);
        break;
      case "checkpoint":
        Atomics.store(call.isRead, 0, 1);
        Atomics.notify(call.isRead, 0);
        break;
      case "stepBegan":
        this.run.aroundStep?.(call.name, () => this.#stepEnd(call.name)).catch(() => undefined);
        break;
      case "stepEnded":
        this.#steps.get(call.name)?.(call.error);
        this.#steps.delete(call.name);
        break;
      case "request":
        void this.#answer(call.request).then((answer) => {
          this.post({ type: "answer", id: call.id, answer });
        });
    }
  }

  /** Ends the spans of steps that their thread left unfinished. */
  close(): void {
    for (const end of this.#steps.values()) {
      end("the thread ended");
    }
  }

  async #stepEnd(name: string): Promise<void> {
    const error = await new Promise<string | undefined>((resolve) =>
      this.#steps.set(name, resolve),
    );
    if (error !== undefined) {
      throw new Error(error);
    }
  }

  async #answer(request: Request): Promise<Answer> {
    try {
      return { value: await this.#serve(request) };
    } catch (error) {
      return {
        error: textOf(error),
        reason: error instanceof CronoqError ? error.reason : undefined,
        isUnavailable: error instanceof UnavailableError,
      };
    }
  }

  #serve(request: Request): Promise<unknown> {
    const { host, run } = this;
    switch (request.type) {
      case "check":
        return Promise.resolve(run.payloadCheck?.decoded(request.copy));
      case "fetch":
        return host.fetchOutput(run.lease, request.taskId);
      case "record":
        return untilAborted(host.record(run, request.record), run.signal);
      case "emit":
        return host.emit(run, request.chunk);
    }
  }
}

// Per thread, since an answer may come after its attempt has ended.
const asked = new Map<number, (answer: Answer) => void>();
let lastId = 0;

/** In the thread: takes the worker's answer to a request. */
export function takeAnswer(id: number, answer: Answer): void {
  asked.get(id)?.(answer);
  asked.delete(id);
}

/** In the thread: the host of one attempt. */
export class ThreadHost implements Host {
  readonly logger = CONSOLE;
  /** Unset at the attempt's end: the worker would take later calls for the next attempt's. */
  #post: ((message: FromThread) => void) | undefined;
  #progress: ProgressWriter | undefined;
  #lines = 0;
  #checkpoint: Int32Array | undefined;

  constructor(
    readonly codec: Codec,
    readonly limits: JournalLimits,
    readonly postsEachProgress: boolean,
    post: (message: FromThread) => void,
  ) {
    this.#post = post;
  }

  end(outcome: Outcome, trace: string | undefined): void {
    this.#post?.({ type: "ended", outcome, trace });
    this.#post = undefined;
  }

  noteProgress({ progress }: RunningAttempt): void {
    if (progress === undefined) {
      return;
    }
    if (this.postsEachProgress) {
      const data = new Uint8Array(progress.data); // without its pool, as in `emit`
      this.#post?.({ type: "progress", progress: { ...progress, data } });
      return;
    }
    this.#progress ??= new ProgressWriter();
    if (this.#progress.write(progress)) {
      this.#post?.({ type: "progress", progress: this.#progress.shared });
    }
  }

  log(_run: RunningAttempt, text: string, level: LogLevel): void {
    this.#post?.({ type: "log", text, level });
    if (this.#post !== undefined && ++this.#lines % CHECKPOINT_LINES === 0) {
      if (this.#checkpoint !== undefined) {
        Atomics.wait(this.#checkpoint, 0, 0, CHECKPOINT_WAIT_MS);
      }
      this.#checkpoint = new Int32Array(new SharedArrayBuffer(4));
      this.#post({ type: "checkpoint", isRead: this.#checkpoint });
    }
  }

  async emit(_run: RunningAttempt, chunk: Encoded): Promise<void> {
    if (this.#post !== undefined) {
      // A small Buffer is a view, and would be posted with its whole pool.
      await this.#ask({
        type: "emit",
        chunk: { ...chunk, payload: new Uint8Array(chunk.payload) },
      });
    }
  }

  async record(_run: RunningAttempt, record: StepRecord): Promise<void> {
    await this.#ask({ type: "record", record });
  }

  async fetchOutput(_lease: bigint, taskId: bigint): Promise<Output> {
    return (await this.#ask({ type: "fetch", taskId })) as Output;
  }

  /** Has the worker, where the schema lives, validate the payload. */
  readonly checkDecoded = async (value: unknown): Promise<Outcome | undefined> => {
    const copy = survivesCloning(value) ? { value } : undefined;
    return (await this.#ask({ type: "check", copy })) as Outcome | undefined;
  };

  /** Has the worker, where the tracer lives, make the step's span. */
  readonly aroundStep = async (name: string, next: () => Promise<unknown>): Promise<unknown> => {
    this.#post?.({ type: "stepBegan", name });
    try {
      const value = await next();
      this.#post?.({ type: "stepEnded", name });
      return value;
    } catch (error) {
      this.#post?.({ type: "stepEnded", name, error: textOf(error) });
      throw error;
    }
  };

  async #ask(request: Request): Promise<unknown> {
    const answer = await new Promise<Answer>((resolve) => {
      asked.set(++lastId, resolve);
      this.#post?.({ type: "request", id: lastId, request });
    });
    if ("value" in answer) {
      return answer.value;
    }
    throw errorFor(answer.isUnavailable ? "UNAVAILABLE" : "INTERNAL", answer.error, {
      reason: answer.reason,
    });
  }
}

/** A class instance loses its prototype, so a schema could refuse the copy of a valid one. */
function survivesCloning(value: unknown): boolean {
  try {
    return isDeepStrictEqual(structuredClone(value), value);
  } catch {
    return false;
  }
}
