/**
 * Runs a session over gRPC streams, following the reconnect policy.
 *
 * It lives on the event loop like everything else, so a handler that blocks the loop starves its
 * heartbeats (WP-26 needs threads: see cronoq/thread); the connection notices and says so.
 */

import type { ClientDuplexStream, Metadata, StatusObject } from "@grpc/grpc-js";

import { ErrorReason, ExhaustedError, UnavailableError } from "../errors.js";
import type { JournalEntry } from "../gen/cronoq/v1/task.js";
import {
  GetJournalRequest,
  type Output,
  type Registered,
  type ServerMessage,
  type WorkerMessage,
  WorkersService,
} from "../gen/cronoq/v1/workers.js";
import type { Logger } from "../logger.js";
import type { Channel, Dialer } from "../transport/channel.js";
import { NO_ANSWER_MS, OutageLog } from "../transport/outage.js";
import { SilenceWatchdog } from "../transport/silence.js";
import { callError, codeOf, isConnectFailure, SHARD_ENDPOINT_KEY } from "../transport/status.js";
import { clamped, monotonicMs, sleep } from "../util/clock.js";
import { Turns } from "../util/turns.js";
import type { Connect, Decision, ReconnectEvent, ReconnectPolicy } from "./reconnect.js";
import type { Declarations } from "./declarations.js";
import type { RunningAttempt } from "./running-attempt.js";
import type { Session } from "./session.js";

// RR-08: outlasts a failing try. gRPC would otherwise open a connection that is closed unused, and so
// skip every second server of a round-robin balancer: of two, the live one.
const REDIAL_AFTER_MS = 60_000;
// RR-08: the wait for Registered doubles after each expiry, so that a slow server gets through.
const REGISTER_TIMEOUT_MS = 20_000;
const REGISTER_TIMEOUT_MAX_MS = 320_000;
// WP-50: so does the wait for journals, which on a slow link would time out together again.
const JOURNAL_TIMEOUT_MS = 20_000;
const JOURNAL_TIMEOUT_MAX_MS = 320_000;
const JOURNAL_PAUSE_MS = 250;
// More could share a slow link until all of them time out.
const OUTPUTS_AT_ONCE = 16;
const OUTPUT_TIMEOUT_MS = 30_000;
// Pauses between tries to fetch a parent's output, about 20 s together.
const OUTPUT_PAUSES_MS = [50, 100, 200, 400, 800, 1600, 3000, 5000, 5000, 5000];

/** The last pause repeats until they outlast the lease, and so any outage that it survives. */
export function* outputPauses(ttlMs: number): Generator<number> {
  let [pause, waited] = [0, 0];
  // No try follows the final pause.
  for (let tries = 0; tries < OUTPUT_PAUSES_MS.length || waited - pause < ttlMs; tries++) {
    pause = OUTPUT_PAUSES_MS[tries] ?? pause;
    waited += pause;
    yield pause;
  }
}

/** Receives the connection's events. */
export interface Listener {
  /** Leases arrived. */
  begin(runs: readonly RunningAttempt[]): void;
  /** These handlers must stop. */
  stopAttempts(runs: readonly RunningAttempt[]): void;
  /** The server accepted the worker. */
  connected(endpoint: string): void;
  /** A stream that had been accepted ended. */
  disconnected(endpoint: string, reason: string): void;
  /** A server named another one; `refused` says why it is not followed, if it is not. */
  redirected(endpoint: string, refused: string): void;
  /** No retry can help. */
  gaveUp(code: string, message: string): void;
  /** Something that a stop waits for may have come. */
  changed(): void;
}

type WorkStream = ClientDuplexStream<WorkerMessage, ServerMessage>;

/** Counts the writes of one stream, for one waiter at a time. */
class Writes {
  queued = 0;
  #done = 0;
  #awaited = 0;
  #wake: (() => void) | undefined;

  readonly noteDone = (): void => {
    if (++this.#done === this.#awaited) {
      this.#wake?.();
    }
  };

