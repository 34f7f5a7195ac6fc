/** Test helpers: run an attempt or a whole task without a server, or start a server with a manual clock. */

import { type ChildProcess, spawn } from "node:child_process";
import type { Socket } from "node:net";
import { createInterface } from "node:readline";

import { temporalType } from "./util/equal.js";
import { StepFailedError, SubtaskFailedError } from "./ends.js";
import { WaitTimeoutError } from "./errors.js";
import { failureOf, readFailure } from "./failure-info.js";
import {
  EntryKind,
  EntryState,
  JournalEntry,
  TaskStatus as WireStatus,
} from "./gen/cronoq/v1/task.js";
import { TestingService } from "./gen/cronoq/v1/testing.js";
import { testServerSettings } from "./options.js";
import { type Codec, decodeOutput, encodeWith } from "./payloads/codecs.js";
import type { Schema } from "./payloads/schema.js";
import { TEST_CLOCKS, TestClock } from "./testing/clock.js";
import { type FakeAttempt, FakeHost, leaseOf, Written } from "./testing/fake-host.js";
import { type Channel, Dialer } from "./transport/channel.js";
import { numberOf } from "./transport/convert.js";
import { clamped } from "./util/clock.js";
import { checkFields, type Shape } from "./util/fields.js";
import { isError } from "./util/thrown.js";
import type { FailureInfo } from "./views.js";
import type { HandlerFunction } from "./worker/handlers.js";
import type { Outcome } from "./worker/outcome.js";
import { RunningAttempt } from "./worker/running-attempt.js";

export type { FakeAttempt } from "./testing/fake-host.js";
export { runTask, type StartedTask, type TaskRun, type TaskScript } from "./testing/driver.js";

const ADVANCE_TIMEOUT_MS = 60_000;
const SETTLE_MS = 10_000;
const STALL_MS = 5_000;

/** How a handler ended. */
export class HandlerOutcome {
  readonly #codec: Codec;
  /** What it returned, encoded; undefined if it did not return. */
  readonly output: Uint8Array | undefined;
  /** Of the output. */
  readonly contentType: string;
  /** Message of a failure; undefined if it did not fail. */
  readonly failure: string | undefined;
  /** Its code and details, if it was given any. */
  readonly failureInfo: FailureInfo | undefined;
  /** Whether the failure ends the task. */
  readonly isPermanent: boolean;
  /** Wait that the handler asked for, with a failure or a snooze. */
  readonly retryAfterMs: number | undefined;
  /** Reason for which the handler put its task off; undefined if it did not. */
  readonly snooze: string | undefined;
  /** Whether the handler cancelled its task. */
  readonly isCancelled: boolean;
  /** Reason for which the handler gave the attempt back; undefined if it did not. */
  readonly rejection: string | undefined;
  /** Names of the waits that suspended the attempt; empty if it was not suspended. */
  readonly waitingFor: readonly string[];
  /** Whether the handler restarted its task; `runTask` follows restarts. */
  readonly isRestarted: boolean;
  /** Results of the steps that ran, in the form of `FakeAttempt.steps`. */
  readonly steps: Readonly<Record<string, unknown>>;
  readonly logs: Readonly<Written["logs"]>;
  /** What it emitted, decoded. */
  readonly chunks: readonly unknown[];

  /** Made by `runHandler`. */
  constructor(outcome: Outcome, codec: Codec, written = new Written()) {
    this.waitingFor = outcome.type === "suspended" ? outcome.waits.map(({ name }) => name) : [];
    this.steps = Object.fromEntries(written.steps);
    this.isRestarted = outcome.type === "restarted";
    this.logs = written.logs;
    this.chunks = written.chunks;
    this.#codec = codec;
    this.output = outcome.type === "completed" ? outcome.output : undefined;
    this.contentType = outcome.type === "completed" ? outcome.contentType : "";
    const isSnoozed = outcome.type === "failed" && outcome.snoozed === true;
    this.snooze = isSnoozed ? outcome.message : undefined;
    this.failure = outcome.type === "failed" && !isSnoozed ? outcome.message : undefined;
    this.failureInfo = outcome.type === "failed" ? readFailure(outcome.failure) : undefined;
    this.isPermanent = outcome.type === "failed" && outcome.permanent;
    this.retryAfterMs = outcome.type === "failed" ? outcome.retryAfterMs : undefined;
    this.isCancelled = outcome.type === "cancelled";
    this.rejection = outcome.type === "nacked" ? outcome.reason : undefined;
  }

