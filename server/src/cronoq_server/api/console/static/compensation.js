// What a task's page says while it compensates, and when a compensation has failed or was skipped.
import { useRef } from "./lib/preact.js";
import { html } from "./markup.js";
import { call } from "./api.js";
import { Traceback } from "./content.js";
import { counted } from "./format.js";
import { useLoad, usePoll } from "./hooks.js";
import { Named, isRedrivable } from "./links.js";
import { Act, Status } from "./parts.js";
import { RedriveButton } from "./redrive.js";

const SHOWN = 5;

// The tasks of these compensations that have succeeded since.
function useRepaired(failed) {
  const ids = failed.map((entry) => entry.task_id).filter(Boolean);
  const known = useRef(new Set()).current;
  useLoad(ids.join(), async (signal) => {
    let misses = 0;
    for (const id of ids.filter((one) => !known.has(one))) {
      const task = await call(`/v1/tasks/${id}`, { signal }).catch(() => null); // It may be in a hidden pool.
      if (task?.status === "succeeded") known.add(id);
      else if (++misses >= SHOWN) break;
    }
    return known.size;
  }, 3000);
  return known;
}

export function useCompensations(task, entries) {
  const failed = entries.filter((one) => one.kind === "compensation" && one.state === "failed");
  const repaired = useRepaired(failed);
  const isRepaired = failed.every((entry) => repaired.has(entry.task_id));
  const skipped = task && isRedrivable(task) ? entries.filter((one) => one.kind === "compensation" && one.state === "open" && !one.task_id) : [];
  return { failed, repaired, isRepaired, skipped, isOwed: skipped.length > 0 || (failed.length > 0 && !isRepaired) };
}

export function Compensations({ task, compensations: { failed, isRepaired, skipped }, changed }) {
  return html`
    ${task.compensating && html`<section class="card" aria-label="Compensating">
      <div class="head"><h2>Compensating</h2>
        <${Act} label="Force cancel" kind="danger" path=${`/v1/tasks/${task.id}/cancel?force=true`} done=${changed}
          ask="The task ends now. Its remaining compensations, and those of its subtasks, never run."/></div>
      <p>It will not succeed, and ends when its compensations have run, the last registered first.</p>
    </section>`}
    ${skipped.length > 0 && html`<section class="card alarm" aria-label="Skipped compensations">
      <h2>${counted(skipped.length, "compensation")} skipped</h2>
      <p>Never run: ${skipped.slice(0, SHOWN).map((entry) => entry.name).join(", ")}${skipped.length > SHOWN && " and others"}.</p>
    </section>`}
    ${failed.length > 0 && html`<section class=${isRepaired ? "card" : "card alarm"} aria-label="Failed compensations">
      <h2>${counted(failed.length, "compensation")} ${isRepaired ? "repaired" : "failed"}</h2>
      <p>${isRepaired ? "Each has succeeded after a redrive." : "An effect of this task may not have been undone."}</p>
      ${failed.slice(0, SHOWN).map((entry) => html`<${Failed} key=${entry.name} entry=${entry}/>`)}
      ${failed.length > SHOWN && html`<p class="dim">The others are in the journal.</p>`}
    </section>`}`;
}

// The entry keeps its first outcome, so the state after a redrive comes from the compensation's task.
function Failed({ entry }) {
  const [task, error, again] = usePoll(entry.task_id && `/v1/tasks/${entry.task_id}`, 3000);
  return html`<div class="head">
      <span><b>${entry.name}</b> ${entry.task_id && html`task <${Named} of="task" name=${entry.task_id}/>`} ${task && html`<${Status} of=${task.status}/>`}</span>
      ${task && isRedrivable(task) && html`<${RedriveButton} of=${`compensation ${entry.name}`} id=${task.id} done=${again}/>`}</div>
    ${!task && error && html`<p class="dim">Its task cannot be read, so it may have been repaired since.</p>`}
    ${entry.message && task?.status !== "succeeded" && html`<${Traceback} text=${entry.message}/>`}`;
}