  async wait(): Promise<void> {
    if (this.#done < this.queued) {
      this.#awaited = this.queued;
      await new Promise<void>((resolve) => (this.#wake = resolve));
    }
  }

  end(): void {
    this.#done = Infinity;
    this.#wake?.();
  }
}

/** One worker's connection, across reconnects. */
export class WorkerConnection {
  readonly #session: Session;
  readonly #policy: ReconnectPolicy;
  readonly #dialer: Dialer;
  readonly #token: string | undefined;
  readonly #connectTimeoutMs: number;
  readonly #listener: Listener;
  readonly #logger: Logger;
  readonly #outage: OutageLog;
  readonly #declarations: Declarations;
  readonly #outputTurns = new Turns(OUTPUTS_AT_ONCE);
  #isClosing = false;
  #drainEndsAt = Infinity;
  #isDelayStale = false;
  #stream: WorkStream | undefined;
  #channel: Channel | undefined;
  /** Where a session may be open; see `sayGoodbye`. */
  #unclosed: Connect | undefined;
  #heartbeatTimer: NodeJS.Timeout | undefined;
  #registerTimeoutMs = REGISTER_TIMEOUT_MS;
  #journalTimeoutMs = JOURNAL_TIMEOUT_MS;
  #tickAt = 0;
  #beatIntervalMs = 0;
  #writes = new Writes();
  #wake: () => void = () => undefined;

  /** True when the connection will not connect again. */
  isOver = false;
  /** True when there is nothing left of it. */
  isEnded = false;

  constructor(
    session: Session,
    policy: ReconnectPolicy,
    dialer: Dialer,
    token: string | undefined,
    connectTimeoutMs: number,
    listener: Listener,
    logger: Logger,
    declarations: Declarations,
  ) {
    this.#declarations = declarations;
    this.#session = session;
    this.#policy = policy;
    this.#dialer = dialer;
    this.#token = token;
    this.#connectTimeoutMs = connectTimeoutMs;
    this.#listener = listener;
    this.#logger = logger;
    this.#outage = new OutageLog(logger);
  }

  /** True while a stream is open whose Register has no answer yet. */
  get isRegistering(): boolean {
    return this.#stream !== undefined && !this.#session.isRegistered;
  }

  /** Resolves once the messages so far have left this process, or their stream has ended. */
  written(): Promise<void> {
    return this.#writes.wait();
  }

  // --- connecting -------------------------------------------------------------------------------

  /** Connects, again and again, until it is over; resolves then. */
  async run(): Promise<void> {
    let decision = this.#policy.decide({ type: "started" }, monotonicMs());
    while (!this.#mayEnd()) {
      let event: ReconnectEvent;
      switch (decision.type) {
        case "connect":
          event = await this.#attempt(decision);
          break;
        case "wait":
          event = await this.#await(decision.until);
          break;
        case "give_up":
          this.#unclosed = undefined;
          this.#listener.gaveUp(decision.code, decision.message);
          this.#end();
          return;
        case "stay":
          throw new Error("no stream to stay on");
      }
      decision = this.#next(event);
    }
    this.#end();
  }

  #end(): void {
    this.isOver = this.isEnded = true;
    this.#arm();
    this.#listener.changed();
  }

  /** RR-23: a worker that stops connects again only while it owes the server something. */
  #mayEnd(): boolean {
    return this.isOver || (this.#isClosing && this.#session.isSettled);
  }

  #next(event: ReconnectEvent): Decision {
    const now = monotonicMs();
    this.#isDelayStale = false;
    this.#policy.timeLeftMs = Math.min(this.#session.timeLeftMs(now), this.#drainEndsAt - now);
    const decision = this.#policy.decide(event, now);
    if (event.type === "redirected") {
      const refused = "refused" in decision ? decision.refused : "";
      this.#listener.redirected(event.endpoint, refused);
    }
    return decision;
  }

