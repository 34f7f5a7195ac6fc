// Selecting rows of the task list, and acting on exactly those tasks.
import { useEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call } from "./api.js";
import { outcome } from "./bulk.js";
import { counted } from "./format.js";
import { useLoad } from "./hooks.js";
import { ENDED, isRedrivable } from "./links.js";
import { redriveTask } from "./redrive.js";
import { parentsFirst } from "./redrive-order.js";
import { Outages, SKIPS_NOTHING, waitsForTime } from "./reschedule.js";

const singly = (tasks) => tasks.map((task) => [task]);

// Tasks are started oldest first, so that sequences keep their order.
const oldestFirst = (tasks) => singly(tasks.toReversed());
const inRedriveOrder = async (tasks, isStopped) => singly(tasks.length > 1 ? await parentsFirst(tasks.toReversed(), isStopped) : tasks);

// A shard's tasks are cancelled in one call, so that the end of one does not start another.
function byShard(tasks) {
  const shardOf = (task) => BigInt(task.id) >> 56n;
  return [...new Set(tasks.map(shardOf))].map((shard) => tasks.filter((task) => shardOf(task) === shard));
}

async function cancelTogether(tasks) {
  const response = await call("/v1/bulk", { method: "POST", body: { action: "cancel", ids: tasks.map((task) => task.id) } });
  return { changed: tasks.filter((task) => response.cancelled_ids?.includes(task.id)) };
}

async function changeOne([task], action) {
  if (ENDED.includes(task.status)) await requireSameOutcome(task);
  const response = await (action.send?.(task.id) ?? call(`/v1/tasks/${task.id}${action.suffix}`, { method: action.method }));
  return { changed: response[action.flag] === false ? [] : [task], warnings: response.warnings, subtasks: response.redriven_subtasks };
}

const isUndoing = (task) => task.compensating || (task.starter && task.tags?.["cronoq.compensation"]);

const ACTIONS = [
  { verb: "Run", when: " now", past: "rescheduled", kind: "", method: "POST", suffix: "/reschedule", flag: "changed", appliesTo: waitsForTime, batches: oldestFirst, effect: SKIPS_NOTHING },
  { verb: "Redrive", past: "redriven", kind: "", send: redriveTask, flag: "redriven", appliesTo: isRedrivable, batches: inRedriveOrder, stopsAtOutage: true,
    effect: "They run again. A task with steps continues where it stopped." },
  { verb: "Cancel", past: "cancelled", kind: "danger", batches: byShard, change: cancelTogether, appliesTo: (task) => !ENDED.includes(task.status) && !isUndoing(task),
    whyNot: (task) => (task.starter ? "It is part of a compensation, or its status has changed." : CHANGED),
    effect: "They end, after their compensations if they have any. Running handlers are told to stop. Their other children are skipped, which can hold a sequence, or start if they wait for any end. Compensations are left to run; cancel one on its own page." },
  { verb: "Delete", past: "deleted", kind: "danger", method: "DELETE", suffix: "", flag: "deleted", appliesTo: (task) => ENDED.includes(task.status),
    effect: "They are deleted with their outputs, and any sequences that they hold are released. Any failed compensations, among them or of theirs, can no longer be redriven, so the effects that they should undo remain. This cannot be undone." },
];

const CHANGED = "Its status has changed.";

const isOutage = (error) => error.isTransient || error.status >= 500;

export const outcomeKey = (task) => `${task.status} ${task.attempt}`;

// Someone may have redriven an ended task since it was shown, and its new outcome must not be discarded unseen.
export async function requireSameOutcome(task) {
  // A plain error, because a failed read leaves no doubt about the change.
  const current = await call(`/v1/tasks/${task.id}`).catch((error) => { throw new Error(error.message, { cause: error }); });
  if (outcomeKey(current) !== outcomeKey(task)) throw new Error(CHANGED);
}

// While rows are selected, `page` stays as it was, so that no row moves away under the pointer.
// A new `key` drops the selection.
export function useSelection(key, livePage) {
  const [state, setState] = useState(null);
  const clear = () => setState(null);
  useEffect(() => clear, [key]);
  const { page, ids } = state?.key === key ? state : { page: livePage, ids: [] };
  function set(tasks, isSelected) {
    const changed = tasks.map((task) => task.id);
    const next = [...ids.filter((id) => !changed.includes(id)), ...(isSelected ? changed : [])];
    setState(next.length ? { key, page, ids: next } : null);
  }
  return { page, tasks: page?.tasks.filter((task) => ids.includes(task.id)) ?? [], set, clear };
}

// The table's column of check boxes.
export function selectColumn({ page, tasks, set }) {
  const isAll = tasks.length === page?.tasks.length;
  const all = html`<label><input type="checkbox" checked=${isAll} indeterminate=${tasks.length > 0 && !isAll}
    onChange=${() => set(page.tasks, !isAll)}/><span class="unseen">Select all on this page</span></label>`;
  return ["Select", (task) => html`<input type="checkbox" aria-label=${`Select task ${task.id}`} checked=${tasks.includes(task)}
    onChange=${({ target }) => set([task], target.checked)}/>`, "select bare", all];
}

const note = ([task, message]) => html`<p class="note warn"><b>${task.kind}</b> ${task.key ?? `#${task.id}`}: ${message}</p>`;

// A refused task is still tried, since the redrive of an earlier one may resolve its refusal.
const unchecked = (error) => ({ isUnchecked: true, warnings: [isOutage(error) ? "it could not be checked" : `alone it is refused: ${error.message}`] });

