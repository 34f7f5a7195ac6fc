// Everything about one task.
import { useState } from "../lib/preact.js";
import { html } from "../markup.js";
import { call } from "../api.js";
import { Compensations, useCompensations } from "../compensation.js";
import { Content, Copy, FailureInfo, Traceback, textOf } from "../content.js";
import { attemptOf, between, counted, duration, lacks, nanos, pairs, seconds, words } from "../format.js";
import { exceptions } from "../frames.js";
import { useLoad, usePoll, useTitle } from "../hooks.js";
import { Journal } from "../journal.js";
import { ENDED, FAILURES, Link, Named, isRedrivable, to } from "../links.js";
import { LiveOutput, Log } from "../log.js";
import { Act, Status, Time, Trouble } from "../parts.js";
import { RedriveButton, RedriveDialog } from "../redrive.js";
import { RescheduleButtons } from "../reschedule.js";
import { outcomeKey, requireSameOutcome } from "../selection.js";
import { SequenceNote } from "../sequences.js";
import { Tags } from "../tables.js";
import { mayChange } from "../roles.js";

export function Task({ parts, who }) {
  const id = parts[1] ?? "";
  const [detail, error, again] = usePoll(`/v1/tasks/${encodeURIComponent(id)}/detail`, 2000);
  const [attempt, setAttempt] = useState(0);
  const [from, setFrom] = useState(null);
  const compensations = useCompensations(detail?.task, detail?.entries ?? []);
  useTitle(detail ? `${detail.task.kind} ${detail.task.key ?? id}` : `Task ${id}`, detail && words(detail.task.status));
  if (error?.reason === "data_damaged") return html`<${Damaged} id=${id} error=${error}/>`;
  if (!detail) return html`<${Title} id=${id}/><${Trouble} error=${error}/>`;
  const { task, spec, parents, children, entries = [] } = detail;
  const ended = ENDED.includes(task.status);
  const last = detail.attempts.at(-1);
  const isSnoozed = last?.outcome === "snoozed" && last.message === task.message;
  const isWaiting = Boolean(task.waiting_for?.length || detail.queue || task.next_run_unix_ns);
  const showLog = !who.tenant && !who.hide_contents && ((number) => { setAttempt(number); document.getElementById("log").focus(); });
  function cancelled(answer) {
    again();
    if (!answer.cancelled) throw new Error("Nothing was cancelled: by then the task had ended, or was compensating.");
  }
  return html`
    <div class="head"><${Title} id=${task.id} task=${task}/><div class="row">
      ${mayChange(who) && html`<${RescheduleButtons} task=${task} done=${again}/>`}
      ${(task.journal || task.starter) && mayChange(who) ? html`<button disabled=${!isRedrivable(task)} onClick=${() => setFrom({})}>Redrive</button>`
        : html`<${RedriveButton} disabled=${!isRedrivable(task)} id=${task.id} done=${again}/>`}
      <${Act} label="Cancel" confirm="Cancel the task" kind="danger" disabled=${ended || task.compensating} path=${`/v1/tasks/${task.id}/cancel`} done=${cancelled}
        ask=${`The task ends ${entries.some((one) => one.kind === "compensation") ? "after its compensations" : "now"}. A running handler is told to stop.${children.length > 0 ? " Children that need its success or its failure are skipped." : ""}${spec.hold_on_failure ? " A cancelled task does not hold its sequence." : ""}`}/>
      <${Delete} task=${task} hasChildren=${children.length > 0} owesCompensation=${compensations.isOwed} hasSubtasks=${entries.some((one) => one.kind === "subtask")}/>
    </div></div>
    <${Trouble} error=${error}/>
    ${from && html`<${RedriveDialog} id=${task.id} from=${from} done=${again} closed=${() => setFrom(null)}/>`}
    <${Compensations} task=${task} compensations=${compensations} changed=${again}/>
    ${task.sequence && html`<${SequenceNote} task=${task} changed=${again}/>`}
    ${isWaiting && html`<${Waiting} task=${task} spec=${spec} queue=${detail.queue}/>`}
    ${isSnoozed && html`<p class="note">Its handler has ${task.message}</p>`}
    ${task.message && !task.superseded_by && !isSnoozed && html`<${Failure} task=${task} signature=${detail.signature} attempts=${showLog ? detail.attempts : []}/>`}
    <div class="grid">
      <${About} task=${task} spec=${spec}/>
      <section class="card"><h2>Payload ${spec.content_type && html`<span class="badge tag">${spec.content_type}</span>`}</h2>
        ${who.hide_contents ? html`<p class="dim">Your credential hides payloads, outputs and logs.</p>` : html`<${Content} of=${spec} field="payload"/>`}
        ${task.output_available && html`<${Output} id=${task.id} key=${task.finished_unix_ns}/>`}</section>
    </div>
    ${entries.length > 0 && html`<${Journal} task=${task} entries=${entries} omitted=${detail.entries_omitted} repaired=${compensations.repaired} changed=${again} redrive=${setFrom}/>`}
    <${Attempts} task=${task} attempts=${detail.attempts} showLog=${showLog}/>
    ${task.attempt > 0 && !who.hide_contents && html`<${LiveOutput} task=${task}/>${showLog && html`<${Log} task=${task} attempt=${attempt} setAttempt=${setAttempt}/>`}`}
    ${parents.length + children.length > 0 && html`<section class="card graph"><h2>Dependencies</h2><${Graph} task=${task} parents=${parents} children=${children}/></section>`}`;
}

