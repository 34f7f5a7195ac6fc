/**
 * Sends the submits to one pool as batched requests.
 *
 * A submit goes out at the next turn of the event loop, together with all that arrived by then for
 * its pool. Two requests of a pool may be in flight, more if they are full; what arrives meanwhile
 * forms the next ones, each bounded by count and by half a message. Every caller keeps its own
 * deadline, cancellation and outcome.
 *
 * Rules a change must keep: a caller that gave up before its request went out is not submitted; a
 * lost request is sent again only for tasks with a key, unless nothing was executed; a task for a
 * full pool is sent again alone, as a call that parks.
 *
 * Requests with sequenced tasks have a queue of their own in each pool; see sequence-order.ts.
 */

import {
  BatchTooLargeError,
  type CronoqError,
  DeadlineError,
  InternalError,
  QueueFullError,
  TooLargeError,
  UnavailableError,
  UnsupportedError,
} from "../errors.js";
import { SubmitMode, type SubmitOutcome, TasksService } from "../gen/cronoq/v1/tasks.js";
import { needOfTaskSpec } from "../gen/needs.js";
import { MESSAGE_ROOM } from "../options.js";
import type { TaskSpec } from "../spec.js";
import { writeSpec } from "../transport/convert.js";
import { statusError } from "../transport/status.js";
import {
  admittedOf,
  columnsOf,
  outcomesOf,
  rowsOf,
  TaskSplitter,
} from "../transport/submit-columns.js";
import { clamped, monotonicMs } from "../util/clock.js";
import { Bypass } from "./bypass.js";
import { BackoffSeries, type Caller, cronoqErrorOf, isLost, mayRepeat } from "./calls.js";
import { type Part, PendingSubmit, type Resend } from "./pending-submit.js";
import { findOrder, hasSequence, orderedResend, sendInOrder } from "./sequence-order.js";

export const IN_FLIGHT_MAX = 2;
/** Full requests gain nothing from waiting, and more of them keep a server busy during its commits. */
const FULL_IN_FLIGHT_MAX = 5;
// Calls that park for a full pool occupy the server each; the rest wait here in order.
const PARKED_MAX = 64;
// With less time left the answer may come too late, and a known refusal would become unknown.
const PARK_MIN_MS = 150;

/** A task in a request of its pool. */
export type Member = PendingSubmit<PoolBatcher>;

function needsLookup({ endsAt, isDone, place }: Member): boolean {
  return place?.needsLookup === true && !isDone && endsAt > monotonicMs();
}

/** The error of a task whose deadline passed in the queue. */
export function unsent(): DeadlineError {
  const text = "submit: the deadline passed before the task was sent";
  return new DeadlineError(text, { executed: false });
}

/** The error of a task that is not sent again; a transport's text does not say what to do. */
function withAdvice(error: CronoqError): CronoqError {
  if (!(error instanceof UnavailableError)) {
    return error;
  }
  const { message, reason, details, cause } = error;
  const text = `${message}; the task may exist: only a submit with a key is safe to repeat`;
  return new (error.constructor as typeof UnavailableError)(text, { reason, details, cause });
}

/** A request that is being filled. */
class Batch {
  members: Member[] = [];
  size = 0;
}

/** Requests that wait to be sent. */
class Lane {
  readonly queue: Batch[] = [];
  open: Batch | undefined;
  inFlight = 0;
  /** Requests in flight that wait in the order of a kind's sequence. Each parks a call. */
  setAside = 0;

  constructor(readonly isOrdered: boolean) {}
}

/** Joins the submits of one client to one pool into requests. */
export class PoolBatcher {
  readonly #caller: Caller;
  readonly #countMax: number;
  readonly #sizeMax: number;
  readonly #taskSizeMax: number;
  readonly #splitter = new TaskSplitter();
  readonly #lanes = [new Lane(false), new Lane(true)] as const;
  #isScheduled = false;
  readonly #parked: Member[] = [];
  #parkedCount = 0;
  #parkedBytes = 0;
  #knowsMany = true;
  #lastError: CronoqError | undefined;
  readonly #waiting = new Set<Member>();
  #expiry: NodeJS.Timeout | undefined;
  #expiresAt = Infinity;
  readonly #onRoom: () => void;
  readonly #bypass: Bypass<Member>;

