/** Encodes outcomes as reports, and bounds their size. */

import { FailureInfo } from "../gen/cronoq/v1/task.js";
import {
  type Fail,
  type Report,
  StepRecord,
  type WorkerMessage,
} from "../gen/cronoq/v1/workers.js";
import { cleanMessage, type Outcome, type Recorded } from "./outcome.js";

const REPORT_ROOM = 64; // Bytes around one report in its message.
const BYTES_PER_CHARACTER = 4; // More than UTF-8 needs for what is one character of a string.
const SNOOZE_REASON_MAX = 256;
const SNOOZE_COUNTS = "snoozed, but this server is too old for that, so the attempt counts";
const NO_DETAILS = {
  unhandledSteps: [],
  unhandledWaits: [],
  undecodableSignal: "",
  place: "",
  stepRetry: undefined,
};

/** WP-94: only a server that does not know snoozes shows the message. */
function snoozeOf(text: string): Pick<Fail, "message" | "snooze"> {
  const characters = Array.from(text.slice(0, 2 * SNOOZE_REASON_MAX));
  const reason = cleanMessage(characters.slice(0, SNOOZE_REASON_MAX).join(""));
  return { message: reason ? `${SNOOZE_COUNTS}: ${reason}` : SNOOZE_COUNTS, snooze: { reason } };
}

/** Returns an outcome as a report. */
export function reportOf(lease: bigint, outcome: Outcome | Recorded): Report {
  switch (outcome.type) {
    case "recorded":
      return { report: { $case: "record", value: outcome.record } };
    case "suspended":
      return {
        report: { $case: "suspend", value: { lease, waits: outcome.waits, first: outcome.first } },
      };
    case "restarted": {
      const { contentType, payload } = outcome;
      return { report: { $case: "restart", value: { lease, payload, contentType } } };
    }
    case "completed": {
      const { contentType, output } = outcome;
      return { report: { $case: "complete", value: { lease, output, contentType } } };
    }
    case "failed": {
      const { interrupted = false, permanent, retryAfterMs } = outcome;
      const message = cleanMessage(outcome.message);
      const retryAfterS = retryAfterMs === undefined ? undefined : retryAfterMs / 1000;
      const value = {
        ...NO_DETAILS,
        ...outcome.details,
        lease,
        message,
        permanent,
        retryAfterS,
        keepsBackoff: outcome.keepsBackoff ?? false,
        interrupted,
        stillRunning: outcome.stillRunning ?? false,
        triedSteps: outcome.triedSteps ?? [],
        failure: outcome.failure,
        snooze: undefined,
        ...(outcome.snoozed === true && snoozeOf(message)),
      };
      return { report: { $case: "fail", value } };
    }
    case "nacked":
      return {
        report: {
          $case: "nack",
          value: {
            lease,
            reason: cleanMessage(outcome.reason),
            unknownChange: outcome.unknownChange ?? "",
            unstarted: outcome.unstarted ?? false,
          },
        },
      };
    case "cancelled":
      return {
        report: {
          $case: "cancelled",
          value: {
            lease,
            reason: cleanMessage(outcome.reason),
            triedSteps: outcome.triedSteps ?? [],
          },
        },
      };
  }
}

/** Returns how many bytes an outcome takes in a message, at most. */
export function roomOf(outcome: Outcome | Recorded): number {
  switch (outcome.type) {
    case "recorded": {
      const { compensation, contentType, errorType, failure = "", name, output } = outcome.record;
      if (compensation !== undefined || outcome.record.failureInfo !== undefined) {
        return StepRecord.encode(outcome.record).finish().length + REPORT_ROOM;
      }
      const characters =
        name.length +
        failure.length +
        contentType.length +
        errorType.length +
        outcome.record.siblings.reduce((sum, sibling) => sum + sibling.length + 2, 0) +
        outcome.record.before.length;
      return output.length + BYTES_PER_CHARACTER * characters + 2 * REPORT_ROOM;
    }
    case "suspended":
      return outcome.size + REPORT_ROOM;
    case "completed":
      return outcome.output.length + outcome.contentType.length + REPORT_ROOM;
    case "restarted":
      return outcome.payload.length + outcome.contentType.length + REPORT_ROOM;
    case "failed": {
      const details = JSON.stringify([outcome.details, outcome.triedSteps]);
      const coded = outcome.failure
        ? FailureInfo.encode(outcome.failure).finish().length + REPORT_ROOM
        : 0;
      const snooze = outcome.snoozed === true ? SNOOZE_COUNTS.length + SNOOZE_REASON_MAX : 0;
      const characters = outcome.message.length + details.length + snooze;
      return BYTES_PER_CHARACTER * characters + coded + REPORT_ROOM;
    }
    case "nacked":
    case "cancelled":
      return BYTES_PER_CHARACTER * JSON.stringify(outcome).length + REPORT_ROOM;
  }
}

/** Whether a report has a failure's code or details. */
export function hasFailureInfo({ report }: Report): boolean {
  return report?.$case === "fail"
    ? report.value.failure !== undefined
    : report?.$case === "record" && report.value.failureInfo !== undefined;
}

/** Returns a report as the message that servers before version 4 know. */
export function singleOf({ report }: Report): WorkerMessage {
  const isNewer =
    report?.$case === "record" ||
    report?.$case === "suspend" ||
    report?.$case === "completes" ||
    report?.$case === "restart";
  return { message: isNewer ? undefined : report };
}