function RedriveWarnings({ tasks, checked }) {
  const [found] = useLoad("warnings", async (signal) => {
    const all = [];
    const withStarter = new Set();
    for (const task of tasks) {
      if (signal.aborted) break;
      const { warnings = [], redriven_subtasks: subtasks = [], isUnchecked = false } = await redriveTask(task.id, { isDryRun: true }).catch(unchecked);
      for (const id of subtasks) withStarter.add(id);
      all.push(...warnings.map((text) => [task, `${text}.`, isUnchecked]));
    }
    return all.filter(([task]) => !withStarter.has(task.id)).sort((a, b) => a[2] - b[2]);
  });
  useEffect(() => { if (found) checked(tasks); }, [found]);
  return html`<div>
    ${found?.length > 0 && tasks.length > 1 && html`<p class="dim">Each task was checked as if it were redriven alone.</p>`}
    ${found?.map(note) ?? html`<p class="dim">Checking…</p>`}
  </div>`;
}

export function SelectionActions({ selection, done }) {
  const [job, setJob] = useState(null);
  const [checked, setChecked] = useState(null);
  const box = useRef(null);
  // Identifies the open dialog, so that a later one does not resume a stopped action.
  const openTasks = useRef(null);
  const stop = () => { openTasks.current = null; };
  useEffect(() => stop, []);
  useEffect(() => {
    openTasks.current = job?.tasks;
    box.current?.showModal();
  }, [job?.tasks]);

  async function run() {
    const { action, tasks } = job;
    const result = { changed: 0, problems: [], warnings: [], isBusy: true };
    const show = () => setJob((shown) => (shown?.tasks === tasks ? { action, tasks, ...result } : shown));
    const { batches = singly, change = changeOne } = action;
    const withStarter = new Set();
    let hadOutage = false;
    let ordered = [];
    show();
    try {
      ordered = await batches(tasks, () => openTasks.current !== tasks);
    } catch (error) {
      result.problems = tasks.map((task) => [task, error.message]);
    }
    for (const [index, batch] of ordered.entries()) {
      if (withStarter.has(batch[0])) continue;
      if (openTasks.current !== tasks) break;
      result.isInterrupted = action.stopsAtOutage && hadOutage;
      if (result.isInterrupted) break;
      show();
      try {
        const { changed, warnings = [], subtasks = [] } = await change(batch, action);
        const along = ordered.slice(index + 1).flat().filter((task) => subtasks.includes(task.id) && !withStarter.has(task));
        for (const task of along) withStarter.add(task);
        result.changed += changed.length + along.length;
        for (const task of batch) if (!changed.includes(task)) result.problems.push([task, action.whyNot?.(task) ?? CHANGED]);
        for (const text of warnings) result.warnings.push([batch[0], `${text}.`]);
      } catch (error) {
        for (const task of batch) result.problems.push([task, error.message]);
        result.isUnknown ||= error.isOutcomeUnknown;
        hadOutage = isOutage(error.cause ?? error);
      }
    }
    result.isBusy = false;
    show();
    selection.clear();
    done();
  }

  // Escape acts like Stop, so that a partial change shows its outcome.
  function stopFirst(event) {
    if (job.isBusy && openTasks.current) event.preventDefault();
    stop();
  }

  const hasBegun = Boolean(job?.problems);
  return html`
    ${selection.tasks.length > 0 && html`<div class="row selection" role="group" aria-label="Selected tasks">
      <b>${selection.tasks.length} selected</b>
      ${ACTIONS.map((action) => {
        const tasks = selection.tasks.filter(action.appliesTo);
        return tasks.length > 0 && html`<button key=${action.verb} class=${action.kind} onClick=${() => setJob({ action, tasks })}>${action.verb} ${tasks.length}${action.when}</button>`;
      })}
      <button class="quiet" onClick=${selection.clear}>Clear</button>
    </div>`}
    ${job && html`<dialog ref=${box} aria-labelledby="selection-title" onCancel=${stopFirst} onClose=${() => setJob(null)}>
      <h2 id="selection-title">${job.action.verb} selected tasks${job.action.when}</h2>
      <p>${job.action.effect}</p>
      ${job.action.suffix === "/reschedule" && html`<${Outages} pools=${job.tasks.map((task) => task.pool)}/>`}
      ${job.action.send === redriveTask && !hasBegun && html`<${RedriveWarnings} tasks=${job.tasks} checked=${setChecked}/>`}
      <p role="status"><b>${hasBegun && outcome(job, job.tasks.length, job.action.past)}</b></p>
      ${job.problems?.map(note)}
      ${job.isInterrupted && html`<p class="note bad" role="alert">The later tasks were not ${job.action.past}, so that sequences keep their order.</p>`}
      ${job.warnings?.length > 0 && job.changed > 1 && html`<p class="dim">
        The tasks were ${job.action.past} one by one, so a later one may have resolved a warning below.</p>`}
      ${job.warnings?.map(note)}
      <div class="row">
        ${!hasBegun && html`<button key="go" class=${job.action.kind || "main"} disabled=${job.action.send === redriveTask && checked !== job.tasks} onClick=${run}>${job.action.verb} ${counted(job.tasks.length, "task")}${job.action.when}</button>`}
        <button key="close" autofocus onClick=${job.isBusy ? stop : () => box.current.close()}>${job.isBusy ? "Stop" : "Close"}</button>
      </div>
    </dialog>`}`;
}
