// A task's journal as a timeline, with a form for each signal that it waits for.
import { useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call } from "./api.js";
import { Content, Traceback, textOf } from "./content.js";
import { count, words } from "./format.js";
import { ENDED, Named } from "./links.js";
import { Status, Time, Trouble } from "./parts.js";

const LEVELS = { done: "good", failed: "bad", timed_out: "warn", open: "" };
const PAGE = 100;

export function Journal({ task, entries, omitted = 0, changed }) {
  const [most, setMost] = useState(PAGE);
  const isLive = !ENDED.includes(task.status);
  const first = Math.max(0, entries.length - most);
  return html`<section class="card"><h2>Journal</h2>
    ${first > 0 ? html`<button onClick=${() => setMost(most + 5 * PAGE)}>Show earlier entries (${count(first)})</button>`
      : omitted > 0 && html`<p class="dim">${count(omitted)} earlier entries did not fit into the response.</p>`}
    <ol class="journal">${entries.slice(first).map((entry, index) => html`
      <${Entry} key=${entry.kind === "signal" ? first + index : `${entry.kind}/${entry.name}`} entry=${entry} isLive=${isLive}>
        ${isLive && entry.kind === "receive" && entry.state === "open" && html`<${SignalForm} id=${task.id} name=${entry.signal} sent=${changed}/>`}
      <//>`)}</ol>
  </section>`;
}

function Entry({ entry, isLive, children }) {
  const isOpen = entry.state === "open";
  const state = !isOpen ? words(entry.state) : entry.kind === "signal" ? "unread" : isLive ? "waiting" : "abandoned";
  return html`<li class=${LEVELS[entry.state]}>
    <div>${entry.kind} <b>${entry.name}</b> <span class=${`badge ${LEVELS[entry.state]}`}>${state}</span>
      ${entry.task_id && html` task <${Named} of="task" name=${entry.task_id}/> ${entry.status && html`<${Status} of=${entry.status}/>`}`}</div>
    <div class="dim"><${Time} ns=${entry.at_unix_ns}/>${entry.attempt > 0 && `, attempt ${entry.attempt}`}
      ${isOpen && isLive && entry.limit_unix_ns && html`, ${entry.kind === "sleep" ? "wakes" : "times out"} <${Time} ns=${entry.limit_unix_ns} relative/>`}
      ${entry.content_omitted && ", content too large to show"}</div>
    ${entry.message && html`<${Traceback} text=${entry.message}/>`}
    ${textOf(entry, "content") && html`<details><summary>${["signal", "receive"].includes(entry.kind) ? "Payload" : "Result"}</summary><${Content} of=${entry} field="content"/></details>`}
    ${children}
  </li>`;
}

function SignalForm({ id, name, sent }) {
  // One id per wait: a second click, or a retry after a lost answer, sends no second signal.
  const [signalId] = useState(() => `console-${crypto.getRandomValues(new Uint32Array(3)).join("-")}`);
  const [error, setError] = useState(null);
  async function send(event) {
    event.preventDefault();
    const text = new FormData(event.target).get("payload").trim();
    try {
      if (text) JSON.parse(text);
      // The payload goes as typed, so that large numbers keep their digits.
      const json = `{"name":${JSON.stringify(name)},"id":"${signalId}"${text && `,"payload":${text}`}}`;
      await call(`/v1/tasks/${id}/signals`, { method: "POST", json });
      setError(null);
      sent();
    } catch (problem) {
      setError(problem instanceof SyntaxError ? new Error(`The payload is not JSON: ${problem.message}`) : problem);
    }
  }
  return html`<form class="row" onSubmit=${send}>
    <label class="grow">Payload (JSON, optional)<textarea name="payload" rows="1" class="mono" autocapitalize="off"></textarea></label>
    <button class="main">Send signal ${name}</button>
  </form><${Trouble} error=${error}/>`;
}
