/** The reports that a session keeps until their receipt, and their repair after stalls (WP-36). */

import { Report } from "../gen/cronoq/v1/workers.js";
import { needOfTaskSpec } from "../gen/needs.js";
import { needOfWaits, tooOld } from "../transport/versions.js";
import type { Progress } from "../views.js";
import { failedPermanently, type Recorded } from "./outcome.js";
import { reportOf } from "./report.js";

/** Stalled streams in a row from which messages are split, and from which reports are given up. */
export const STALLS_TO_SPLIT = 2;
export const STALLS_TO_GIVE_UP = 3;
const SPLIT_BYTES = 64 * 1024;

/** A report without a receipt. */
export interface Unconfirmed {
  readonly report: Report;
  readonly lease: bigint;
  readonly taskId: bigint;
  readonly progress?: Progress | undefined;
  /** The step that waits for the receipt, if any. */
  step: Recorded | undefined;
}

/** Splits a message into messages of at most 64 KiB or one report. */
export function split(message: readonly Unconfirmed[]): Unconfirmed[][] {
  const parts: Unconfirmed[][] = [];
  let room = -1;
  for (const kept of message) {
    const size = sizeOf(kept);
    if (size > room) {
      parts.push([]);
      room = SPLIT_BYTES;
    }
    parts.at(-1)?.push(kept);
    room -= size;
  }
  return parts;
}

/**
 * If the first message is one large report, replaces it and all that are at least as large with
 * permanent failures. Returns the replacements with their messages.
 */
export function giveUpLarge(messages: readonly Unconfirmed[][]): [Unconfirmed, string][] {
  const [[head, second] = []] = messages;
  const limit = head === undefined || second !== undefined ? 0 : sizeOf(head);
  const replaced: [Unconfirmed, string][] = [];
  for (const message of limit > SPLIT_BYTES ? messages : []) {
    message.forEach((kept, index) => {
      const size = sizeOf(kept);
      if (size >= limit) {
        const text =
          `report of ${size} bytes not delivered: the stream was cut each time it was sent; ` +
          "a proxy may limit the size of a request (nginx: set client_max_body_size 0), " +
          "or the link may be too slow for the keepalive timeout";
        const report = reportOf(kept.lease, failedPermanently(text));
        replaced.push([(message[index] = { ...kept, report, step: undefined }), text]);
      }
    });
  }
  return replaced;
}

/**
 * WP-90: replaces the reports that start a task which needs more than `version` with permanent
 * failures. Returns the replacements with their messages.
 */
export function giveUpNewer(message: Unconfirmed[], version: number): [Unconfirmed, string][] {
  const replaced: [Unconfirmed, string][] = [];
  message.forEach((kept, index) => {
    const content = kept.report.report;
    const need =
      content?.$case === "suspend"
        ? needOfWaits(content.value.waits)
        : needOfTaskSpec(content?.$case === "record" ? content.value.compensation : undefined);
    if (need.version > version) {
      const text = `unsupported: ${tooOld(need).message}`;
      const report = reportOf(kept.lease, failedPermanently(text));
      replaced.push([(message[index] = { ...kept, report, step: undefined }), text]);
    }
  });
  return replaced;
}

/** Estimates the bytes of a message, without encoding its results. */
export function estimateSize(message: readonly Unconfirmed[]): number {
  let size = 0;
  for (const kept of message) {
    const { report } = kept.report;
    size += report?.$case === "complete" ? report.value.output.length : sizeOf(kept);
  }
  return size;
}

function sizeOf({ report }: Unconfirmed): number {
  return Report.encode(report).finish().length;
}
