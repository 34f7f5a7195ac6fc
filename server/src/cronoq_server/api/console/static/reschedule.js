// Runs a waiting task now, or changes its start or priority.
import { useEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call } from "./api.js";
import { count } from "./format.js";
import { useListing } from "./hooks.js";
import { Act, Trouble, openWhile } from "./parts.js";

const WAITING = ["blocked", "scheduled", "ready", "retrying"];
const PRIORITIES = ["critical", "high", "normal", "low"];
const STARTS = { "As it is": undefined, Now: 0, "In 5 minutes": 300, "In 30 minutes": 1800, "In an hour": 3600, "In 6 hours": 21600, "In a day": 86400 };
const CAUSES = {
  dependency: "wait for a dependency",
  sequence: "wait for their turn in a sequence",
  cancelled_work: "wait for cancelled work to stop",
  suspended: "are in a durable sleep, or wait for a signal or subtask",
  compensating: "are compensating",
  running: "are with a worker, which runs them or has fetched them ahead",
  memory: "wait for memory",
  expiry: "would expire before that start",
};
export const SKIPS_NOTHING = "A new start replaces a delay, a fixed start, a backoff or a snooze. It skips no dependency, sequence or durable sleep.";

// A task in a durable sleep is scheduled too, and says what it waits for.
export const waitsForTime = (task) => task.status === "retrying" || (task.status === "scheduled" && !task.waiting_for?.length);

// `how` has delay_s, priority, or both; without either the server would start the task now.
export const isChange = (how) => how.delay_s !== undefined || Boolean(how.priority);

export function RescheduleFields({ how, changed }) {
  const start = Object.keys(STARTS).find((name) => STARTS[name] === how.delay_s);
  return html`<div class="row">
    <label>Start<select value=${start} onChange=${({ target }) => changed({ ...how, delay_s: STARTS[target.value] })}>
      ${Object.keys(STARTS).map((name) => html`<option value=${name}>${name}</option>`)}</select></label>
    <label>Priority<select value=${how.priority ?? ""} onChange=${({ target }) => changed({ ...how, priority: target.value || undefined })}>
      <option value="">As it is</option>${PRIORITIES.map((name) => html`<option value=${name}>${name}</option>`)}</select></label>
  </div>`;
}

// What a bulk reschedule leaves as it is.
export function NotMoved({ unchanged, causes }) {
  return html`${unchanged > 0 && html`<p class="note">${count(unchanged)} of them need no change.</p>`}
    ${Object.entries(causes).map(([cause, number]) => html`<p class="note warn">${count(number)} cannot be moved: they ${CAUSES[cause] ?? `are held by ${cause}`}.</p>`)}`;
}

// The webhooks that are down, of these pools or of all: no new start helps their tasks.
export function Outages({ pools }) {
  const [view] = useListing("workers", {});
  return (view?.workers ?? []).filter((one) => one.outage && (!pools?.length || pools.includes(one.pool)))
    .map((one) => html`<p class="note warn">If any are in pool ${one.pool}, they wait until its webhook is up again: ${one.outage}</p>`);
}

export function RescheduleButtons({ task, done }) {
  const [isOpen, setOpen] = useState(false);
  const path = `/v1/tasks/${task.id}/reschedule`;
  return html`
    ${waitsForTime(task) && html`<${Act} label="Run now" path=${path} done=${done}/>`}
    ${WAITING.includes(task.status) && html`<button onClick=${() => setOpen(true)}>Reschedule…</button>`}
    ${isOpen && html`<${RescheduleDialog} path=${path} done=${done} closed=${() => setOpen(false)}/>`}`;
}

function RescheduleDialog({ path, done, closed }) {
  const box = useRef(null);
  const [how, setHow] = useState({});
  const [state, setState] = useState({});
  useEffect(() => box.current.showModal(), []);
  async function apply() {
    setState({ busy: true });
    try {
      await call(path, { method: "POST", body: how });
      setState({});
      done();
      box.current.close();
    } catch (problem) {
      setState({ problem });
    }
  }
  return html`<dialog ref=${box} aria-labelledby="reschedule-title" ...${openWhile(state.busy, closed)}>
    <h2 id="reschedule-title">Reschedule</h2>
    <p>${SKIPS_NOTHING}</p>
    <${RescheduleFields} how=${how} changed=${setHow}/>
    <${Trouble} error=${state.problem}/>
    <div class="row">
      <button class="main" disabled=${state.busy || !isChange(how)} onClick=${apply}>Apply</button>
      <button autofocus disabled=${state.busy} onClick=${() => box.current.close()}>Close</button>
    </div>
  </dialog>`;
}
