/** Replays that cannot follow their journal: it is nearly full, or the handler takes another path. */

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { EntryKind, EntryState, JournalEntry } from "../src/gen/cronoq/v1/task.js";
import type { Attempt } from "../src/index.js";
import { FakeHost } from "../src/testing/fake-host.js";
import { RunningAttempt } from "../src/worker/running-attempt.js";
import { makeLease } from "./scripted-server.js";

function entryOf(name: string, fields: Partial<JournalEntry> = {}): JournalEntry {
  const content = { content: Buffer.from("1"), contentType: "application/json" };
  const done = { kind: EntryKind.STEP, state: EntryState.DONE };
  return { ...JournalEntry.create(), name, ...done, ...content, ...fields };
}

function received(name: string, fields: Partial<JournalEntry> = {}): JournalEntry {
  return entryOf(name, { kind: EntryKind.RECEIVE, signal: "go", ...fields });
}

/** Runs one attempt, and returns its warnings. */
async function replay(
  entries: JournalEntry[],
  handler: (attempt: Attempt) => unknown,
  { rows = 0, bytes = 0 } = {},
): Promise<string[]> {
  const warnings: string[] = [];
  const host = new FakeHost({});
  Object.assign(host, { logger: { ...host.logger, warn: (text: string) => warnings.push(text) } });
  const journal = rows * host.limits.maxJournalRows;
  const journalBytes = BigInt(Math.round(bytes * host.limits.maxJournalBytes));
  const run = new RunningAttempt(makeLease(1, { entries, journal, journalBytes }), 0, Infinity);
  const outcome = await host.run((_, attempt) => handler(attempt), run);
  assert.notEqual(outcome.type, "failed");
  return warnings;
}

describe("the fill at the top of a replay", () => {
  const wakes = (count: number): JournalEntry[] =>
    Array.from({ length: count }, (_, n) => entryOf(`${n}`, { attempt: n + 1 }));
  const fillOf = async (entries: JournalEntry[], used: object): Promise<number> => {
    let fill = NaN;
    await replay(entries, (attempt) => (fill = attempt.journalFill), used);
    return fill;
  };

  for (const limit of ["rows", "bytes"]) {
    it(`shows once another wake could use up the ${limit}`, async () => {
      assert.equal(await fillOf(wakes(2), { [limit]: 0.5 }), 0);
      assert.equal(await fillOf(wakes(3), { [limit]: 0.75 }), 0.75);
    });
  }

  it("takes neither a restart's payload nor entries of unknown attempts for growth", async () => {
    const content = Buffer.from("1".repeat(12));
    const restart = entryOf("", { kind: EntryKind.RESTART, attempt: 9, content });
    assert.equal(await fillOf([restart, ...wakes(1)], { bytes: 0.75 }), 0);
    assert.equal(await fillOf([entryOf("a")], { rows: 0.75 }), 0);
  });
});

describe("a signal whose receive gets no call", () => {
  const entries = ["removed", "a", "b", "c"].map((name) => received(name));
  const restartAfter = (names: string[]): Promise<string[]> =>
    replay([...entries, received("late", { state: EntryState.FAILED })], async (attempt) => {
      for (const name of names) {
        await attempt.receive("go", { name });
      }
      await attempt.restart();
    });

  it("is named if a restart drops it", async () => {
    const [warning, ...others] = await restartAfter(["a"]);
    assert.match(warning ?? "", /2 signals \('b', 'c'\)/);
    assert.deepEqual(others, []);
  });

  it("is not named if the replay has passed it", async () => {
    assert.deepEqual(await restartAfter(["a", "b", "c"]), []);
  });

  it("is named if the receive has moved into or out of a first", async () => {
    const into = await replay([received("go")], (a) => a.first("race", [a.receive("go")]));
    assert.match(into.join(), /1 signal \('go'\)/);
    const outOf = await replay([received("go", { first: "race" })], (a) => a.receive("go"));
    assert.match(outOf.join(), /1 signal \('race'\)/);
  });

  it("does not concern a wait for another signal, or the next of a loop", async () => {
    const warnings = await replay([received("a"), received("b", { signal: "old" })], async (a) => {
      await a.receive("go", { name: "a" });
      await a.receive("go", { name: "next" });
    });
    assert.deepEqual(warnings, []);
  });
});
