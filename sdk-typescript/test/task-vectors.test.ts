/** Checks `runTask` against the vectors that a real server passes too. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import {
  type Attempt,
  Cancel,
  Permanent,
  ReceiveTimeoutError,
  Reject,
  StepFailedError,
  SubtaskFailedError,
  type Wait,
} from "../src/index.js";
import { runTask } from "../src/testing.js";
import { vectorsOf } from "./fuzz.js";

interface Call {
  readonly op: string;
  readonly name?: string;
  readonly signal?: string;
  readonly kind?: string;
  readonly key?: string;
  readonly permanent?: boolean;
  readonly catch?: boolean;
  readonly reject?: boolean;
  readonly tries?: number;
  readonly seconds?: number;
  readonly calls?: readonly Call[];
}

interface Vector {
  readonly name: string;
  readonly calls: readonly Call[];
  readonly max_attempts?: number;
  readonly faults?: readonly string[];
  readonly signals?: Record<string, string[]>;
  readonly subtasks?: Record<string, string | null>;
  readonly subtask_errors?: Record<string, "retryable" | "cancel">;
  readonly expect: object;
}

const JOURNAL_ROWS = 10_000;
const CAUGHT = [
  [StepFailedError, "step failed"],
  [ReceiveTimeoutError, "timed out"],
] as const;
const SUBTASK_ERRORS = { retryable: new Error("a fault"), cancel: new Cancel("cancelled") };

function stringOf(value: unknown): string {
  return typeof value === "string" ? value : "";
}

function waitOf(attempt: Attempt, call: Call, beganMs: number): Wait<unknown> {
  const { key, name = "", op, seconds, signal = "" } = call;
  const timeoutMs = seconds === undefined ? undefined : seconds * 1000;
  if (op === "sleep") {
    return attempt.sleep(name, timeoutMs ?? 0);
  }
  if (op === "sleep_until") {
    return attempt.sleep(name, new Date(beganMs + (timeoutMs ?? 0)));
  }
  return op === "receive"
    ? attempt.receive(signal, { name, timeoutMs })
    : attempt.subtask(call.kind ?? name, name, { name, ...(key !== undefined && { key }) });
}

/** The handler of one vector, with what it has done in all attempts. */
class Program {
  readonly #beganMs = Date.now();
  readonly ran: string[] = [];
  readonly #calls: readonly Call[];
  readonly #faults: string[];

  constructor({ calls, faults = [] }: Vector) {
    this.#calls = calls;
    this.#faults = [...faults];
  }

  async handle(hasRestarted: boolean, attempt: Attempt): Promise<string[]> {
    const results: string[] = [];
    for (const call of this.#calls) {
      try {
        results.push(stringOf(await this.#call(attempt, call, hasRestarted)));
      } catch (error) {
        const caught =
          error instanceof SubtaskFailedError
            ? `subtask ${error.status}`
            : CAUGHT.find(([type]) => error instanceof type)?.[1];
        if (call.catch !== true || caught === undefined) {
          throw error;
        }
        results.push(caught);
      }
    }
    return results;
  }

  async #call(attempt: Attempt, call: Call, hasRestarted: boolean): Promise<unknown> {
    const { calls = [], key, name = "", tries } = call;
    const waits = calls.map((each) => waitOf(attempt, each, this.#beganMs));
    switch (call.op) {
      case "step": {
        const retry = tries === undefined ? undefined : { maxAttempts: tries };
        return await attempt.step(name, () => this.#step(attempt, name, call), { retry });
      }
      case "check":
        return this.#check(attempt, name, call.reject);
      case "number":
        return String(attempt.number);
      case "fail":
        throw new Permanent("failed");
      case "cancel":
        throw new Cancel("cancelled");
      case "compensate": {
        // The type has no key, but JavaScript can pass one.
        const spec = { kind: "compensation", key };
        await attempt.compensate(name, spec);
        return "";
      }
      case "restart":
        return hasRestarted ? "" : await attempt.restart(true);
      case "rows":
        return String(Math.round(attempt.journalFill * JOURNAL_ROWS));
      case "all":
        return (await attempt.all(waits)).map(stringOf).join(",");
      case "first": {
        const winner = await attempt.first(name, waits);
        return `${winner.name}=${stringOf(winner.value)}`;
      }
      default:
        return await waitOf(attempt, call, this.#beganMs);
    }
  }

  #check(attempt: Attempt, name: string, rejects = false): string {
    if (this.#faults[0] === name) {
      this.#faults.shift();
      if (rejects) {
        this.ran.push(`${name} rejected`);
        throw new Reject("a fault");
      }
      this.ran.push(attempt.isLast ? `${name} failed last` : `${name} failed`);
      throw new Error("a fault");
    }
    return name;
  }

  #step(attempt: Attempt, name: string, { permanent = false }: Call): string {
    this.ran.push(this.#check(attempt, name));
    if (permanent) {
      throw new Permanent("failed");
    }
    return name;
  }
}

describe("runTask with the shared vectors", () => {
  for (const vector of vectorsOf("tasks.json", 50) as readonly Vector[]) {
    it(vector.name, async () => {
      const program = new Program(vector);
      const subtasks = Object.entries(vector.subtasks ?? {}).map(
        ([kind, output]) => [kind, output ?? new Permanent("failed")] as const,
      );
      const errors = Object.entries(vector.subtask_errors ?? {}).map(
        ([kind, name]) => [kind, SUBTASK_ERRORS[name]] as const,
      );
      const run = await runTask(
        (hasRestarted, attempt) => program.handle(hasRestarted === true, attempt),
        false,
        {
          maxAttempts: vector.max_attempts,
          signals: vector.signals,
          subtasks: Object.fromEntries<unknown>([...subtasks, ...errors]),
        },
      );
      assert.deepEqual(
        {
          status: run.status,
          output: run.status === "succeeded" ? run.value() : null,
          ran: program.ran,
          subtasks: run.subtasks.map(({ name }) => name),
          compensations: run.compensations.map(({ name }) => name),
          ...("elapsed_s" in vector.expect && { elapsed_s: run.elapsedMs / 1000 }),
        },
        { output: null, ran: [], subtasks: [], compensations: [], ...vector.expect },
      );
    });
  }
});