  async #await(until: number): Promise<ReconnectEvent> {
    let left = until - monotonicMs();
    while (left > 0 && !this.#mayEnd()) {
      await new Promise<void>((resolve) => {
        const timer = setTimeout(resolve, clamped(Math.ceil(left)));
        this.#wake = () => {
          clearTimeout(timer);
          resolve();
        };
      });
      left = this.#isDelayStale && !this.#session.isSettled ? 0 : until - monotonicMs();
    }
    return { type: "elapsed" };
  }

  #dial({ endpoint, maySendToken }: Connect): Channel {
    return this.#dialer.dial(endpoint, maySendToken ? this.#token : undefined, REDIAL_AFTER_MS);
  }

  /** Opens one stream and follows it to its end. */
  async #attempt(target: Connect): Promise<ReconnectEvent> {
    const { endpoint } = target;
    let channel: Channel;
    try {
      channel = this.#dial(target);
    } catch (error) {
      const message = `cannot connect to ${endpoint.toString()}: ${(error as Error).message}`;
      this.#outage.unreachable(endpoint.toString(), (error as Error).message);
      return { type: "ended", code: "UNAVAILABLE", notLeader: false, message };
    }
    const stream: WorkStream = channel.exchange(WorkersService.work);
    this.#channel = channel;
    this.#stream = stream;
    try {
      return await this.#follow(stream, channel, target);
    } finally {
      this.#session.broken();
      this.#writes.end();
      this.#stream = this.#channel = undefined;
      channel.close();
    }
  }

  #follow(stream: WorkStream, channel: Channel, target: Connect): Promise<ReconnectEvent> {
    const endpoint = target.endpoint.toString();
    return new Promise((resolve) => {
      let initial: Metadata | undefined;
      let isRegistered = false;
      let cancelReason: string | undefined;
      let wasConnected = false;
      // WP-37: after a half-close, the server could fail the running attempts.
      const cut = (reason: string): void => {
        cancelReason = reason;
        wasConnected = channel.isConnected;
        channel.cut();
        stream.cancel();
      };
      // RR-08: a connection that does not come about in time is none. After a proxy's GOAWAY the
      // channel is not connected either, while the stream works.
      const connecting = setTimeout(() => {
        if (!isRegistered && !channel.isConnected) {
          cut(`no connection to ${endpoint} within ${this.#connectTimeoutMs} ms`);
        }
      }, clamped(this.#connectTimeoutMs));
      const expire = (): void => {
        if (!isRegistered) {
          this.#registerTimeoutMs = Math.min(2 * this.#registerTimeoutMs, REGISTER_TIMEOUT_MAX_MS);
          cut("no answer");
        }
      };
      const registering = setTimeout(
        () => setImmediate(expire), // First reads what arrived while the event loop was blocked.
        clamped(this.#connectTimeoutMs + this.#registerTimeoutMs),
      );
      const unanswered = setTimeout(() => {
        if (!isRegistered && !this.#isClosing) {
          this.#outage.unreachable(endpoint, "no answer");
        }
      }, NO_ANSWER_MS);
      const watchdog = new SilenceWatchdog(() => {
        cut("the server went silent");
      });
      stream.on("metadata", (received: Metadata) => {
        initial = received;
        if (!received.get("content-type")[0]?.toString().startsWith("application/grpc")) {
          // A proxy's error page: grpc-js reports its status only once both sides have ended.
          stream.end();
        }
      });
      stream.on("data", (message: ServerMessage) => {
        watchdog.received(message.silenceTimeoutMs);
        if (isRegistered) {
          this.#take(message);
        } else if (message.message?.$case === "registered") {
          isRegistered = true;
          this.#unclosed = target;
          this.#accepted(stream, message.message.value, endpoint);
        } else if (message.message?.$case === "shutdown") {
          this.#session.receive(message, monotonicMs());
        }
      });
      stream.on("error", () => undefined); // The status event reports it.
      stream.on("status", (status: StatusObject) => {
        clearTimeout(connecting);
        clearTimeout(unanswered);
        clearTimeout(registering);
        watchdog.stop();
        const notLeader = this.#session.sawNotLeader;
        const event: ReconnectEvent =
          cancelReason === undefined
            ? this.#eventOf(status, initial ?? undefined)
            : { type: "ended", code: "UNAVAILABLE", notLeader, message: cancelReason };
        if (!isRegistered && event.type === "ended" && !this.#mayEnd()) {
          const cause = event.message === "" ? "the server ended the stream" : event.message;
          if (cancelReason !== undefined || isConnectFailure(status)) {
            this.#outage.unreachable(endpoint, cause);
          } else {
            this.#outage.failed(endpoint, cause);
          }
        }
        if (!isRegistered && mayBeTooLarge(status)) {
          this.#declarations.exhausted();
        }
        // WP-46: leases may have been lost with a stream, unless the server itself ended it.
        const isBreak = event.type === "ended" && event.code !== "OK" && !event.notLeader;
        const mayHaveArrived =
          codeOf(status) === "CANCELLED"
            ? wasConnected || channel.isConnected
            : !isConnectFailure(status);
        if (isBreak && !isRegistered && (initial !== undefined || mayHaveArrived)) {
          this.#unclosed ??= target;
        } else if (!isBreak && isRegistered) {
          this.#unclosed = undefined;
        }
        this.#closed(event, isRegistered, endpoint);
        resolve(event);
      });
      stream.write(this.#session.opening(monotonicMs(), this.#declarations.fields));
    });
  }

  #closed(event: ReconnectEvent, wasRegistered: boolean, endpoint: string): void {
    const given = event.type === "ended" ? event.message : "";
    const reason = given === "" ? "the server ended the stream" : given;
    if (wasRegistered) {
      if (this.#session.isServing) {
        this.#outage.cut(endpoint, reason);
      }
      this.#session.broken();
      this.#listener.disconnected(endpoint, reason);
    } else {
      this.#logger.debug(`no session at ${endpoint}: ${reason}`);
    }
  }

  #accepted(stream: WorkStream, answer: Registered, endpoint: string): void {
    const now = monotonicMs();
    this.#policy.decide({ type: "registered" }, now);
    this.#registerTimeoutMs = REGISTER_TIMEOUT_MS;
    this.#declarations.registered(answer);
    const writes = (this.#writes = new Writes());
    const write = (message: WorkerMessage): void => {
      if (!stream.writableEnded) {
        writes.queued += 1;
        stream.write(message, writes.noteDone);
      }
    };
    const lost = this.#session.registered(answer, write, now);
    if (!this.#outage.reached(endpoint)) {
      this.#logger.info(`connected to ${endpoint}`);
    }
    this.#arm();
    this.#listener.connected(endpoint);
    if (lost.length > 0) {
      this.#listener.stopAttempts(lost);
    }
    if (this.#isClosing) {
      this.#listener.changed();
    }
  }

  #take(message: ServerMessage): void {
    const received = this.#session.receive(message, monotonicMs());
    if (received.begun.length > 0) {
      if (received.begun.some((run) => run.message.leaseTtlS !== undefined)) {
        this.#arm(); // A lease of its own length may be due sooner than the others.
      }
      this.#listener.begin(received.begun);
    }
    if (received.stopped.length > 0) {
      this.#listener.stopAttempts(received.stopped);
    }
    if (received.shutdown !== undefined) {
      this.#unclosed = undefined;
      this.#logger.info(`server is shutting down: ${received.shutdown.reason}`);
    }
    if (this.#isClosing) {
      this.#listener.changed();
    }
  }

  #eventOf(status: StatusObject, initial: Metadata | undefined): ReconnectEvent {
    const code = codeOf(status);
    const notLeader = this.#session.sawNotLeader;
    if (code === "OK") {
      return { type: "ended", code, notLeader, message: "" };
    }
    const error = callError(status, initial);
    const endpoint = error.details[SHARD_ENDPOINT_KEY];
    if (code === "FAILED_PRECONDITION" && endpoint !== undefined) {
      return { type: "redirected", endpoint };
    }
    const isRefusedAsStandby = error.reason === ErrorReason.NOT_LEADER;
    return {
      type: "ended",
      code,
      notLeader: notLeader || isRefusedAsStandby,
      message: error.message,
    };
  }

  // --- time -------------------------------------------------------------------------------------

  #arm(): void {
    clearTimeout(this.#heartbeatTimer);
    const now = monotonicMs();
    // No server is left to hear heartbeats, but leases still run out (WP-24).
    this.#tickAt = this.isEnded ? this.#session.nextExpiry : this.#session.nextTick(now);
    if (this.#tickAt === Infinity) {
      return;
    }
    this.#beatIntervalMs = this.#session.beatIntervalMs;
    this.#heartbeatTimer = setTimeout(
      () => {
        if (this.#session.nextExpiry > monotonicMs()) {
          this.#onTick();
        } else {
          // Timers run before sockets are read, so a receipt that renews the lease may be waiting.
          setImmediate(() => {
            this.#onTick();
          });
        }
      },
      clamped(Math.ceil(this.#tickAt - now)),
    );
    if (this.isEnded) {
      this.#heartbeatTimer.unref(); // Only running handlers keep the program alive.
    }
  }

  #onTick(): void {
    const now = monotonicMs();
    const lateMs = now - this.#tickAt;
    if (lateMs > this.#beatIntervalMs) {
      const seconds = (lateMs / 1000).toFixed(1);
      this.#logger.warn(
        `the event loop was blocked: heartbeats are ${seconds} s late, leases may be lost; ` +
          "run handlers that compute in threads (cronoq/thread)",
      );
    }
    const expired = this.#session.tick(now);
    if (expired.length > 0) {
      this.#listener.stopAttempts(expired);
    }
    this.#arm();
  }

  /** Some attempt has new progress; it goes out with a heartbeat soon. */
  noteProgress(): void {
    if (this.#session.noteProgress()) {
      this.#arm();
    }
  }

  // --- stopping ---------------------------------------------------------------------------------

  /** RR-23: ends a pending delay, and fits the later ones into the drain. */
  limitDelays(drainEndsAt: number): void {
    this.#drainEndsAt = drainEndsAt;
    this.#isDelayStale = true;
    this.#wake();
  }

  /** Lets the connection end once the session owes the server nothing; returns at once. */
  close(): void {
    this.#isClosing = true;
    this.#wake();
  }

  /** Ends this side of the stream permanently; the server ends the other (WP-44). */
  halfClose(): void {
    this.isOver = true;
    this.#wake();
    if (this.isRegistering) {
      // A slow server reads the Register later, and must not take this end for a crash.
      this.#stream?.write({ message: { $case: "setSlots", value: { slots: 0 } } });
    }
    this.#stream?.end();
  }

  /** Ends everything now, whatever the session still owes. */
  abandon(): void {
    this.isOver = true;
    this.#wake();
    this.#stream?.cancel();
  }

  /** WP-46: closes a session whose stream broke, if there is one. */
  async sayGoodbye(timeoutMs: number): Promise<void> {
    if (this.#unclosed === undefined || !this.#session.wantsGoodbye) {
      return;
    }
    let channel: Channel;
    try {
      channel = this.#dial(this.#unclosed);
    } catch {
      return; // Its leases expire.
    }
    const stream: WorkStream = channel.exchange(WorkersService.work);
    const timer = setTimeout(() => {
      stream.cancel();
    }, timeoutMs);
    await new Promise((resolve) => {
      stream.on("error", () => undefined).on("status", resolve);
      stream.resume().end(this.#session.goodbye(monotonicMs()));
    });
    clearTimeout(timer);
    channel.close();
  }

  // --- journals and parents' outputs ------------------------------------------------------------

  /** WP-50: fetches the journal of a lease; waits out a broken connection. */
  async fetchJournal(run: RunningAttempt): Promise<JournalEntry[]> {
    const timeoutMs = this.#journalTimeoutMs;
    const endsAt = monotonicMs() + timeoutMs;
    try {
      return await this.#fetchJournalUntil(run, endsAt);
    } catch (error) {
      // gRPC's timer may end a little before ours.
      if (monotonicMs() + JOURNAL_PAUSE_MS >= endsAt) {
        const longerMs = Math.min(2 * timeoutMs, JOURNAL_TIMEOUT_MAX_MS);
        this.#journalTimeoutMs = Math.max(this.#journalTimeoutMs, longerMs);
      }
      throw error;
    }
  }

  async #fetchJournalUntil(
    { lease, signal }: RunningAttempt,
    endsAt: number,
  ): Promise<JournalEntry[]> {
    const request = { ...GetJournalRequest.create(), lease };
    while (monotonicMs() < endsAt) {
      // Before the resume, a new leader does not know that the lease is ours.
      if (this.#channel !== undefined && this.#session.isRegistered) {
        try {
          const bounds = { timeoutMs: endsAt - monotonicMs(), signal };
          const parts: JournalEntry[][] = [];
          for await (const part of this.#channel.stream(
            WorkersService.getJournal,
            request,
            bounds,
          )) {
            parts.push(part.entries);
          }
          return parts.flat();
        } catch (error) {
          if (!(error instanceof UnavailableError || error instanceof ExhaustedError)) {
            throw error;
          }
        }
      }
      await sleep(JOURNAL_PAUSE_MS, signal);
    }
    throw new UnavailableError("no server answered");
  }

  /** Fetches the output of a parent of a lease; waits out a broken connection. */
  async fetchOutput(lease: bigint, taskId: bigint): Promise<Output> {
    for (const pause of outputPauses(this.#session.ttlOf(lease))) {
      try {
        const bounds = { timeoutMs: OUTPUT_TIMEOUT_MS };
        const output = await this.#outputTurns.run(
          async () =>
            await this.#channel?.unary(WorkersService.getOutput, { lease, taskId }, bounds),
        );
        if (output !== undefined) {
          return output;
        }
      } catch (error) {
        if (!(error instanceof UnavailableError)) {
          throw error;
        }
        this.#logger.debug(`output of task ${taskId}: ${error.message}`);
      }
      if (this.isOver) {
        break; // The worker has stopped, and the pauses would keep its process alive.
      }
      await sleep(pause);
    }
    throw new UnavailableError(`no server answered for the output of task ${taskId}`);
  }
}

function mayBeTooLarge(status: StatusObject): boolean {
  const reason = callError(status, undefined).reason ?? ErrorReason.TOO_LARGE;
  return codeOf(status) === "RESOURCE_EXHAUSTED" && reason === ErrorReason.TOO_LARGE;
}
