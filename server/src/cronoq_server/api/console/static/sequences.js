// What a task's sequence means for it, and the two ways out of a hold.
import { html } from "./markup.js";
import { call, query } from "./api.js";
import { counted } from "./format.js";
import { useLoad, usePoll } from "./hooks.js";
import { ENDED, Link, Named, to } from "./links.js";
import { Act, Time } from "./parts.js";
import { RedriveButton } from "./redrive.js";

// A task's own page has a Redrive button already.
export function HoldActions({ hold, changed, isOnHead }) {
  const { sequence, pool, tenant } = hold;
  const name = `${sequence}${tenant ? ` of tenant ${tenant}` : ""}`;
  // Another task may come to hold the sequence. Once the page knows that, the key closes the dialog.
  function done({ released }) {
    if (!released) throw new Error(`Task ${hold.task_id} no longer holds this sequence, so nothing was released.`);
    changed?.();
  }
  return html`<div class="row">
    ${!isOnHead && html`<${RedriveButton} of=${`the head of ${name}`} id=${hold.task_id} done=${changed}/>`}
    <${Act} key=${hold.task_id} label="Release" of=${`sequence ${name}`} kind="danger" path="/v1/held-sequences/release" body=${{ sequence, pool, tenant, held_by: hold.task_id }} done=${done}
      ask=${`Sequence ${name} goes on without task ${hold.task_id}. If that task can be redriven later, it runs after the others.`}/>
  </div>`;
}

// The hold that a task has caused or waits behind: false if there is none, null while
// unknown. The listing matches parts of names.
function useHold(task) {
  const head = task.sequence_head ?? (["failed", "dead_lettered", "skipped", "missed"].includes(task.status) && task.id);
  return useLoad(head && `${head}/${task.status}`, async (signal) => {
    let after = null;
    do {
      const page = await call(`/v1/held-sequences${query({ pool: task.pool, text: task.sequence, after })}`, { signal });
      const hold = page.sequences.find((one) => one.task_id === head);
      if (hold) return hold;
      after = page.next_after;
    } while (after);
    return false;
  }, 3000);
}

// A head that has ended, or was deleted, keeps its place until its subtasks and handlers have stopped.
function EndedHead({ id, changed }) {
  const [head, error] = usePoll(`/v1/tasks/${id}`, 3000);
  if (error?.reason !== "task_unknown" && !(head?.id === id && ENDED.includes(head.status))) return null;
  return html`<section class="card" aria-label="Cancelled work">
    <div class="head"><h2>The task before it has ended</h2>
      <${Act} label="Stop waiting" kind="danger" path=${`/v1/tasks/${id}/cancel?release=true&if_ended=true`} done=${changed}
        ask=${`The remaining compensations below task ${id} never run, and its aborted handlers may run beside the next task.`}/></div>
    <p>The sequence goes on when the subtasks and handlers of task <${Named} of="task" name=${id}/> have stopped.</p>
  </section>`;
}

export function SequenceNote({ task, changed }) {
  const [hold, , again] = useHold(task);
  if (task.superseded_by) return html`<p class="note">Task <${Named} of="task" name=${task.superseded_by}/> of the same sequence has taken its place.</p>`;
  if (!hold) return hold === false && task.sequence_head ? html`<${EndedHead} id=${task.sequence_head} changed=${changed}/>` : null;
  const isOnHead = hold.task_id === task.id;
  return html`<section class="card" aria-label="Held sequence"><h2>Its sequence is held</h2>
    <p>${isOnHead ? "This task" : html`Task <${Named} of="task" name=${hold.task_id}/>`} ended without success <${Time} ns=${hold.since_unix_ns} relative/>, with${" "}
      <${Link} href=${to.sequence(hold)}>${counted(hold.waiting, "task")}<//> behind it. A redrive runs it first; a release goes on without it.</p>
    <${HoldActions} hold=${hold} isOnHead=${isOnHead} changed=${() => { again(); changed(); }}/>
  </section>`;
}