function Title({ id, task }) {
  return html`<div><p class="crumbs"><a href="#/tasks">Tasks</a> / <span class="mono">${id}</span></p>
    <h1>${task?.kind || "Task"} ${task && html`<span class="key">${task.key}</span> <${Status} of=${task.status} isSuperseded=${task.superseded_by}/>`}</h1></div>`;
}

// Empty unless the task is itself a compensation that ended without success.
function compensationWarning(task) {
  const name = task.starter && task.tags?.["cronoq.compensation"];
  if (!name || !isRedrivable(task)) return "";
  return ` Warning: this is the compensation ${name} of task ${task.starter}, and it has not succeeded. It cannot be redriven afterwards, so the effect that it should undo remains.`;
}

// The key closes the dialog if the task is redriven meanwhile.
function Delete({ task, hasChildren, owesCompensation, hasSubtasks }) {
  const unchecked = hasChildren ? " Its skipped children can then be redriven, however it ended." : "";
  const below = hasSubtasks ? " Its subtasks and their failed compensations cannot be redriven afterwards, so check them first." : "";
  const warning = owesCompensation ? " Warning: an effect of this task may not have been undone, and its failed or skipped compensations cannot be redriven afterwards. A compensation that is already pending or running is not stopped." : "";
  return html`<${Act} key=${outcomeKey(task)} label="Delete" kind="danger" method="DELETE" disabled=${!ENDED.includes(task.status)} path=${`/v1/tasks/${task.id}`}
    mayProceed=${() => requireSameOutcome(task).then(() => true)}
    done=${() => { location.hash = "#/tasks"; }} ask=${`The task and its output are deleted.${task.sequence ? " If it holds its sequence, that goes on." : ""}${unchecked}${below}${compensationWarning(task)}${warning}`}/>`;
}

// Its details cannot be read, but its state can.
function Damaged({ id, error }) {
  const [task] = usePoll(`/v1/tasks/${encodeURIComponent(id)}`, 0);
  return html`
    <div class="head"><${Title} id=${id} task=${task}/>${task && html`<${Delete} task=${task}/>`}</div>
    <${Trouble} error=${error}/>
    ${task?.message && html`<${Failure} task=${task} attempts=${[]}/>`}`;
}

