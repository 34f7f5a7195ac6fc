/**
 * Lets queued tasks of other sequences pass a request that waits for room (SR-09 of
 * docs/internals/worker-protocol.md).
 */

import { monotonicMs } from "../util/clock.js";
import type { Caller } from "./calls.js";
import type { Part, PendingSubmit, Resend } from "./pending-submit.js";

// The pause after a bypass is this multiple of its duration, so that a long queue stays cheap.
const PAUSE_FACTOR = 10;
const PAUSE_MIN_MS = 50;
const PAUSE_MAX_MS = 1000;

type Pending = PendingSubmit<unknown>;

interface Lane<Member> {
  readonly queue: (Part<Member> & { size: number })[];
  open: Part<Member> | undefined;
}

/** By the name of a sequence, the tenants with a task that waits. */
type Held = Map<string, Set<string>>;

/** The name of a task's sequence; empty if it has none. */
function sequenceOf({ place, task: { spec } }: Pending): string {
  return spec.sequence || (place?.key.slice(spec.tenant.length + 1) ?? "");
}

function hold(held: Held, members: Iterable<Pending>): void {
  for (const member of members) {
    const name = sequenceOf(member);
    if (!member.isDone && name !== "") {
      held.set(name, (held.get(name) ?? new Set<string>()).add(member.task.spec.tenant));
    }
  }
}

/** An empty tenant matches every tenant, since the server may fill in the credential's. */
function isHeld(held: Held, member: Pending): boolean {
  const { tenant } = member.task.spec;
  const tenants = held.get(sequenceOf(member));
  return tenants !== undefined && (tenant === "" || tenants.has(tenant) || tenants.has(""));
}

/** Removes the tasks that may bypass, and holds the sequences of the others. */
function takeFree<Member extends Pending>(batch: Part<Member>, held: Held): Member[] {
  const members = batch.members.splice(0).filter((member) => !member.isDone);
  const staying = new Set<Member>();
  let hasDependent = false;
  for (const member of [...members].reverse()) {
    const hasDeps = member.task.spec.deps.length > 0;
    hasDependent ||= hasDeps;
    if (member.foundNoRoom || hasDeps || (hasDependent && member.isKeyed)) {
      staying.add(member);
    }
  }
  hold(held, staying);
  const free: Member[] = [];
  for (const member of members) {
    (staying.has(member) || isHeld(held, member) ? batch.members : free).push(member);
  }
  return free;
}

/** The bypass of one pool's sequenced requests. */
export class Bypass<Member extends Pending> {
  #nextAt = 0;

  constructor(
    readonly caller: Caller,
    readonly lane: Lane<Member>,
    readonly send: (part: Part<Member>) => Promise<Resend>,
    readonly onRoom: () => void,
  ) {}

  /** Runs until the parked call for `first` has ended; `rest` has the other tasks of its request. */
  async during(parked: Promise<unknown>, first: Member, rest: Member[]): Promise<void> {
    const call = { hasEnded: false, wake: (): void => undefined };
    const onEnd = (): void => {
      call.hasEnded = true;
      call.wake();
    };
    parked.then(onEnd, onEnd);
    while (!call.hasEnded) {
      const began = monotonicMs();
      if (began < this.#nextAt) {
        const woken = new Promise<void>((resolve) => (call.wake = resolve));
        const timer = setTimeout(call.wake, Math.ceil(this.#nextAt - began));
        await woken;
        clearTimeout(timer);
        continue;
      }
      const isDecided = await this.#tryQueued(first, rest);
      const pauseMs = isDecided ? (monotonicMs() - began) * PAUSE_FACTOR : PAUSE_MAX_MS;
      this.#nextAt = monotonicMs() + Math.min(Math.max(pauseMs, PAUSE_MIN_MS), PAUSE_MAX_MS);
    }
  }

  /** Tries the queued tasks that are first in their sequences; false after a failure. */
  async #tryQueued(first: Member, rest: Member[]): Promise<boolean> {
    if (!(await this.#findSequences([first]))) {
      return false;
    }
    const held: Held = new Map();
    hold(held, [first]);
    let isDecided = true;
    for (const batch of [undefined, ...this.lane.queue]) {
      const kept = { members: (batch?.members ?? rest).splice(0) };
      const free: Part<Member> = { members: [] };
      try {
        if (!(await this.#findSequences(kept.members))) {
          return false;
        }
        free.members = takeFree(kept, held);
        const resend = await this.send(free);
        isDecided &&= free.members.length === 0 || resend === "when_room";
        hold(held, free.members);
      } finally {
        const left = [...kept.members, ...free.members];
        if (batch === undefined) {
          left.forEach((member) => rest.push(member));
        } else {
          this.#putBack(batch, left);
        }
      }
    }
    return isDecided;
  }

  /** False if the sequence of a task stays unknown. */
  async #findSequences(members: readonly Member[]): Promise<boolean> {
    const isUnknown = ({ isDone, place }: Member): boolean => !isDone && place?.isUnknown === true;
    for (const { endsAt, place } of members.filter(isUnknown)) {
      await place?.mayHaveSequence(this.caller, endsAt);
    }
    const unknown = members.filter(isUnknown);
    unknown.forEach(({ place }) => place?.allowLookup());
    return unknown.length === 0;
  }

  /** Returns tasks to their queued request, before those that have joined it meanwhile. */
  #putBack(batch: Lane<Member>["queue"][number], members: Member[]): void {
    const { lane } = this;
    const count = members.length + batch.members.length;
    if (count > this.caller.settings.maxTasksPerBatch) {
      lane.queue.splice(lane.queue.indexOf(batch), 0, { members, size: batch.size });
    } else if (count > 0) {
      batch.members = [...members, ...batch.members];
    } else {
      lane.queue.splice(lane.queue.indexOf(batch), 1);
      if (batch === lane.open) {
        lane.open = undefined;
      }
      this.onRoom();
    }
  }
}