  constructor(caller: Caller, onRoom: () => void) {
    this.#onRoom = onRoom;
    const { maxMessageBytes, maxTasksPerBatch } = caller.settings;
    this.#caller = caller;
    this.#bypass = this.#bypassFor(this.#lanes[1]);
    this.#countMax = maxTasksPerBatch;
    this.#sizeMax = maxMessageBytes / 2;
    this.#taskSizeMax = maxMessageBytes - MESSAGE_ROOM;
  }

  /** Requests that wait to be sent. Those that wait only to keep their order count as in flight. */
  get queued(): number {
    const [plain, ordered] = this.#lanes;
    const spare = ordered.inFlight === 0 ? 0 : FULL_IN_FLIGHT_MAX - 1;
    return plain.queue.length + Math.max(0, ordered.queue.length - spare);
  }

  /** Bytes of the tasks that wait for a call of their own. */
  get parkedBytes(): number {
    return this.#parkedBytes;
  }

  /** Whether nothing is in flight. */
  get isIdle(): boolean {
    return (
      this.#waiting.size === 0 &&
      this.queued === 0 &&
      this.#lanes.every((lane) => lane.inFlight === 0)
    );
  }

  /** Encodes a task and starts its deadline. */
  prepare(spec: TaskSpec, endsAt: number): Member {
    const message = writeSpec(spec, this.#caller.settings.codec);
    const task = this.#splitter.split(message, spec.skipKindDefaults !== true);
    if (task.size > this.#taskSizeMax) {
      throw new TooLargeError(`task too large (${task.size} > ${this.#taskSizeMax} bytes)`);
    }
    const member = new PendingSubmit<PoolBatcher>(this, task, (spec.key ?? "") !== "", endsAt);
    if (this.#waiting.size === 0) {
      this.#lastError = undefined; // It belongs to submits that have ended.
    }
    this.#expect(member);
    return member;
  }

  /** Puts tasks into one request: the open one if they all fit, or else a new one. */
  enqueue(members: readonly Member[]): void {
    const size = members.reduce((sum, member) => sum + member.size, 0);
    const batch = this.#batchFor(
      this.#lanes[members.some(hasSequence) ? 1 : 0],
      members.length,
      size,
    );
    for (const member of members) {
      batch.members.push(member);
    }
    batch.size += size;
    this.#schedule();
  }

  fitsRequest(count: number, size: number): boolean {
    return count <= this.#countMax && size <= this.#sizeMax;
  }