function Waiting({ task, spec, queue }) {
  const mayExpire = spec.expires_in_s !== undefined && !task.attempt;
  const estimate = queue?.start_in_s ?? null;
  return html`<section class="card" aria-label="Why it waits"><h2>Why it waits</h2>
    ${task.waiting_for?.length > 0 && html`<p class="note warn">${lacks(task.waiting_for)}</p>`}
    ${task.next_run_unix_ns && html`<p>${task.status === "blocked" ? "Its earliest start is" : "It is due"} <${Time} ns=${task.next_run_unix_ns} relative/>, at <${Time} ns=${task.next_run_unix_ns}/>.</p>`}
    ${queue && html`<p>Ready for ${seconds(Math.ceil(queue.waited_s))}${queue.ahead > 0 && `, behind about ${counted(queue.ahead, "task")}`}.${" "}
      ${estimate === null ? "Its start cannot be estimated yet." : `At recent run times it starts in about ${seconds(Math.ceil(estimate))}${mayExpire ? ", unless it expires first" : ""}.`}${" "}
      <${Link} href=${to.tasks({ pool: task.pool, status: "running" })}>What runs in this pool<//></p>`}
  </section>`;
}

// A failed attempt's message is one line; its traceback, if any, is the last line of its log.
function useTraceback(task, attempt) {
  const hasFailed = attempt && attempt.outcome.startsWith("failed");
  const [page] = usePoll(hasFailed && `/v1/tasks/${task.id}/log?attempt=${attempt.number}&last=1`, 0);
  const line = page?.entries.at(-1);
  return line?.level === "error" && exceptions(line.text).some((one) => one.frames.length) ? line.text : null;
}

function Failure({ task, signature, attempts }) {
  const last = attempts.at(-1);
  const text = useTraceback(task, last?.message === task.message && last) ?? task.message;
  // A retry whose backoff is over is ready, and can stay so for long behind a limit.
  const alike = ["ready", "retrying"].includes(task.status) ? ["ready", "retrying"] : [task.status];
  const status = [...new Set([...FAILURES, ...alike])];
  const hasFailed = !["cancelled", "skipped"].includes(task.status);
  return html`<section class="card" aria-label="Error">
    <div class="head"><h2>${hasFailed ? "Error" : "Why it ended"}</h2>
      ${signature && html`<a href=${to.tasks({ kind: task.kind, signature, status })}>Others that ${hasFailed ? "failed" : "ended"} like this</a>`}
      <${Copy} text=${text} label="Copy error"/></div>
    <${Traceback} text=${text}/>
    <${FailureInfo} failure=${task.failure}/>
  </section>`;
}

// What is 0 is left to the pool.
function retryPolicy(retry) {
  return [
    retry.max_attempts && counted(retry.max_attempts, "attempt"),
    retry.initial_backoff_s && `first backoff ${seconds(retry.initial_backoff_s)}`,
    retry.multiplier && `multiplier ${retry.multiplier}`,
    retry.max_backoff_s && `longest backoff ${seconds(retry.max_backoff_s)}`,
    !retry.inherit_jitter && (retry.jitter ? "jitter" : "no jitter"),
  ].filter(Boolean).join(", ");
}

function About({ task, spec }) {
  const named = (of, name = task[of]) => name && html`<${Named} of=${of} name=${name} pool=${task.pool}/>`;
  const time = (ns) => ns && html`<${Time} ns=${ns}/> <span class="dim"><${Time} ns=${ns} relative/></span>`;
  const length = (value) => value !== undefined && seconds(value);
  const moment = (ns, afterS) => time(ns) || (length(afterS) && `${seconds(afterS)} after submission`);
  // The spec is the submitted one: a reschedule may have replaced its start, or a redrive dropped its expiry.
  const original = (value) => value && html`originally ${value}`;
  const start = moment(spec.start_unix_ns, spec.start_in_s);
  const { progress } = task;
  const facts = {
    Kind: named("kind"),
    Pool: named("pool"),
    Worker: named("worker"),
    Tenant: named("tenant"),
    Schedule: named("schedule"),
    "Subtask of": named("task", task.starter),
    Sequence: task.sequence && html`<${Link} href=${to.sequence(task)}>${task.sequence}<//>`,
    "Its head": named("task", task.sequence_head),
    Supersedes: { waiting: "the waiting task", all: "the waiting and the started task" }[spec.supersede],
    "On failure": spec.hold_on_failure && "holds its sequence",
    Key: task.key,
    Priority: task.priority,
    Attempt: attemptOf(task, " of "),
    "Attempts left": task.journal && !ENDED.includes(task.status) && `${task.max_attempts - task.attempt}, renewed by each wait`,
    Created: time(task.created_unix_ns),
    Started: time(task.started_unix_ns),
    Ended: time(task.finished_unix_ns),
    Duration: duration(task),
    Tags: pairs(task.tags).length && html`<${Tags} tags=${task.tags}/>`,
    Labels: pairs(task.labels).join(", "),
    Resources: pairs(spec.resources).length && Object.entries(spec.resources).map(([name, amount]) => html`<div>${amount} of ${named("resource", name)}</div>`),
    Timeout: length(spec.timeout_s),
    "Retry policy": spec.retry && retryPolicy(spec.retry),
    "Not before": original(moment(spec.not_before_unix_ns, spec.delay_s)),
    "Longest delay": length(spec.max_delay_s),
    "Fixed start": original(start),
    Tolerance: original(length(spec.tolerance_s)),
    "If late": original((start || spec.on_miss !== "run_late") && words(spec.on_miss ?? "run_late")),
    Deadline: moment(spec.deadline_unix_ns, spec.deadline_in_s),
    "Must start by": original(moment(null, spec.expires_in_s)),
    "Expected run time": length(spec.duration_hint_s),
    Trace: spec.trace_context?.traceparent?.split("-")[1],
    Progress: progress && `${progress.fraction === undefined ? "" : `${Math.min(Math.round(progress.fraction * 100), progress.fraction < 1 ? 99 : 100)} % `}${textOf(progress, "data")}`,
  };
  return html`<section class="card"><h2>About</h2><dl>${Object.entries(facts).filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl></section>`;
}