  /**
   * Returns what a client would get as result.
   *
   * @throws {Error} The handler did not return.
   */
  value<T = unknown>(as?: Schema<T>): T {
    if (this.output === undefined) {
      const otherwise = this.isCancelled
        ? "it cancelled its task"
        : this.isRestarted || this.snooze !== undefined
          ? `it ${this.isRestarted ? "restarted" : "snoozed"} its task`
          : `it waits for ${this.waitingFor.join(", ")}`;
      const what = this.failure ?? this.rejection ?? otherwise;
      throw new Error(`the handler did not succeed: ${what}`);
    }
    return decodeOutput(this.#codec, this.output, this.contentType, as) as T;
  }
}

/** Runs one attempt as a worker would. `payload` is what a client would submit. */
export async function runHandler<T = unknown>(
  handler: HandlerFunction<T>,
  payload?: unknown,
  fake: FakeAttempt<T> = {},
): Promise<HandlerOutcome> {
  const host = new FakeHost(fake);
  const { codec } = host;
  const run = new RunningAttempt(leaseOf(payload, fake, codec), 0, Infinity);
  // Not loaded as a journal: their order is unknown, so every line and chunk is kept.
  run.entries = [
    ...entriesOf(fake.steps, EntryKind.STEP, codec),
    ...entriesOf(fake.waits, EntryKind.UNSPECIFIED, codec),
  ];
  return new HandlerOutcome(await host.run(handler, run), codec, host.written);
}

function entriesOf(results: FakeAttempt["steps"], kind: EntryKind, codec: Codec): JournalEntry[] {
  return Object.entries(results ?? {}).map(([name, result]) => {
    const entry = {
      ...JournalEntry.create(),
      name,
      kind,
      state: EntryState.FAILED,
      failure: failureOf(result),
    };
    if (result instanceof SubtaskFailedError) {
      const status = numberOf(WireStatus, result.status, "status");
      return {
        ...entry,
        message: result.taskMessage,
        status,
        taskId: result.taskId,
        supersededBy: result.supersededBy ?? 0n,
      };
    }
    if (isError(result)) {
      const errorType = result instanceof StepFailedError ? result.errorType : result.name;
      return { ...entry, message: result.message, errorType };
    }
    if (result === undefined) {
      return { ...entry, state: EntryState.DONE };
    }
    const { contentType, payload } = encodeWith(codec, result);
    return { ...entry, state: EntryState.DONE, content: payload, contentType };
  });
}

// --- a server -----------------------------------------------------------------------------------

/** How a test server is started. */
export interface TestServerOptions {
  /** The program; `CRONOQ_SERVER` of the environment, or `cronoq-server`, if not given. */
  readonly command?: string | undefined;
  /** More arguments, such as `--config` and a path. */
  readonly args?: readonly string[] | undefined;
  /** Real time after which a wait fails whose task's retry needs an `advance`, ms; 5000. */
  readonly stallMs?: number | undefined;
  /** Ends the wait for its start, and the server, even after it has started. */
  readonly signal?: AbortSignal | undefined;
}

/** How far a clock is moved; the parts add up. */
export interface Advance {
  readonly days?: number;
  readonly hours?: number;
  readonly minutes?: number;
  readonly seconds?: number;
  readonly ms?: number;
}

const ADVANCE: Shape<Advance> = {
  days: "number",
  hours: "number",
  minutes: "number",
  seconds: "number",
  ms: "number",
};

/** Options of `TestServer.settle`. */
export interface SettleOptions {
  /** Also waits until no handler is running. */
  readonly handlers?: boolean | undefined;
  /** Real time for the handlers, ms; 10 000. */
  readonly timeoutMs?: number | undefined;
}

const SETTLE: Shape<SettleOptions> = { handlers: "boolean", timeoutMs: "number" };

/** A server in memory with a manual clock. */
export interface TestServer extends AsyncDisposable {
  /** Where it listens, for clients and workers. */
  readonly endpoint: string;
  /** Moves its clock forward, by milliseconds or by parts, and waits briefly for the attempts that this wakes. */
  advance(by: number | Advance): Promise<void>;
  /**
   * Resolves when everything that is due has been done.
   *
   * @throws {WaitTimeoutError} With `handlers`: some were still running after `timeoutMs`.
   */
  settle(options?: SettleOptions): Promise<void>;
  /** Ends it. */
  stop(): Promise<void>;
}

/**
 * Starts `cronoq-server --test-clock` on a free port of this machine.
 *
 * @throws {Error} It cannot be started, or ended before it served; the message includes its output.
 */
export async function startTestServer(options: TestServerOptions = {}): Promise<TestServer> {
  const command = options.command ?? process.env["CRONOQ_SERVER"] ?? "cronoq-server";
  const args = ["--test-clock", "--grpc-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"];
  const env = { ...process.env };
  delete env["CRONOQ_SERVER"]; // The server would take it for a setting.
  env["CRONOQ_TEST_WATCH_STDIN"] = "1"; // It exits when this process dies.
  const child = spawn(command, [...args, ...(options.args ?? [])], {
    env,
    stdio: ["pipe", "pipe", "pipe"],
    signal: options.signal,
  });
  const endpoint = await servingEndpoint(child);
  const settings = testServerSettings(endpoint);
  const channel = new Dialer(settings).dial(settings.endpoint, settings.token);
  const clock = new TestClock(clamped(options.stallMs ?? STALL_MS));
  return new RunningServer(child, endpoint, channel, clock);
}

class RunningServer implements TestServer {
  readonly #child: ChildProcess;
  readonly #channel: Channel;
  readonly #clock: TestClock;
  readonly #killer: () => void;

