// Acts on all tasks of a filter: counts first, then goes page by page, and can be stopped.
import { useEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call } from "./api.js";
import { count, counted } from "./format.js";

const ACTIONS = {
  retry: { verb: "Redrive", past: "redriven", effect: "Those that ended without success run again.", left: "their key is in use, a dependency failed, or their pool or resource is gone" },
  cancel: { verb: "Cancel", past: "cancelled", effect: "Those that have not ended are cancelled; running handlers are told to stop." },
  delete: { verb: "Delete", past: "deleted", effect: "Those that have ended are deleted with their outputs. This cannot be undone.", left: "live tasks depend on them" },
};
const PAGE = 1000;

// Give it the filter as its key: what was counted for one filter must not be done to another.
export function Bulk({ filter, description, disabled, done }) {
  const [job, setJob] = useState(null);
  const current = useRef({});
  const box = useRef(null);
  const stop = () => { current.current.stopped = true; };
  useEffect(() => stop, []);

  // Without a total it counts. With one, it changes no more tasks than were counted.
  async function run(action, total) {
    stop();
    const counting = total === undefined;
    const mine = { action, total, counting, matched: 0, changed: 0, missing: new Set(), busy: true };
    current.current = mine;
    const show = () => { if (current.current === mine) setJob({ ...mine }); };
    try {
      let after = "0";
      while (after && !mine.stopped && (counting || mine.matched < total)) {
        show();
        const limit = counting ? PAGE : Math.min(PAGE, total - mine.matched);
        const step = await call("/v1/bulk", { method: "POST", body: { action, filter, after, limit, dry_run: counting } });
        mine.matched += step.matched;
        mine.changed += step.changed;
        step.unavailable_shards?.forEach((name) => mine.missing.add(name));
        after = step.next_after;
      }
    } catch (error) {
      mine.error = error.message;
    }
    mine.busy = false;
    show();
    if (!counting) done();
  }
  const { verb, past, effect, left } = ACTIONS[job?.action ?? "retry"];
  const changing = job?.busy && !job.counting;
  return html`<div class="row" role="group" aria-label="All matching tasks">
    ${Object.entries(ACTIONS).map(([action, one]) => html`<button class=${action === "retry" ? "" : "danger"} disabled=${disabled} onClick=${() => { run(action); box.current.showModal(); }}>${one.verb} all…</button>`)}
    <dialog ref=${box} aria-labelledby="bulk-title" onClose=${stop}>
      <h2 id="bulk-title">${verb} all matching tasks</h2>
      ${job && (description ? html`<p class="note">${description}</p>` : html`<p class="note warn">No filter is set: this covers every task.</p>`)}
      <p>${effect}</p>
      <p role="status"><b>${job && (job.counting
        ? `${counted(job.matched, "task")} ${job.busy || job.error ? "counted so far" : "found"}.`
        : `${count(job.changed)} of ${counted(job.total, "task")} ${past}.`)}</b></p>
      ${job && !job.counting && html`<progress aria-label="Progress" max=${job.total} value=${job.matched}></progress>
        ${job.matched > job.changed && html`<p class="note warn">${count(job.matched - job.changed)} left unchanged: ${left}.</p>`}`}
      ${job?.missing.size > 0 && html`<p class="note warn">Shards that don't answer are not included: ${[...job.missing].join(", ")}.</p>`}
      ${job?.error && html`<p class="note bad" role="alert">${job.error}</p>`}
      <div class="row">
        ${job?.counting && html`<button key="go" class=${job.action === "retry" ? "main" : "danger"} disabled=${job.busy || !job.matched || Boolean(job.error)} onClick=${() => run(job.action, job.matched)}>${verb} ${counted(job.matched, "task")}</button>`}
        <button key="close" autofocus onClick=${changing ? stop : () => box.current.close()}>${changing ? "Stop" : "Close"}</button>
      </div>
    </dialog>
  </div>`;
}