function Output({ id }) {
  const [result, error] = usePoll(`/v1/tasks/${id}/wait?timeout_s=0`, 0);
  return html`<h2>Output ${result?.content_type && html`<span class="badge tag">${result.content_type}</span>`}</h2>
    <${Trouble} error=${error}/>${result && html`<${Content} of=${result} field="output"/>`}`;
}

function Attempts({ task, attempts, showLog }) {
  const all = attempts.map((one) => ({ ...one, level: one.outcome === "snoozed" ? "" : "bad" })).reverse();
  if (["running", "succeeded"].includes(task.status) && task.started_unix_ns) {
    all.unshift({ number: task.attempt, worker: task.worker, outcome: task.status, level: "good",
      started_unix_ns: task.started_unix_ns, ended_unix_ns: task.finished_unix_ns ?? nanos(Date.now()) });
  }
  if (!all.length) return null;
  return html`<section class="card"><h2>Attempts</h2><div class="attempts">${all.map((one) => html`
    <${Attempt} key=${one.number} task=${task} one=${one} showLog=${showLog}/>`)}</div></section>`;
}

function Attempt({ task, one, showLog }) {
  const text = useTraceback(task, showLog && one) ?? one.message;
  return html`<article>
    <h3>Attempt ${one.number} <span class=${`badge ${one.level}`}>${words(one.outcome)}</span></h3>
    <p class="dim"><${Time} ns=${one.started_unix_ns}/>, for ${between(one.started_unix_ns, one.ended_unix_ns)} ${one.worker && html`on <${Named} of="worker" name=${one.worker} pool=${task.pool}/>`}</p>
    ${text && html`<${Traceback} text=${text}/>`}
    <div class="row">${showLog && html`<button aria-label=${`Log of attempt ${one.number}`} onClick=${() => showLog(one.number)}>Log</button>`}
      ${text && html`<${Copy} text=${text} label="Copy"/>`}</div>
  </article>`;
}

// One at a time, which leaves the browser's other connections to the page.
async function describeChildren(ids, signal) {
  const notes = [];
  for (const id of ids) {
    const child = await call(`/v1/tasks/${id}`, { signal }).catch(() => null);
    notes.push(child && `${words(child.status)}: ${child.kind}`);
  }
  return notes;
}

function Graph({ task, parents, children }) {
  // Of many parents, those that have not succeeded explain a wait or a skip.
  const rank = ({ status }) => (status === "succeeded" ? 2 : ENDED.includes(status) ? 0 : 1);
  const left = (parents.length > 12 ? parents.toSorted((a, b) => rank(a) - rank(b)) : parents).slice(0, 12);
  const right = children.slice(0, 12);
  const [notes] = useLoad(right.join(), (signal) => describeChildren(right, signal), 5000);
  const rows = Math.max(left.length, right.length, 1);
  const height = rows * 44 + 8;
  const y = (index, of) => ((index + 0.5) * (height - 8)) / of + 4;
  const box = (x, top, text, note, href, self) => html`
    <a href=${href}><rect class=${self ? "self" : ""} x=${x} y=${top - 18} width="200" height="36" rx="6"/>
    <text x=${x + 10} y=${top - 2}>${text}</text><text x=${x + 10} y=${top + 12} opacity=".75">${note}</text></a>`;
  const middle = y(0, 1);
  return html`<svg width="720" height=${height} role="group" aria-label="Parents and children of this task">
    ${left.map((one, index) => html`<path d=${`M200 ${y(index, left.length)} C230 ${y(index, left.length)} 230 ${middle} 260 ${middle}`}/>`)}
    ${right.map((_, index) => html`<path d=${`M460 ${middle} C490 ${middle} 490 ${y(index, right.length)} 520 ${y(index, right.length)}`}/>`)}
    ${left.map((one, index) => box(0, y(index, left.length), one.id ?? one.key, `${one.cond.replace("_", " ")}: ${one.status ?? (one.id ? "no longer known" : "key not found")}`, one.id ? `#/task/${one.id}` : `#/tasks?key=${encodeURIComponent(one.key)}`))}
    ${box(260, middle, task.id, task.status, `#/task/${task.id}`, true)}
    ${right.map((id, index) => box(520, y(index, right.length), id, notes?.[index] ?? "child", `#/task/${id}`))}
  </svg>
  ${ENDED.includes(task.status) && parents.some((one) => one.key) && html`<p class="dim">A key shows the task that has it now, which a redrive would wait for.</p>`}
  ${parents.length + children.length > left.length + right.length && html`<p class="dim">${parents.length} parents and ${children.length}${children.length === 100 ? " or more" : ""} children in all.</p>`}`;
}