  constructor(
    child: ChildProcess,
    readonly endpoint: string,
    channel: Channel,
    clock: TestClock,
  ) {
    this.#clock = clock;
    TEST_CLOCKS.set(endpoint, clock);
    this.#child = child;
    this.#channel = channel;
    // A test that fails before its stop leaves nothing behind.
    this.#killer = () => child.kill("SIGKILL");
    process.once("exit", this.#killer);
    child.unref(); // Or that test's process would never exit.
    for (const pipe of [child.stdin, child.stdout, child.stderr]) {
      (pipe as Partial<Socket> | null)?.unref?.();
    }
  }

  async advance(by: number | Advance): Promise<void> {
    this.#clock.advances += 1;
    const bounds = { timeoutMs: ADVANCE_TIMEOUT_MS };
    await this.#channel.unary(TestingService.advance, { seconds: secondsIn(by) }, bounds);
  }

  async settle(options: SettleOptions = {}): Promise<void> {
    checkFields(options, SETTLE);
    const timeoutMs = options.timeoutMs ?? SETTLE_MS;
    const bounds = { timeoutMs: timeoutMs + ADVANCE_TIMEOUT_MS };
    if (options.handlers !== true) {
      await this.#channel.unary(TestingService.settle, {}, bounds);
      return;
    }
    const request = { timeoutS: timeoutMs / 1000 };
    const { running } = await this.#channel.unary(TestingService.settleAttempts, request, bounds);
    if (running > 0) {
      throw new WaitTimeoutError(`handlers still running after ${timeoutMs} ms: ${running}`);
    }
  }

  async stop(): Promise<void> {
    process.off("exit", this.#killer);
    TEST_CLOCKS.delete(this.endpoint);
    this.#channel.close();
    if (this.#child.exitCode === null && this.#child.signalCode === null) {
      const ended = new Promise((resolve) => this.#child.once("exit", resolve));
      this.#child.ref();
      this.#child.kill("SIGTERM");
      await ended;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }
}

function secondsIn(by: number | Advance): number {
  if (typeof by === "number") {
    return by / 1000;
  }
  if (temporalType(by) === "Duration") {
    // Its days have 24 hours; months and years are refused, since they have no fixed length.
    const duration = by as Temporal.Duration;
    const days = duration.days + 7 * duration.weeks;
    return duration.with({ days, weeks: 0 }).total("seconds");
  }
  checkFields(by, ADVANCE);
  const { days = 0, hours = 0, minutes = 0, ms = 0, seconds = 0 } = by;
  return ((days * 24 + hours) * 60 + minutes) * 60 + seconds + ms / 1000;
}

function servingEndpoint(child: ChildProcess): Promise<string> {
  const { stderr, stdout } = child;
  if (stdout === null || stderr === null) {
    throw new Error("the server's output is not readable");
  }
  const output: string[] = [];
  return new Promise((resolve, reject) => {
    child.once("error", reject);
    child.once("exit", () => {
      reject(new Error(`the server exited before it was ready:\n${output.join("\n")}`));
    });
    // Read to the end, so that the server is never held up.
    for (const stream of [stdout, stderr]) {
      createInterface({ input: stream }).on("line", (line) => {
        const found = /serving gRPC on ([^\s,]+)/.exec(line);
        if (found?.[1] !== undefined) {
          resolve(found[1]);
        } else if (output.length < 100) {
          output.push(line);
        }
      });
    }
  });
}
