// A task's journal on a time axis, with a form for each signal that it waits for.
import { useEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call, randomId } from "./api.js";
import { Content, FailureInfo, Traceback, download, textOf } from "./content.js";
import { count, entryName, entryState, millis, seconds } from "./format.js";
import { ENDED, Link, Named, isRedrivable, to } from "./links.js";
import { Status, Time, Trouble, isRepeatedClick } from "./parts.js";
import { mayChange, useWho } from "./roles.js";
import { timeline } from "./timeline.js";

const LEVELS = { done: "good", failed: "bad", timed_out: "warn", lost: "quiet", open: "" };
const CONTENTS = { signal: "Payload", receive: "Payload", restart: "Payload" };
const PAGE = 100;

// Signals and restarts happen to a task; the other entries are calls of its handler.
const isCall = (entry) => !["signal", "restart"].includes(entry.kind);
const callName = (entry) => entry.first ?? entry.name;
const namespace = (entry) => (["step", "compensation"].includes(entry.kind) ? "step" : "wait");
// A step and a wait may share a name, which alone would mean both.
const redriveName = (entry, entries) => (entries.some((other) => isCall(other) && callName(other) === callName(entry) && namespace(other) !== namespace(entry))
  ? `${namespace(entry)}:${callName(entry)}` : callName(entry));
const isRegistration = (entry) => entry.kind === "compensation" && entry.state === "open" && !entry.task_id;

// From when to when an entry lasted, in milliseconds. An open one lasts until `endMs`.
function spanOf(entry, endMs) {
  const at = millis(entry.at_unix_ns);
  const from = entry.began_unix_ns && !isRegistration(entry) ? millis(entry.began_unix_ns) : null;
  const lasts = entry.state === "open" && isCall(entry) && entry.kind !== "step" && !isRegistration(entry);
  return { from: from ?? at, to: Math.max(from ?? at, lasts ? endMs : at), hasLength: lasts || from !== null, isWork: entry.kind === "step" };
}

function stateOf(entry, task) {
  const isLive = !ENDED.includes(task.status);
  if (entry.state !== "open") return entry.first && entry.state === "done" ? "won" : entryState(entry);
  if (entry.kind === "signal") return "unread";
  if (isRegistration(entry)) return isLive ? "registered" : task.status === "succeeded" ? "not needed" : "skipped";
  if (!isLive || (task.compensating && entry.kind !== "compensation")) return "abandoned";
  return { step: "to be retried", compensation: "running" }[entry.kind] ?? "waiting";
}

