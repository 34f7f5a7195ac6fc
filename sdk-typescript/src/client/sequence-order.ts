/**
 * Keeps sequenced tasks in order through refusals and lost requests.
 *
 * A pool has one request with sequenced tasks in flight, its resends included, and those go on from
 * its front. So no task can overtake an earlier one of its sequence (SR-02 to SR-04 of
 * docs/internals/worker-protocol.md).
 */

import { type CronoqError, PredecessorRefusedError, QueueFullError } from "../errors.js";
import { isSequenced } from "../transport/convert.js";
import type { Caller } from "./calls.js";
import type { Part, PendingSubmit, Resend } from "./pending-submit.js";

// Bounds the first resend after a refusal. Otherwise a pool that makes room for one task at a time
// would be sent the rest of the request for each.
const RESEND_WINDOW = 32;

type Pending = PendingSubmit<unknown>;

/** The ways to reach a pool. */
export interface Sender<Member> {
  /** The most tasks in a request. */
  readonly countMax: number;
  /** Sends a request once. */
  send(part: Part<Member>): Promise<Resend>;
  /** Sends a task in a call that waits for room; true if it was admitted. */
  sendAlone(member: Member, rest: Member[]): Promise<boolean>;
  /** Waits out the next backoff. */
  pause(): Promise<void>;
}

/** Whether a task belongs to a sequence. */
export function hasSequence(member: Pending): boolean {
  return member.isOrdered || isSequenced(member.task.spec);
}

/** Marks the tasks that must stay in order, before they part. */
export async function findOrder(members: readonly Pending[], caller: Caller): Promise<void> {
  for (const member of members) {
    if (member.place !== undefined && !member.isDone && !hasSequence(member)) {
      member.isOrdered = await member.place.mayHaveSequence(caller, member.endsAt);
    }
  }
}

/** When a refused task is sent again in its place; undefined if its sequence does not ask for that. */
export function orderedResend(
  member: Pending,
  error: CronoqError,
  index: number,
): Resend | undefined {
  member.isOrdered ||= error instanceof PredecessorRefusedError || "has_children" in error.details;
  if (!hasSequence(member)) {
    return undefined;
  }
  if (error instanceof QueueFullError) {
    return "when_room";
  }
  return error instanceof PredecessorRefusedError && index > 0 ? "after_refusal" : undefined;
}

/** Sends a request, and then what is left of it, from the front. */
export async function sendInOrder<Member extends Pending>(
  members: readonly Member[],
  sender: Sender<Member>,
): Promise<void> {
  const left = [...members];
  let window = left.length;
  while (left.length > 0) {
    const part = { members: left.splice(0, window) };
    const resend = await sender.send(part);
    left.unshift(...part.members);
    if (part.members.length === 0 || resend === "now") {
      window = Math.min(2 * window, sender.countMax);
    } else if (resend === "smaller") {
      window = Math.ceil(part.members.length / 2);
    } else if (resend === "after_pause") {
      await sender.pause();
    } else {
      window = RESEND_WINDOW;
      if (resend === "when_room") {
        await admitFirst(left, sender);
      }
    }
  }
}

/** Sends tasks alone, from the front, until a full pool has admitted one. */
async function admitFirst<Member extends Pending>(
  left: Member[],
  sender: Sender<Member>,
): Promise<void> {
  const refusal = left.find((member) => member.refusal !== undefined)?.refusal;
  for (const member of left) {
    member.refusal = refusal;
  }
  let first = left.shift();
  while (first !== undefined && (first.isDone || !(await sender.sendAlone(first, left)))) {
    first = left.shift();
  }
}
