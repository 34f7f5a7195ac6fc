/**
 * The state machine of a worker session: leases, reports and receipts, without IO.
 *
 * Rules WP-01 … of docs/internals/worker-protocol.md, cited below. A session outlives its streams:
 * reports keep their numbers and are kept until their receipt, leases are named in every resume.
 * Messages in, messages out: `write` is whatever puts a message on the present stream, in order.
 * Instants and durations are milliseconds of one monotonic clock, which the caller reads.
 */

import { randomBytes } from "node:crypto";

import { FAILURE_INFO_SINCE } from "../failure-info.js";
import { FeedWriter } from "../feeds/writer.js";
import type {
  Abort,
  Heartbeats,
  Lease,
  LeaseProgress,
  Receipt,
  Register,
  Registered,
  ServerMessage,
  Shutdown,
  WorkerMessage,
} from "../gen/cronoq/v1/workers.js";
import { MESSAGE_ROOM } from "../options.js";
import { joinCompletes, leasesOf } from "../transport/columns.js";
import { JOURNAL_DEFAULTS, type JournalLimits } from "./host.js";
import { failed, failedPermanently, type Outcome, type Recorded, triedStepsOf } from "./outcome.js";
import { hasFailureInfo, reportOf, roomOf, singleOf } from "./report.js";
import { PROGRESS_BYTES_MAX } from "./attempt.js";
import { RunningAttempt, Stop } from "./running-attempt.js";
import {
  estimateSize,
  giveUpLarge,
  giveUpNewer,
  split,
  STALLS_TO_GIVE_UP,
  STALLS_TO_SPLIT,
  type Unconfirmed,
} from "./unconfirmed.js";

export const PROTOCOL_VERSION = 8;
export const RECEIPTS_SINCE = 4; // Older servers have no batches, receipts or resume.
// Older servers charge the attempts that a closed session leaves unreported.
const LOST_REPORTS_SINCE = 8;
export const LEASE_TTL_MS = 30_000; // What a server that names none means.
const PROPOSED_TOKEN_BYTES = 16;
export const BEATS_PER_TTL = 3;
export const IDLE_BEAT_MS = 20_000; // Keepalive pings would end at a proxy.
const IDLE_BEATS_SINCE = 8;
export const PROGRESS_EVERY_MS = 1_000;
export const REPORTS_PER_MESSAGE = 500;
// On a slow link, a larger message of several reports could outlast their leases.
const SHARED_BYTES_MAX = 256 * 1024;
const REPORT_WINDOW = 4; // Messages without a receipt at which further reports are held.
const REPORT_HOLD_MAX_MS = 250;
const RECENT_MAX = 4096;
const REPORT_SIZE_MIN = 256 * 1024;
// What one lease takes in a heartbeat, at most, and the progress of one beside its data.
const LEASE_ROOM = 10;
const PROGRESS_ROOM = 64;

/** An attempt and how it ended. */
export type Ended = readonly [RunningAttempt, Outcome];

/** An attempt and a step that it has finished. */
export type Stepped = readonly [RunningAttempt, Recorded];

/** What one message of the server means for the worker. */
export interface Received {
  readonly begun: RunningAttempt[];
  readonly stopped: RunningAttempt[];
  shutdown: Shutdown | undefined;
}

/** One worker's session over all its streams. */
export class Session {
  readonly #register: Register;
  #write: ((message: WorkerMessage) => void) | undefined;
  #token: Uint8Array = new Uint8Array(0);
  /** Undefined once the server has answered. */
  #proposedToken: Uint8Array | undefined = randomBytes(PROPOSED_TOKEN_BYTES);
  #openings = 0n;
  #version = PROTOCOL_VERSION;
  /** Called once, when a server is too old for the code and details of a failure (WP-93). */
  onCodesLost: (() => void) | undefined;
  /** Called once, when a server does not prefetch although the worker asks for it (WP-100). */
  onPrefetchRefused: (() => void) | undefined;
  #ttlMs = LEASE_TTL_MS;
  /** The shortest TTL since the registration. */
  #reportTtlMs = LEASE_TTL_MS;
  #maxMessageBytes: number;
  readonly #attempts = new Map<bigint, RunningAttempt>();
  /** Leases that were reported, oldest first. */
  readonly #recent = new Set<bigint>();
  /** Reports messages without a receipt, by number. */
  readonly #sent = new Map<bigint, Unconfirmed[]>();
  /** Number of the oldest message that the server had not read at the last registration. */
  #head: bigint | undefined;
  #stalls = 0;
  #sawShutdown = false;
  #held: (Ended | Stepped)[] = [];
  #holdTimer: NodeJS.Timeout | undefined;
  #isHoldOver = false;
  #isCorked = false;
  #reportNumber = 0n;
  #confirmedNumber = 0n;
  #lastLease = 0n;
  #beatNumber = 0n;
  /** Heartbeats without receipt: number and when it was sent. */
  readonly #beats: { readonly number: bigint; readonly at: number }[] = [];
  #beatAt = 0;
  /** The last heartbeat that was not left out as needless. */
  #statedFrom = 0;
  #namedLast = false;
  #confirmedAt = 0;
  #openedAt = 0;
  #slots: number;
  #openingSlots = 0;
  #isDraining = false;
  #hasProgress = false;
  #hasColumns = false;
  #announceAboveBytes = 0;
  #isPrefetching = false;
  #subtaskVersion = 0;
  #journalLimits = JOURNAL_DEFAULTS;

