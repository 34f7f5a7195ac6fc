/** The options of a subtask that every server refuses; conformance/vectors/subtasks.json has them. */

import { Supersede, type TaskSpec } from "../gen/cronoq/v1/task.js";

const YEAR_S = 366 * 86_400;
const INSTANT_MAX = (1n << 63n) - 1n - 2n * BigInt(YEAR_S) * 1_000_000_000n;
const NAME = /^[\w.:-]{1,64}$/;
const RESOURCE_VALUE = /^[\w.-]{1,64}:\P{Cc}{1,256}$/u;
const TEXT = /^\P{Cc}{0,256}$/u;
const TRACE_VALUE = /^\P{Cc}{0,1024}$/u;

/** Says why every server would refuse a subtask or a compensation; undefined if one might not. */
export function subtaskProblem(spec: TaskSpec, kindDefaults: boolean): string | undefined {
  return [...rulesOf(spec), ...combinationsOf(spec, kindDefaults)].find(([holds]) => !holds)?.[1];
}

type Rule = readonly [holds: boolean, message: string];

function* rulesOf(spec: TaskSpec): Generator<Rule> {
  const { labels, pool, retry, tags, tenant } = spec;
  yield [spec.key === "" && spec.deps.length === 0, "a subtask has no key and no dependencies"];
  for (const [field, seconds = 0] of Object.entries({
    deadline_in_s: spec.deadlineInS,
    start_in_s: spec.startInS,
    tolerance_s: spec.toleranceS,
    duration_hint_s: spec.durationHintS,
    timeout_s: spec.timeoutS,
    delay_s: spec.delayS,
    expires_in_s: spec.expiresInS,
    max_delay_s: spec.maxDelayS,
    "retry.initial_backoff_s": retry?.initialBackoffS,
    "retry.max_backoff_s": retry?.maxBackoffS,
  })) {
    yield [seconds >= 0 && seconds <= YEAR_S, `${field}: must be from 0 to one year`];
  }
  for (const [field, ns = 0n] of Object.entries({
    deadline_unix_ns: spec.deadlineUnixNs,
    start_unix_ns: spec.startUnixNs,
    not_before_unix_ns: spec.notBeforeUnixNs,
  })) {
    yield [ns >= 0n && ns <= INSTANT_MAX, `${field}: must be from 1970 to April 2260`];
  }
  for (const [field, name] of Object.entries({ pool, tenant })) {
    yield [name === "" || NAME.test(name), `${field}: must match ${NAME.source}`];
  }
  for (const [field, text] of Object.entries({ kind: spec.kind, content_type: spec.contentType })) {
    yield [TEXT.test(text), `${field}: is too long or has a control character`];
  }
  for (const [field, pairs] of Object.entries({ tags, labels, trace_context: spec.traceContext })) {
    const valid = field === "trace_context" ? TRACE_VALUE : TEXT;
    yield [
      [...pairs].every(([name, value]) => name !== "" && TEXT.test(name) && valid.test(value)),
      `${field}: has an empty name, too long a text or a control character`,
    ];
  }
  yield [spec.traceContext.size <= 8, "trace_context: has more than 8 entries"];
  const multiplier = retry?.multiplier ?? 0;
  yield [multiplier >= 0 && multiplier <= 1e6, "retry.multiplier: must be from 0 to 1000000"];
  yield [!spec.sequence.includes("\0"), "sequence: contains NUL"];
  for (const [name, amount] of spec.resources) {
    const isNamed = NAME.test(name) || RESOURCE_VALUE.test(name);
    yield [isNamed && amount > 0, `resources: '${name}' has an invalid name or amount`];
  }
}

function* combinationsOf(spec: TaskSpec, kindDefaults: boolean): Generator<Rule> {
  const count = (...values: unknown[]): number => values.filter((it) => it !== undefined).length;
  const starts = count(spec.startInS, spec.startUnixNs);
  const delays = count(spec.delayS, spec.notBeforeUnixNs);
  const deadlines = count(spec.deadlineInS, spec.deadlineUnixNs);
  yield [deadlines < 2, "deadline_in_s: excludes deadline_unix_ns"];
  yield [starts < 2, "start_in_s: excludes start_unix_ns"];
  yield [delays < 2, "delay_s: excludes not_before_unix_ns"];
  // The kind may declare what an option needs, but a task with a fixed start gets no delay.
  const hasSequence = spec.sequence !== "" || kindDefaults;
  const supersedes = spec.supersede !== Supersede.UNSPECIFIED;
  yield [hasSequence || !supersedes, "supersede: needs a sequence"];
  yield [hasSequence || !spec.holdOnFailure, "hold_on_failure: needs a sequence"];
  if (spec.maxDelayS !== undefined) {
    yield [supersedes || kindDefaults, "max_delay_s: needs supersede"];
    yield [delays > 0 || (kindDefaults && starts === 0), "max_delay_s: needs a delay"];
    // A server compares rounded values.
    yield [(spec.delayS ?? 0) - spec.maxDelayS < 1e-6, "max_delay_s: is shorter than the delay"];
  }
}