// `redrive(from)` opens the preview of a redrive.
export function Journal({ task, entries, omitted = 0, repaired, changed, redrive }) {
  const [most, setMost] = useState(PAGE);
  // By signal name. Kept here, since a form is gone once its wait has ended.
  const [signalErrors, setSignalErrors] = useState(new Map());
  const sent = (name, error) => { setSignalErrors((old) => new Map(old).set(name, error)); changed(); };
  // New entries do not push out one whose result is being read.
  const [list, shownFrom] = [useRef(null), useRef(Infinity)];
  const isRead = list.current?.querySelector("details[open]");
  const first = shownFrom.current = Math.min(Math.max(0, entries.length - most), isRead ? shownFrom.current : Infinity);
  const endMs = task.finished_unix_ns ? millis(task.finished_unix_ns) : Date.now();
  // An open wait for a signal has a form, and a failure may explain the task's, so they are shown however early they are.
  const failures = new Set(entries.filter((entry) => entry.state === "failed").slice(-PAGE));
  const rows = entries.flatMap((entry, number) => (number >= first || failures.has(entry) || (entry.kind === "receive" && entry.state === "open")
    ? [{ entry, number, ...spanOf(entry, endMs) }] : []))
    .sort((a, b) => a.from - b.from);
  const start = rows[0].from;
  const axis = timeline(rows);
  const mark = (share) => html`<span>+${seconds((axis.at(share) - start) / 1000)}</span>`;
  const canRedrive = mayChange(useWho()) && isRedrivable(task);
  // The earliest open wait takes a signal.
  const receivers = new Map(entries.filter((one) => one.kind === "receive" && one.state === "open").reverse().map((one) => [one.signal, one]));
  return html`<section class="card"><div class="head"><h2>Journal</h2>
      ${entries.some((one) => one.task_id) && html`<${Link} href=${to.tasks({ starter: task.id })}>All its subtasks<//>`}
      ${canRedrive && html`<button onClick=${() => redrive({ from_start: true })}>Redrive from the start</button>`}</div>
    ${first > 0 ? html`<button onClick=${() => setMost(entries.length - first + 5 * PAGE)}>Show earlier entries (${count(first)})</button>`
      : omitted > 0 && html`<p class="dim">${count(omitted)} earlier entries did not fit into the response.</p>`}
    ${axis.shortened.length > 0 && html`<p class="dim small">Long waits are shaded, and not drawn to scale.</p>`}
    <div class="axis" aria-hidden="true"><${Time} ns=${String(BigInt(start) * 1_000_000n)}/>${mark(0.5)}${mark(1)}</div>
    <ol class="journal" ref=${list}>${rows.map(({ entry, number, ...span }) => html`
      <${Entry} key=${isCall(entry) ? `${entry.kind}/${entryName(entry)}` : number} task=${task} entry=${entry} index=${omitted + number} span=${span} axis=${axis}
        receiver=${receivers.get(entry.signal)} isRepaired=${repaired.has(entry.task_id)}
        redrive=${canRedrive && isCall(entry) && (() => redrive({ from_entry: redriveName(entry, entries) }))} sent=${sent}/>`)}</ol>
    ${[...signalErrors].map(([name, error]) => error && html`<${SignalError} key=${name} error=${error}/>`)}
  </section>`;
}

function SignalError({ error }) {
  const box = useRef(null);
  useEffect(() => { box.current?.scrollIntoView({ block: "nearest" }); }, [error]);
  return html`<div ref=${box}><${Trouble} error=${error}/></div>`;
}

// The round ends keep an entry without a length visible.
function Bar({ span, axis }) {
  const place = (ms) => `${100 * axis.place(ms)}%`;
  return html`<svg class="bar" aria-hidden="true">
    ${axis.shortened.map(({ from, to: until }) => html`<rect class="shortened" x=${place(from)} width=${`${100 * (axis.place(until) - axis.place(from))}%`} height="100%"/>`)}
    ${[0, 25, 50, 75, 100].map((at) => html`<line class="tick" x1=${`${at}%`} x2=${`${at}%`} y1="0" y2="100%"/>`)}
    <line class="span" x1=${place(span.from)} x2=${place(span.to)} y1="50%" y2="50%"/></svg>`;
}

function Entry({ task, entry, index, span, axis, receiver, isRepaired, redrive, sent }) {
  const who = useWho();
  const state = isRepaired ? "repaired" : stateOf(entry, task);
  const level = ["registered", "not needed", "skipped", "abandoned", "cancelled", "repaired"].includes(state) ? "quiet" : LEVELS[entry.state];
  const facts = [
    entry.attempt > 0 && `attempt ${entry.attempt}`,
    entry.tries > 0 && `${entry.tries} ${entry.tries === 1 ? "try" : "tries"}`,
    entry.error_type,
    entry.content_omitted && (who.hide_contents ? "content hidden" : "content too large to show"),
  ].filter(Boolean);
  // A name returns after a restart, and the former wait's signal id would count as a duplicate.
  const waitKey = `${entry.attempt}/${entry.at_unix_ns}`;
  const lengthMs = span.to - span.from;
  return html`<li class=${level}>
    <div class="what">${entry.kind} <b>${entryName(entry)}</b> <span class=${`badge ${level}`}>${state}</span>
      ${span.hasLength && html` <span class="took">${lengthMs ? seconds(lengthMs / 1000) : "< 1 ms"}</span>`}</div>
    <${Bar} span=${span} axis=${axis}/>
    <div class="more">
      <span class="dim"><${Time} ns=${entry.began_unix_ns ?? entry.at_unix_ns}/>${facts.map((fact) => `, ${fact}`)}
        ${state === "waiting" && entry.limit_unix_ns && html`, ${entry.kind === "sleep" ? "wakes" : "times out"} <${Time} ns=${entry.limit_unix_ns} relative/>`}</span>
      ${entry.task_id && html`<span>task <${Named} of="task" name=${entry.task_id}/> ${entry.status && html`<${Status} of=${isRepaired ? "succeeded" : entry.status} isSuperseded=${entry.superseded_by}/>`}
        ${entry.superseded_by && html` by <${Named} of="task" name=${entry.superseded_by}/>`}</span>`}
      ${redrive && html`<button aria-label=${`Redrive from here: ${entry.kind} ${entryName(entry)}`} onClick=${redrive}>Redrive from here</button>`}
      ${entry.content_omitted && !who.hide_contents && html`<${OmittedContent} id=${task.id} entry=${entry} index=${index}/>`}
      ${textOf(entry, "content") && html`<details><summary>${CONTENTS[entry.kind] ?? "Result"}</summary><${Content} of=${entry} field="content"/></details>`}
    </div>
    ${entry.message && html`<${Traceback} text=${entry.message}/>`}
    <${FailureInfo} failure=${entry.failure}/>
    ${state === "waiting" && entry.kind === "receive" && mayChange(who) && (receiver === entry
      ? html`<${SignalForm} key=${waitKey} task=${task} wait=${entry} sent=${sent}/>`
      : html`<div class="more dim">The next signal ${entry.signal} goes to ${entryName(receiver)}, an earlier entry.</div>`)}
  </li>`;
}

function OmittedContent({ id, entry, index }) {
  const [error, setError] = useState(null);
  async function save() {
    setError(null);
    try {
      const { entries: [found] = [] } = await call(`/v1/tasks/${id}/detail?entry_index=${index}`);
      // A redrive, a restart or a received signal can move entries.
      if (["kind", "name", "at_unix_ns"].some((field) => found?.[field] !== entry[field])) throw new Error("The journal has changed. Try again.");
      if (found.content_omitted) throw new Error("The content exceeds the server's message limit.");
      download(found, "content");
    } catch (problem) {
      setError(problem);
    }
  }
  const label = `Download the ${CONTENTS[entry.kind] ? "payload" : "result"}`;
  return html`<button aria-label=${`${label} of ${entryName(entry)}`} onClick=${(event) => isRepeatedClick(event) || save()}>${label}</button>
    <${Trouble} error=${error}/>`;
}

async function hasEnded(task, wait) {
  const detail = await call(`/v1/tasks/${task.id}/detail`);
  const isIt = (one) => ["kind", "name", "first", "state", "at_unix_ns"].every((field) => one[field] === wait[field]);
  return !detail.entries?.some(isIt);
}

// Returns the server's response, or null if the wait has ended.
async function sendSignal(task, wait, id, payloadJson) {
  // The payload goes as typed, so that large numbers keep their digits.
  const post = (fields) => call(`/v1/tasks/${task.id}/signals`, {
    method: "POST",
    json: `{${payloadJson && `"payload":${payloadJson},`}${JSON.stringify({ name: wait.signal, id, ...fields }).slice(1)}`,
  });
  try {
    return await post({ wait: { name: wait.name, attempt: wait.attempt } });
  } catch (error) {
    if (error.reason === "wait_mismatch") return null;
    if (error.reason !== "unsupported") throw error;
    // A shard before protocol 8 has no such precondition.
    return (await hasEnded(task, wait)) ? null : post({});
  }
}

function SignalForm({ task, wait, sent }) {
  const name = wait.signal;
  const [signalId] = useState(() => `console-${randomId()}`);
  const tooLate = () => sent(name, new Error(`Signal ${name} was not sent${hasTried.current ? " again" : ""}, because the wait ${entryName(wait)} has ended. The journal shows how.${draft.current && ` You had typed: ${draft.current}`}`));
  const draft = useRef("");
  useEffect(() => () => draft.current && tooLate(), []);
  const hasTried = useRef(false);
  const [error, setError] = useState(null);
  async function send(event) {
    event.preventDefault();
    const text = new FormData(event.target).get("payload").trim();
    setError(null);
    try {
      if (text) JSON.parse(text);
      draft.current = "";
      const response = await sendSignal(task, wait, signalId, text);
      if (response) sent(name, response.duplicate && new Error(`Signal ${name} with ${text || "no payload"} was ignored, because an earlier try had arrived. The journal shows which.`));
      else tooLate();
    } catch (problem) {
      if (problem instanceof SyntaxError) setError(new Error(`The payload is not JSON: ${problem.message}`));
      else if (problem.isOutcomeUnknown) sent(name, new Error(`Signal ${name} for the wait ${entryName(wait)} may have arrived, so check the journal: ${problem.message}`));
      else sent(name, new Error(`Sending signal ${name} failed: ${problem.message}`));
    }
    hasTried.current ||= !draft.current;
  }
  // The next wait's form can appear under the pointer between the halves of a double click.
  const ignoreRepeat = (event) => isRepeatedClick(event) && event.preventDefault();
  return html`<form class="row" onSubmit=${send}>
    <label class="grow">Payload (JSON, optional)<textarea name="payload" rows="1" class="mono" autocapitalize="off" onInput=${({ target }) => { draft.current = target.value; }}></textarea></label>
    <button class="main" onClick=${ignoreRepeat}>Send signal ${name}</button>
  </form><${Trouble} error=${error}/>`;
}