  readonly feeds = new FeedWriter();
  /** Slots that the server granted. */
  granted = 0;
  isRegistered = false;
  /** True while this worker receives work (WP-03). */
  isServing = false;
  sawNotLeader = false;
  /** Called for a task whose report is replaced by a failure (WP-36, WP-90). */
  onUndelivered: ((taskId: bigint, message: string) => void) | undefined;

  constructor(register: Register, maxMessageBytes: number) {
    this.#register = register;
    this.#slots = register.slots;
    this.#maxMessageBytes = maxMessageBytes;
  }

  /** What the server allows of journal calls. */
  get limits(): Omit<JournalLimits, "stopping"> {
    return {
      version: this.#version,
      subtaskVersion: this.#subtaskVersion,
      maxOutputBytes: this.maxOutputBytes,
      ...this.#journalLimits,
    };
  }

  /** The most that one report may carry. */
  get maxOutputBytes(): number {
    return this.#maxMessageBytes - MESSAGE_ROOM;
  }

  // --- the stream -------------------------------------------------------------------------------

  /** Returns the first message of a new stream (WP-01, WP-30). */
  opening(now: number, declared: Partial<Register> = {}): WorkerMessage {
    return this.#opening(now, declared, this.#unconfirmedEnds());
  }

  /** The TTL of a lease in milliseconds; 0 once it is reported or lost. */
  ttlOf(lease: bigint): number {
    return this.#attempts.get(lease)?.ttlMs ?? 0;
  }