  #batchFor(lane: Lane, count: number, size: number): Batch {
    const { open } = lane;
    if (open !== undefined && this.fitsRequest(open.members.length + count, open.size + size)) {
      return open;
    }
    const batch = new Batch();
    lane.open = batch;
    lane.queue.push(batch);
    return batch;
  }

  // --- deadlines: one timer for all callers -----------------------------------------------------

  #expect(member: Member): void {
    this.#waiting.add(member);
    if (member.endsAt < this.#expiresAt) {
      this.#armExpiry(member.endsAt);
    }
  }

  #armExpiry(at: number): void {
    clearTimeout(this.#expiry);
    this.#expiresAt = at;
    this.#expiry = setTimeout(
      () => {
        this.#expire();
      },
      clamped(Math.ceil(at - monotonicMs())),
    );
    this.#expiry.unref(); // The calls under way keep the program alive.
  }

  #expire(): void {
    const now = monotonicMs();
    let next = Infinity;
    for (const member of this.#waiting) {
      if (member.isDone) {
        this.#waiting.delete(member);
      } else if (member.endsAt <= now) {
        this.#waiting.delete(member);
        member.fail(member.refusal ?? this.#expired(member));
      } else {
        next = Math.min(next, member.endsAt);
      }
    }
    this.#expiresAt = Infinity;
    if (next < Infinity) {
      this.#armExpiry(next);
    }
  }

  #expired({ mayExist }: Member): CronoqError {
    const lastError = this.#lastError;
    const executed = mayExist ? undefined : false;
    if (lastError === undefined) {
      return mayExist
        ? new DeadlineError("submit: the deadline passed, outcome unknown")
        : unsent();
    }
    const text = `submit: no server answered before the deadline: ${lastError.message}`;
    return new UnavailableError(text, { reason: lastError.reason, cause: lastError, executed });
  }

  /** Ends one caller's wait. */
  forget(member: Member, reason: unknown): void {
    this.#waiting.delete(member);
    member.fail(reason);
  }

  // --- requests ---------------------------------------------------------------------------------

  #maySend({ inFlight, setAside, isOrdered, queue: [next] }: Lane): boolean {
    if (next === undefined) {
      return false;
    }
    const isFull = next.members.length >= this.#countMax;
    const taken = inFlight - Math.min(setAside, PARKED_MAX);
    return taken < (isOrdered ? 1 : isFull ? FULL_IN_FLIGHT_MAX : IN_FLIGHT_MAX);
  }

  #schedule(): void {
    if (!this.#isScheduled && this.#lanes.some((lane) => this.#maySend(lane))) {
      this.#isScheduled = true;
      setImmediate(() => {
        this.#pump();
      });
    }
  }

  #pump(): void {
    this.#isScheduled = false;
    for (const lane of this.#lanes) {
      while (this.#maySend(lane)) {
        const batch = lane.queue.shift() ?? new Batch();
        if (batch === lane.open) {
          lane.open = undefined;
        }
        batch.members = batch.members.filter((member) => !member.isDone);
        if (batch.members.length > 0) {
          void this.#send(lane, batch);
        }
      }
    }
    this.#onRoom();
  }

  async #send(lane: Lane, batch: Batch): Promise<void> {
    const { members } = batch;
    lane.inFlight += 1;
    try {
      await (lane.isOrdered
        ? this.#sendInOrder(members, this.#bypass)
        : this.#sendUnordered(batch));
    } catch (error) {
      // A defect: those who wait must hear of it rather than wait for ever.
      members.forEach((member) => {
        member.fail(error);
      });
    } finally {
      lane.inFlight -= 1;
      this.#schedule();
    }
  }

  async #sendUnordered(batch: Batch): Promise<void> {
    const backoff = new BackoffSeries(this.#caller.settings);
    while (batch.members.length > 0) {
      const resend = this.#knowsMany ? await this.#try(batch) : "smaller";
      if (this.#knowsMany && batch.members.some(hasSequence)) {
        // It may wait long for room, so it gives up its place in the lane.
        const [lane] = this.#lanes;
        lane.setAside += 1;
        this.#schedule();
        const bypass = this.#bypassFor(new Lane(true)); // No queue waits for this request.
        await this.#sendInOrder(batch.members.splice(0), bypass).finally(() => {
          lane.setAside -= 1;
        });
      } else if (resend === "smaller") {
        // Each task may still fit alone.
        for (const member of batch.members.splice(0)) {
          this.#park(member);
        }
      } else if (resend === "after_pause" && batch.members.length > 0) {
        await this.#caller.pause(backoff.nextDelay(this.#lastError));
      }
    }
  }

  #bypassFor(lane: Lane): Bypass<Member> {
    return new Bypass<Member>(this.#caller, lane, (part) => this.#try(part), this.#onRoom);
  }

  #sendInOrder(members: readonly Member[], bypass: Bypass<Member>): Promise<void> {
    const backoff = new BackoffSeries(this.#caller.settings);
    return sendInOrder(members, {
      countMax: this.#countMax,
      send: (part) => this.#try(part),
      sendAlone: async (member, rest) => {
        const parked = this.#submitOne(member);
        await bypass.during(parked, member, rest);
        return await parked;
      },
      pause: () => this.#caller.pause(backoff.nextDelay(this.#lastError)),
    });
  }

  /** Sends once and leaves in the batch what has to be sent again. */
  async #try(batch: Part<Member>): Promise<Resend> {
    if (batch.members.some(needsLookup) && !(await this.#locateGaps(batch.members))) {
      return "after_pause";
    }
    const now = monotonicMs();
    for (const member of batch.members) {
      if (member.endsAt <= now) {
        this.forget(member, member.refusal ?? this.#expired(member));
      } else {
        this.#refuseIfBehindGap(member);
      }
    }
    batch.members = batch.members.filter((member) => !member.isDone);
    if (batch.members.length === 0) {
      return "now";
    }
    const last = batch.members.reduce((end, { endsAt }) => Math.max(end, endsAt), now);
    for (const member of batch.members) {
      member.mayExist = true;
      member.refusal = undefined;
    }
    let outcomes: SubmitOutcome[];
    try {
      outcomes = await this.#submitMany(batch, last);
    } catch (thrown) {
      const error = cronoqErrorOf(thrown);
      if (error instanceof UnsupportedError) {
        this.#unsupported(batch, error);
        return "now";
      }
      if (error instanceof DeadlineError) {
        // What stood in the way, if anything did, says more than that the time is up.
        for (const member of batch.members.splice(0)) {
          this.forget(member, this.#expired(member));
        }
        return "now";
      }
      const isTooLarge = error instanceof TooLargeError || error instanceof BatchTooLargeError;
      if (isTooLarge && batch.members.length > 1) {
        // The server's limits are lower than this client's.
        await findOrder(batch.members, this.#caller);
        return "smaller";
      }
      this.#lastError = error instanceof UnavailableError ? error : undefined;
      const final = withAdvice(error);
      batch.members = batch.members.filter((member) => this.#keeps(member, error, final));
      return "after_pause";
    }
    this.#lastError = undefined;
    return await this.#settle(batch, outcomes);
  }

  /** Looks up what decides whether tasks may pass a failed one; false if that is still unknown. */
  async #locateGaps(members: readonly Member[]): Promise<boolean> {
    for (const member of members) {
      if (needsLookup(member)) {
        const error = await member.place?.pool.lookUp(this.#caller, member.endsAt - monotonicMs());
        if (error instanceof UnavailableError) {
          this.#lastError = error;
          for (const one of members) {
            if (needsLookup(one) && !mayRepeat(error, one.isKeyed)) {
              this.forget(one, error); // Its submit would not have waited out this outage either.
            }
          }
        }
        if (error !== undefined) {
          return !members.some(needsLookup);
        }
      }
    }
    return true;
  }

  #refuseIfBehindGap(member: Member): boolean {
    const refusal = member.place?.refusal();
    if (refusal !== undefined) {
      this.forget(member, refusal);
    }
    return refusal !== undefined;
  }

  /** Fails the tasks that the server is too old for, and leaves the others to be sent again. */
  #unsupported(batch: Part<Member>, error: UnsupportedError): void {
    // A server that lacks a call without a version in its path is older than 7.
    const version = Number(error.details.protocol ?? 7);
    const newer = batch.members.filter(({ task }) => needOfTaskSpec(task.spec).version >= version);
    for (const member of newer) {
      this.forget(member, error);
    }
    if (newer.length === 0) {
      this.#knowsMany = false;
      for (const member of batch.members.splice(0)) {
        this.#park(member);
      }
    }
  }

  #submitMany(batch: Part<Member>, endsAt: number): Promise<SubmitOutcome[]> {
    const { connection } = this.#caller;
    const tasks = batch.members.map((member) => member.task);
    const bounds = { timeoutMs: endsAt - monotonicMs() };
    const { submitMany, submitTasks } = TasksService;
    return this.#caller.submitEitherWay(
      tasks,
      async () =>
        outcomesOf(await connection.unary(submitTasks, columnsOf(tasks, SubmitMode.MANY), bounds)),
      async () => (await connection.unary(submitMany, rowsOf(tasks), bounds)).outcomes,
    );
  }

  /** Whether a member's task is sent again; it fails otherwise. */
  #keeps(member: Member, error: CronoqError, final = error): boolean {
    const isRepeated = mayRepeat(error, member.isKeyed);
    if (isRepeated) {
      member.mayExist = member.isKeyed; // Without a key, only the unexecuted is repeated.
      member.wasLost ||= isLost(error);
    } else {
      this.forget(member, final);
    }
    return isRepeated;
  }

  async #settle(batch: Part<Member>, outcomes: readonly SubmitOutcome[]): Promise<Resend> {
    const again: Member[] = [];
    const needs = new Set<Resend>();
    for (const [index, member] of batch.members.entries()) {
      const outcome = outcomes[index]?.outcome;
      if (outcome?.$case === "response") {
        this.#waiting.delete(member);
        member.settle({ id: outcome.value.id, duplicate: outcome.value.duplicate });
        continue;
      }
      const error = statusError(outcome?.value, `tasks[${index}].`);
      const isFull = error instanceof QueueFullError;
      member.refusal = isFull ? error : undefined;
      member.foundNoRoom = isFull;
      if (isFull) {
        await findOrder([member], this.#caller);
      }
      const inOrder = orderedResend(member, error, index);
      if (inOrder !== undefined) {
        member.mayExist = member.isKeyed;
        again.push(member);
        needs.add(inOrder);
      } else if (isFull && !("no_wait" in error.details)) {
        this.#park(member);
      } else if (this.#keeps(member, error)) {
        again.push(member);
        needs.add("after_pause");
      }
    }
    batch.members = again;
    return (
      (["after_pause", "when_room"] as const).find((need) => needs.has(need)) ?? "after_refusal"
    );
  }

  // --- tasks for full pools, and servers without batches -----------------------------------

  #park(member: Member): void {
    this.#parked.push(member);
    this.#parkedBytes += member.size;
    if (this.#parkedCount < PARKED_MAX) {
      this.#parkedCount += 1;
      void this.#submitParked();
    }
  }

  /** Sends parked tasks one after the other until none is left. */
  async #submitParked(): Promise<void> {
    let member = this.#parked.shift();
    while (member !== undefined) {
      this.#parkedBytes -= member.size;
      this.#onRoom();
      if (!member.isDone) {
        await this.#submitOne(member);
      }
      member = this.#parked.shift();
    }
    this.#parkedCount -= 1;
  }

  /** Sends a task in a call that waits for room; true if it was admitted. */
  async #submitOne(member: Member): Promise<boolean> {
    const backoff = new BackoffSeries(this.#caller.settings);
    while (needsLookup(member) && !(await this.#locateGaps([member]))) {
      // A client that closes has failed the task.
      await this.#caller.pause(backoff.nextDelay(this.#lastError)).catch(() => undefined);
    }
    if (member.endsAt <= monotonicMs()) {
      this.forget(member, member.refusal ?? this.#expired(member));
    }
    if (member.isDone || this.#refuseIfBehindGap(member)) {
      return false;
    }
    if (member.refusal !== undefined && member.endsAt - monotonicMs() < PARK_MIN_MS) {
      this.forget(member, member.refusal);
      return false;
    }
    member.refusal = undefined;
    member.mayExist = true;
    const { task } = member;
    // A caller that gives up takes its parked call with it.
    const plan = { idempotent: member.isKeyed, endsAt: member.endsAt, signal: member.signal };
    const { submit, submitTasks } = TasksService;
    const row = { task: task.spec, wait: false, kindDefaults: task.kindDefaults };
    try {
      const [response] = await this.#caller.submitEitherWay(
        [task],
        async () =>
          admittedOf(await this.#caller.call(submitTasks, columnsOf([task], SubmitMode.ONE), plan)),
        async () => [await this.#caller.call(submit, row, plan)],
      );
      if (response === undefined) {
        throw new InternalError("the server's response has no task");
      }
      this.#waiting.delete(member);
      member.settle(response);
      return true;
    } catch (error) {
      this.forget(member, error);
      return false;
    }
  }

  /** Ends all that is in flight. */
  close(reason: unknown): void {
    clearTimeout(this.#expiry);
    for (const member of this.#waiting) {
      this.forget(member, reason);
    }
  }
}