  /** WP-46: leaves out the leases that never started, so that they go back unused. */
  goodbye(now: number): WorkerMessage {
    const started = this.#unconfirmedEnds().filter(
      ({ report: { report } }) => !(report?.$case === "nack" && report.value.unstarted),
    );
    return this.#opening(now, {}, started);
  }

  #opening(now: number, declared: Partial<Register>, ended: Unconfirmed[]): WorkerMessage {
    this.#openedAt = now;
    this.sawNotLeader = false;
    const leases = [...this.#attempts.keys(), ...ended.map(({ lease }) => lease)];
    const number = (this.#openings += 1n);
    const resume =
      this.#token.length > 0 ? { sessionToken: this.#token, leases, number } : undefined;
    const proposal = this.#proposedToken && { sessionToken: this.#proposedToken, leases, number };
    // The server would fill the slots before a SetSlots could correct them.
    const slots = (this.#openingSlots = this.#slots);
    const value = { ...this.#register, ...declared, slots, resume, proposal };
    return { message: { $case: "register", value } };
  }

  /** Takes the server's acceptance and returns the attempts that it did not adopt. */
  registered(
    answer: Registered,
    write: (message: WorkerMessage) => void,
    now: number,
  ): RunningAttempt[] {
    this.#version = answer.protocolVersion === 0 ? 1 : answer.protocolVersion;
    this.#token = answer.sessionToken;
    this.#proposedToken = undefined;
    this.#ttlMs = answer.leaseTtlS === undefined ? LEASE_TTL_MS : answer.leaseTtlS * 1000;
    this.#reportTtlMs = this.#ttlMs;
    if (answer.maxMessageBytes > 0) {
      this.#maxMessageBytes = answer.maxMessageBytes;
    }
    this.#journalLimits = {
      maxJournalRows: answer.maxJournalRows || JOURNAL_DEFAULTS.maxJournalRows,
      maxJournalBytes: Number(answer.maxJournalBytes) || JOURNAL_DEFAULTS.maxJournalBytes,
    };
    this.granted = answer.slots;
    this.#hasColumns = answer.columns;
    this.#announceAboveBytes = answer.announceAboveBytes;
    this.#isPrefetching = this.#register.prefetch > 0 && answer.prefetch > 0;
    if (this.#register.prefetch > 0 && !this.#isPrefetching) {
      this.onPrefetchRefused?.();
      this.onPrefetchRefused = undefined;
    }
    // Version 7 announces its subtask options by a flag.
    this.#subtaskVersion = answer.sequences
      ? Math.max(this.#version, 7)
      : Math.min(this.#version, 6);
    this.#write = write;
    this.#confirmedAt = this.#openedAt;
    this.#beatAt = now;
    this.#statedFrom = now;
    this.#beats.length = 0;
    this.isRegistered = true;
    this.isServing = !this.#isDraining;
    const lost = this.#loseUnadopted(new Set(answer.adopted));
    if (answer.adopted.length === 0 && answer.reportsSeen === 0n) {
      this.#beginAnew();
    }
    this.#countStall(answer.reportsSeen);
    const resendsFeeds = this.#stalls < STALLS_TO_SPLIT;
    if (!resendsFeeds) {
      lost.push(...this.#repack(answer.reportsSeen));
    }
    this.feeds.connected(write, answer.feeds, resendsFeeds); // WP-63: ahead of the reports.
    this.#resendProgress(answer.adopted, now);
    this.#sendAgain(answer.reportsSeen);
    if (this.#isDraining || this.#slots !== this.#openingSlots) {
      this.#putSlots(); // WP-40
    }
    return lost;
  }

  /** WP-32: drops the leases that were not adopted; returns those still running. */
  #loseUnadopted(adopted: ReadonlySet<bigint>): RunningAttempt[] {
    const lost = [...this.#attempts.values()].filter((run) => !adopted.has(run.lease));
    const running = lost.filter((run) => run.stop === undefined);
    for (const run of lost) {
      run.requestStop(Stop.LOST);
      // Its id may come again, from a server that counts anew.
      this.#attempts.delete(run.lease);
      this.feeds.lose(run);
    }
    return running;
  }

  /** WP-34: the server may have restarted, so earlier lease ids mean nothing. */
  #beginAnew(): void {
    if (this.#confirmedNumber > 0n) {
      // It has: what it confirmed is gone, and with it every lease of these reports.
      this.#sent.clear();
      this.#confirmedNumber = 0n;
    }
    this.#recent.clear();
    this.#lastLease = 0n;
  }

  /** WP-36: a stream stalled if what it began with has still not been read. */
  #countStall(seen: bigint): void {
    const head = [...this.#sent.keys()].find((number) => number > seen);
    const hasStalled = (head !== undefined && head === this.#head) || this.feeds.isResendUnread;
    this.#stalls = hasStalled && !this.#sawShutdown ? this.#stalls + 1 : 0;
    this.#head = head;
    this.#sawShutdown = false;
  }

  /** WP-36: makes the unread messages smaller; returns the running attempts that it gave up. */
  #repack(seen: bigint): RunningAttempt[] {
    if (this.#head === undefined) {
      return [];
    }
    const messages = [...this.#sent].flatMap(([number, kept]) =>
      number > seen ? split(kept) : [],
    );
    this.#reportNumber = this.#head - 1n;
    for (const message of messages) {
      this.#sent.set(++this.#reportNumber, message);
    }
    const replaced = this.#stalls >= STALLS_TO_GIVE_UP ? giveUpLarge(messages) : [];
    if (replaced.length > 0) {
      this.#stalls = 0;
    }
    return this.#abandon(replaced);
  }

  /** Stops and returns the running attempts whose report was replaced by a failure. */
  #abandon(replaced: readonly [Unconfirmed, string][]): RunningAttempt[] {
    const lost: RunningAttempt[] = [];
    for (const [{ lease, taskId }, text] of replaced) {
      this.onUndelivered?.(taskId, text);
      const run = this.#attempts.get(lease);
      if (run !== undefined) {
        run.requestStop(Stop.LOST, text);
        this.#attempts.delete(lease);
        this.#remember(lease);
        lost.push(run);
      }
    }
    return lost;
  }

  /** WP-25: sends the progress that a broken stream or a former leader may have lost. */
  #resendProgress(leases: bigint[], now: number): void {
    if (this.#stalls > 0) {
      return;
    }
    const known = [...[...this.#sent.values()].flat(), ...this.#attempts.values()];
    const latest = new Map(known.map(({ lease, progress }) => [lease, progress]));
    const updates = leases
      .map((lease) => ({ lease, progress: latest.get(lease) }))
      .filter(({ progress }) => progress !== undefined);
    const room = this.#room - leases.length * LEASE_ROOM;
    const count = Math.max(1, Math.floor(room / (PROGRESS_BYTES_MAX + PROGRESS_ROOM)));
    while (updates.length > 0) {
      const [number, progress] = [++this.#beatNumber, updates.splice(0, count)];
      const value = { leases, progress, number, lastLease: this.#lastLease };
      this.#beats.push({ number, at: now });
      this.#write?.({ message: { $case: "heartbeats", value } });
    }
  }

  /** WP-33: everything the server has not read; it recognizes stale reports itself. */
  #sendAgain(seen: bigint): void {
    if (this.#version < RECEIPTS_SINCE) {
      this.#sent.clear();
      return;
    }
    for (const [number, message] of this.#sent) {
      if (number > seen) {
        this.#writeReports(number, message);
      } else {
        // Durable already; their receipt would come only with the next heartbeat.
        for (const kept of message) {
          kept.step?.onDurable();
          kept.step = undefined;
        }
      }
    }
  }

  /** The stream is gone: nothing is written until the next `registered`. */
  broken(): void {
    this.feeds.broken();
    this.#write = undefined;
    this.#flush();
    this.isRegistered = false;
    this.isServing = false;
  }

  /** Takes one message of the server. */
  receive(message: Partial<ServerMessage>, now: number): Received {
    const received: Received = { begun: [], stopped: [], shutdown: undefined };
    const content = message.message;
    let receipt = message.attachedReceipt;
    switch (content?.$case) {
      case "leases":
        this.#begin(content.value.leases, received, now);
        break;
      case "leaseColumns":
        this.#begin(leasesOf(content.value), received, now);
        break;
      case "receipt":
        receipt = content.value;
        break;
      case "lease":
        this.#begin([content.value], received, now);
        break;
      case "aborts":
        this.#abort(content.value.aborts, received);
        break;
      case "abort":
        this.#abort([content.value], received);
        break;
      case "shutdown":
        received.shutdown = content.value;
        this.#sawShutdown = true;
        this.sawNotLeader = content.value.notLeader;
        this.isServing = false;
        break;
      case "registered":
      case undefined:
        break; // A newer server's message: not for us.
    }
    if (receipt !== undefined) {
      this.#confirm(receipt);
      this.feeds.confirm(receipt);
      this.#flushUnlessAhead();
    }
    return received;
  }

  #begin(leases: readonly Lease[], received: Received, now: number): void {
    const late: Ended[] = [];
    for (const message of leases) {
      const { lease } = message;
      if (this.#attempts.has(lease) || this.#recent.has(lease)) {
        continue; // WP-12
      }
      if (lease > this.#lastLease) {
        this.#lastLease = lease;
      }
      const run = new RunningAttempt(message, now, this.#ttlMs);
      run.isPrefetched = this.#isPrefetching;
      this.#reportTtlMs = Math.min(this.#reportTtlMs, run.ttlMs);
      this.#attempts.set(lease, run);
      if (this.#isDraining) {
        late.push([run, run.unstarted("worker is stopping")]); // WP-41, WP-103
      } else {
        received.begun.push(run);
      }
    }
    this.#report(late);
  }

  #abort(aborts: readonly Abort[], received: Received): void {
    for (const abort of aborts) {
      const run = this.#attempts.get(abort.lease);
      if (run !== undefined && run.stop !== Stop.ABORTED) {
        run.requestStop(Stop.ABORTED, abort.reason); // WP-15
        received.stopped.push(run);
      }
    }
  }

  /** WP-22: reports are durable, and this heartbeat was read. */
  #confirm(receipt: Receipt): void {
    if (receipt.reports > this.#confirmedNumber) {
      this.#confirmedNumber = receipt.reports;
    }
    for (const [number, message] of this.#sent) {
      if (number > receipt.reports) {
        break; // Few entries: each is a message, not a task.
      }
      this.#sent.delete(number);
      for (const { step } of message) {
        step?.onDurable();
      }
    }
    let [beat] = this.#beats;
    const renewedAt = this.#openedAt + Number(receipt.renewedMs);
    while (beat !== undefined && (beat.number <= receipt.heartbeats || beat.at < renewedAt)) {
      this.#confirmedAt = Math.max(this.#confirmedAt, beat.at);
      this.#beats.shift();
      [beat] = this.#beats;
    }
  }

  // --- reports ----------------------------------------------------------------------------------

  /** Reports steps and how attempts ended, in as few messages as fit (WP-20, WP-21). */
  report(ended: readonly Ended[], now: number, steps: readonly Stepped[] = []): void {
    // WP-25: the last progress goes out before a step or report, in as many as it takes.
    while (
      this.#hasProgress &&
      this.#write !== undefined &&
      (ended.some(([run]) => run.progressIsNew) || steps.some(([run]) => run.progressIsNew))
    ) {
      this.#beat(now);
    }
    this.#held = [...this.#held, ...steps, ...ended];
    this.#flushUnlessAhead();
  }

  /** Holds reports until `uncork`. */
  cork(): void {
    this.#isCorked = true;
  }

  /** Lets reports go again; urgent ones also to a server that is behind. */
  uncork(isUrgent: boolean): void {
    this.#isCorked = false;
    this.#isHoldOver ||= isUrgent;
    this.#flushUnlessAhead();
  }

  /** WP-27: a server that is behind gets fewer, larger messages. */
  #flushUnlessAhead(): void {
    if (this.#isCorked && !this.#isDraining) {
      return;
    }
    const isAhead =
      this.#sent.size >= REPORT_WINDOW && this.#write !== undefined && !this.#isDraining;
    if (!isAhead || this.#isHoldOver || this.#held.length >= REPORTS_PER_MESSAGE) {
      this.#flush();
    } else if (this.#held.length > 0) {
      this.#holdTimer ??= setTimeout(() => {
        this.#holdTimer = undefined;
        this.#isHoldOver = true;
        this.#flushUnlessAhead();
      }, REPORT_HOLD_MAX_MS).unref();
    }
  }

  #flush(): void {
    clearTimeout(this.#holdTimer);
    this.#holdTimer = undefined;
    this.#isHoldOver = false;
    const held = this.#held.splice(0);
    this.feeds.hurry(held.map(([run, reported]) => [run, reported.type !== "recorded"])); // WP-60
    this.#report(held);
  }

  #report(updates: readonly (Ended | Stepped)[]): void {
    const room = Math.min(this.#room, SHARED_BYTES_MAX);
    let sent: Unconfirmed[] = [];
    let left = room;
    for (const [run, reported] of updates) {
      if (this.#attempts.get(run.lease) !== run) {
        continue; // Lost, or reported already by a stop that could not wait for it.
      }
      const outcome = reported.type === "recorded" ? reported : this.sendable(run, reported);
      const size = roomOf(outcome);
      if (sent.length > 0 && (size > left || sent.length >= REPORTS_PER_MESSAGE)) {
        this.#putReports(sent);
        sent = [];
        left = room;
      }
      const { lease, taskId } = run;
      const step = outcome.type === "recorded" ? outcome : undefined; // WP-51: the lease goes on.
      sent.push({ report: reportOf(lease, outcome), lease, taskId, step, progress: run.progress });
      left -= size;
      if (step === undefined) {
        this.#attempts.delete(lease);
        this.#remember(lease);
      }
    }
    if (sent.length > 0) {
      this.#putReports(sent);
    }
  }

  /** What a message of many parts may take. */
  get #room(): number {
    return Math.max(REPORT_SIZE_MIN, this.#maxMessageBytes) - MESSAGE_ROOM / 2;
  }

  /** Returns the outcome that is reported for an attempt's own. */
  sendable(run: RunningAttempt, outcome: Outcome): Outcome {
    if (outcome.type === "failed" && outcome.stillRunning === true) {
      return outcome;
    }
    if (run.stop === Stop.ABORTED) {
      return { type: "cancelled", reason: "", triedSteps: triedStepsOf(outcome) }; // WP-16: whatever its outcome.
    }
    const isRetryable = outcome.type === "failed" && !outcome.permanent && outcome.snoozed !== true;
    if (run.stop === Stop.STOPPED && isRetryable) {
      // WP-42. Whatever was thrown: each library has an error of its own for an aborted signal.
      return { ...failed(Stop.STOPPED), interrupted: true, triedSteps: outcome.triedSteps };
    }
    if (outcome.type === "completed") {
      const limit = this.maxOutputBytes;
      if (outcome.output.length > limit) {
        return failedPermanently(`output too large (${outcome.output.length} > ${limit})`); // WP-18
      }
    }
    return outcome;
  }

  #remember(lease: bigint): void {
    this.#recent.add(lease);
    if (this.#recent.size > RECENT_MAX) {
      const [oldest = 0n] = this.#recent;
      this.#recent.delete(oldest);
    }
  }

  #noteLostCodes(sent: readonly Unconfirmed[]): void {
    if (this.#version < FAILURE_INFO_SINCE && sent.some(({ report }) => hasFailureInfo(report))) {
      this.onCodesLost?.();
      this.onCodesLost = undefined;
    }
  }

  #putReports(sent: Unconfirmed[]): void {
    this.#noteLostCodes(sent);
    if (this.#version < RECEIPTS_SINCE) {
      for (const { report } of sent) {
        this.#write?.(singleOf(report));
      }
      return; // Forgotten once written: an old server cannot resume.
    }
    this.#reportNumber += 1n;
    const number = this.#reportNumber;
    this.#sent.set(number, sent);
    this.#writeReports(number, sent);
  }

  /** WP-71: reports are kept as rows, since the next server may not read columns. */
  #writeReports(number: bigint, message: Unconfirmed[]): void {
    this.#noteLostCodes(message);
    if (this.#write !== undefined && this.#subtaskVersion < PROTOCOL_VERSION) {
      this.#abandon(giveUpNewer(message, this.#subtaskVersion));
    }
    const rows = message.map(({ report }) => report);
    const reports = this.#hasColumns && rows.length > 1 ? joinCompletes(rows) : rows;
    const size = this.#announceAboveBytes > 0 ? estimateSize(message) : 0;
    if (size > this.#announceAboveBytes) {
      this.#write?.({ message: { $case: "nextMessageBytes", value: size } }); // WP-29
    }
    this.#write?.({ message: { $case: "reports", value: { reports, number } } });
  }

  // --- time -------------------------------------------------------------------------------------

  /** Takes note that some attempt has new progress; true if the next tick is due sooner for it. */
  noteProgress(): boolean {
    const isNews = !this.#hasProgress;
    this.#hasProgress = true;
    return isNews;
  }

  /** Returns when `tick` is to be called next. */
  nextTick(now: number): number {
    return Math.max(Math.min(this.#beatDue(), this.nextExpiry), now);
  }

  /** When the first lease runs out whose handler was not asked to stop; `Infinity` if there is none. */
  get nextExpiry(): number {
    let due = Infinity;
    for (const run of this.#attempts.values()) {
      if (run.stop === undefined) {
        due = Math.min(due, this.#expiresAt(run));
      }
    }
    return due;
  }

  /** Sends the heartbeat that is due and returns the attempts whose lease ran out (WP-24). */
  tick(now: number): RunningAttempt[] {
    const expired = [...this.#attempts.values()].filter(
      (run) => run.stop === undefined && this.#expiresAt(run) <= now,
    );
    for (const run of expired) {
      run.requestStop(Stop.EXPIRED);
    }
    if (this.#beatDue() <= now) {
      this.#beat(now);
    }
    return expired;
  }

  #beatDue(): number {
    const isSooner = this.#hasProgress && this.isRegistered;
    const due = Math.min(this.#beatAt + this.beatIntervalMs, this.#statedDue());
    return isSooner ? Math.min(due, this.#beatAt + PROGRESS_EVERY_MS) : due;
  }

  /** When the server expects a heartbeat also of an idle worker. */
  #statedDue(): number {
    const { heartbeatMs } = this.#register;
    const isExpected = this.#version >= IDLE_BEATS_SINCE && heartbeatMs > 0;
    return isExpected ? this.#statedFrom + heartbeatMs : Infinity;
  }

  /** Time between heartbeats: a third of the shortest lease. */
  get beatIntervalMs(): number {
    let ttlMs = this.#ttlMs;
    for (const run of this.#attempts.values()) {
      ttlMs = Math.min(ttlMs, run.ttlMs);
    }
    return ttlMs / BEATS_PER_TTL;
  }

  /** RR-03: the time left to reconnect without losing a lease; infinite if none is held. */
  timeLeftMs(now: number): number {
    // The server awaits a report for a TTL, of which an outage may take two thirds.
    let least = this.isSettled ? Infinity : this.#reportTtlMs / BEATS_PER_TTL;
    for (const run of this.#attempts.values()) {
      const left = this.#expiresAt(run) - now;
      if (left > 0) {
        least = Math.min(least, left);
      }
    }
    return least;
  }

  #expiresAt(run: RunningAttempt): number {
    // Our clock alone: the server granted no more than this.
    return Math.max(run.arrivedAt, this.#confirmedAt) + run.ttlMs;
  }

  /** WP-23: one message names every lease that runs. */
  #beat(now: number): void {
    this.#beatAt = now;
    const write = this.#write;
    if (write === undefined) {
      this.#statedFrom = now;
      return;
    }
    const named = [...this.#attempts.values()];
    if (this.#version < RECEIPTS_SINCE) {
      this.#hasProgress = false;
      for (const { lease } of named) {
        write({ message: { $case: "heartbeat", value: { lease } } });
      }
      this.#confirmedAt = now;
      return;
    }
    if (named.length === 0 && !this.#namedLast && now < this.#statedDue()) {
      this.#hasProgress = false;
      return; // Nothing runs and the server knows.
    }
    this.#namedLast = named.length > 0;
    this.#statedFrom = now;
    this.#beatNumber += 1n;
    const beat: Heartbeats = {
      leases: named.map((run) => run.lease),
      progress: this.#hasProgress ? newProgress(named, this.#room) : [],
      number: this.#beatNumber,
      lastLease: this.#lastLease,
    };
    // What did not fit goes with the next one.
    this.#hasProgress &&= named.some((run) => run.progressIsNew);
    this.#beats.push({ number: this.#beatNumber, at: now });
    write({ message: { $case: "heartbeats", value: beat } });
  }

  // --- stopping ---------------------------------------------------------------------------------

  /** WP-40: no more leases; what arrives late is given back. */
  drain(): void {
    if (!this.#isDraining) {
      this.#flush();
      this.#isDraining = true;
      this.isServing = false;
      this.#slots = 0;
      this.#putSlots();
    }
  }

  /** Changes how many attempts the server may send at once. */
  setSlots(slots: number): void {
    if (slots !== this.#slots && !this.#isDraining) {
      this.#slots = slots;
      this.#putSlots();
    }
  }

  #putSlots(): void {
    this.#write?.({ message: { $case: "setSlots", value: { slots: this.#slots } } });
  }

  /** WP-46: whether closing the session is better than letting its leases expire. */
  get wantsGoodbye(): boolean {
    return this.#version >= (this.isSettled ? RECEIPTS_SINCE : LOST_REPORTS_SINCE);
  }

  /** Marks every attempt that was not asked to stop yet, and returns them. */
  stopAttempts(reason: Stop): RunningAttempt[] {
    const stopped = [...this.#attempts.values()].filter((run) => run.stop === undefined);
    for (const run of stopped) {
      run.requestStop(reason);
    }
    return stopped;
  }

  /** Returns the attempts without a report. */
  openAttempts(): RunningAttempt[] {
    return [...this.#attempts.values()];
  }

  /** Returns the tasks whose report has no receipt yet. */
  unconfirmedTasks(): bigint[] {
    return this.#unconfirmedEnds().map(({ taskId }) => taskId);
  }

  #unconfirmedEnds(): Unconfirmed[] {
    return [...this.#sent.values()]
      .flat()
      .filter(({ report }) => report.report?.$case !== "record");
  }

  /** True when nothing runs and every report has its receipt. */
  get isSettled(): boolean {
    return this.#attempts.size === 0 && this.#sent.size === 0;
  }
}

/** The progress that the server has not heard of, as much as fits beside the leases. */
function newProgress(named: readonly RunningAttempt[], room: number): LeaseProgress[] {
  const updates: LeaseProgress[] = [];
  let left = room - named.length * LEASE_ROOM;
  for (const run of named) {
    if (run.progressIsNew && run.progress !== undefined) {
      left -= run.progress.data.length + PROGRESS_ROOM;
      if (left < 0 && updates.length > 0) {
        break;
      }
      run.progressIsNew = false;
      updates.push({ lease: run.lease, progress: run.progress });
    }
  }
  return updates;
}
