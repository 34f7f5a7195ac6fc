// Schedules: when they are due, in their own zone, and what can be done to them.

import { useEffect, useRef, useState } from "../lib/preact.js";
import { html } from "../markup.js";
import { call, query } from "../api.js";
import { count, millis, nanos, words } from "../format.js";
import { useListing, useLoad, usePoll, useTasks, useTitle } from "../hooks.js";
import { FAILURES, Named, to } from "../links.js";
import { Act, Find, Missing, Pager, Status, Time, Trouble } from "../parts.js";
import { Table, TaskTable } from "../tables.js";
import { mayChange, seesAll, useWho } from "../roles.js";

// Why a schedule last did not run, or null.
function missed(one) {
  if (one.quarantined) return `It is quarantined: ${one.skip_reason}.`;
  if (one.paused && one.next_unix_ns && millis(one.next_unix_ns) < Date.now()) return html`It is paused, and was due at <${Time} ns=${one.next_unix_ns}/>.`;
  if (one.chain_broken) return `It has stopped: ${one.skip_reason}.`;
  return one.skipped_unix_ns ? html`Skipped at <${Time} ns=${one.skipped_unix_ns}/>: ${one.skip_reason}.` : null;
}

const NEXT = 6;
const DAY_MS = 86_400_000;

function state(one) {
  const [level, text] = one.quarantined ? ["bad", "quarantined"]
    : one.chain_broken ? ["bad", one.paused ? "paused, chain broken" : "chain broken"]
    : one.paused ? ["warn", "paused"] : ["good", "on"];
  return html`<span class=${`badge status ${level}`}>${text}</span>`;
}

// An interval is shown in the largest unit that keeps it exact.
function when(one) {
  if (!one.every_s) return html`<code>${one.cron}</code> <span class="dim small">${one.tz}</span>`;
  const [size, unit] = [[86_400, "d"], [3600, "h"], [60, "min"]].find(([each]) => one.every_s % each === 0) ?? [1, "s"];
  const text = `every ${one.every_s / size} ${unit}`;
  return unit === "d" && one.tz !== "UTC" ? html`${text} <span class="dim small">${one.tz}</span>` : text;
}

const GONE = {};
const REST_PER_READ_MS = 100;

// The tasks of the schedules' last occurrences, by id. One that has succeeded or is gone is read once.
function useLastRuns(schedules = [], mayRead) {
  const known = useRef(new Map());
  const ids = mayRead ? schedules.map((one) => one.last_task_id).filter(Boolean) : [];
  const latest = useRef(ids);
  latest.current = ids;
  // Busy schedules change ids all the time; as a key, they would restart a long load before its end.
  useLoad(ids.length > 0 && schedules.map((one) => `${one.pool}/${one.name}`).join(), async (signal, showPartial, defer) => {
    for (const id of known.current.keys()) if (!latest.current.includes(id)) known.current.delete(id);
    for (const id of latest.current) {
      const task = known.current.get(id);
      if (task === GONE || task?.status === "succeeded") continue;
      known.current.set(id, await call(`/v1/tasks/${id}`, { signal }).catch((error) => {
        if (error.status === 404) return GONE;
        throw error;
      }));
      defer(REST_PER_READ_MS);
      if (known.current.size % 20 === 0) showPartial({});
    }
    return {};
  }, 2000);
  return known.current;
}

function LastRun({ id, task }) {
  if (!id) return html`<span class="dim">none yet</span>`;
  if (task === GONE) return html`<span class="dim">no longer kept</span>`;
  if (!task) return html`<${Named} of="task" name=${id}/>`;
  // The key ends with the due instant, which after a backfill may be long ago.
  const due = Date.parse(task.key?.split("@").at(-1));
  return html`<a href=${to.task(id)}><${Status} of=${task.status} isSuperseded=${task.superseded_by}/> <span class="dim">
    <${Time} ns=${task.finished_unix_ns ?? task.started_unix_ns ?? task.created_unix_ns} relative/></span></a>
    ${Number.isFinite(due) && html`<div class="dim small">for <${Time} ns=${nanos(due)}/></div>`}`;
}

export function Schedules({ who, values }) {
  const open = values.get("open") ?? "";
  const pool = values.get("pool") ?? "";
  const filter = { open, pool, text: values.get("text") ?? "", after: values.get("after") };
  const [view, error, again] = useListing("schedules", { pool, text: filter.text, after: filter.after }, 5000, open);
  const rows = view?.schedules;
  const lastRuns = useLastRuns(rows, seesAll(who));
  const why = open && rows?.length > 0 && missed(rows[0]);
  const title = open ? `Schedule ${open}` : "Schedules";
  useTitle(title);
  return html`
    <h1>${title}</h1>
    ${!open && html`<${Find} label="Part of a schedule's name" text=${filter.text} address=${(text) => `#/schedules${query({ pool, text })}`}/>`}
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    ${why && html`<p class="note warn">${why}</p>`}
    ${open && rows?.[0]?.warnings?.map((text) => html`<p class="note warn" key=${text}>${text}</p>`)}
    <section class="card"><${Table} label="Schedules" missing=${view?.unavailable_shards} rows=${rows} id=${(one) => `${one.pool}/${one.name}`} empty="No schedules." columns=${[
      ["Name", (one) => html`<${Named} of="schedule" name=${one.name} pool=${one.pool}/>`, "text bare"],
      ["State", state, "bare"],
      ["Last run", (one) => html`<${LastRun} id=${one.last_task_id} task=${lastRuns.get(one.last_task_id)}/>`, "whole"],
      ["When", when, "bare"],
      ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
      ["Kind", (one) => html`<${Named} of="kind" name=${one.kind} pool=${one.pool}/>`, "text"],
      ["Overlap", (one) => !one.quarantined && words(one.overlap), "hide-small"],
      ["Next", (one) => (!one.next_unix_ns ? "never again" : one.paused ? "not while paused" : html`<${Time} ns=${one.next_unix_ns}/>`), "short"],
      rows?.some((one) => one.skipped_unix_ns) && ["Skip recorded", (one) => html`<${Time} ns=${one.skipped_unix_ns}/>`, "short"],
    ]}/><${Pager} path="schedules" filter=${filter} next=${view?.next_after}/></section>
    ${open && seesAll(who) && !rows?.[0]?.quarantined && html`
      <${Recent} filter=${{ schedule: open, pool }} last=${rows?.[0]?.last_task_id}/>
      <${Schedule} key=${`${pool}/${open}`} name=${open} pool=${pool} changed=${again}/>`}`;
}

function Recent({ filter, last }) {
  const [page, error, again] = useTasks({ ...filter, newest_first: true }, 5, 5000, !filter.pool);
  // Finding rare occurrences is a long search, which is seldom repeated; a new one must not wait for that.
  useEffect(() => { if (page?.pages > 1 && !page.searching) again(); }, [last]);
  return html`<section class="card"><div class="head"><h2>Latest occurrences</h2><span>
    <a href=${to.tasks({ ...filter, status: [...FAILURES, "cancelled", "skipped"] })}>Those without success</a> · <a href=${to.tasks(filter)}>All its tasks</a></span></div>
    <${Trouble} error=${error}/><${TaskTable} page=${page} error=${error}/></section>`;
}

// The zone's distances from UTC at these instants, all in milliseconds. The browser's zone data may differ from the server's.
async function offsetsAt(instants, tz, signal) {
  const found = await call(`/console-data/offsets${query({ tz, unix_s: instants.map((ms) => Math.floor(ms / 1000)) })}`, { signal });
  return found.offsets_s.map((seconds) => seconds * 1000);
}

function local(ms, offset) {
  const reading = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium", timeZone: "UTC" }).format(ms + offset);
  const distance = new Date(Math.abs(offset)).toISOString().slice(11, 16);
  return offset ? `${reading} UTC${offset < 0 ? "-" : "+"}${distance}` : `${reading} UTC`;
}

// The instant at which a zone's clocks show a form's date and time; the first, if they show it twice.
// If they skip it, the end of that gap, where its occurrence is due.
async function instantIn(text, zone) {
  const reading = Date.parse(`${text}Z`);
  const [before, after] = (await offsetsAt([reading - DAY_MS, reading + DAY_MS], zone)).map((offset) => reading - offset);
  const [atBefore, atAfter] = await offsetsAt([before, after], zone);
  if (before + atBefore === reading) return nanos(before);
  if (after + atAfter === reading) return nanos(after);
  let [low, high] = [after, before];
  while (high - low > 1000) {
    const middle = low + 1000 * Math.floor((high - low) / 2000);
    if ((await offsetsAt([middle], zone))[0] === atBefore) high = middle;
    else low = middle;
  }
  return nanos(high);
}

// What a clock change does to a schedule: `gap` and `fold` do not apply to all (SC-21, SC-65).
function clockChanges({ cron, every_s, tz, gap, fold }) {
  if (every_s && (tz === "UTC" || (every_s * 1000) % DAY_MS)) return "It counts elapsed time, so clock changes move no occurrences";
  const minuteAndHour = cron.trim().split(/\s+/).slice(-5, -3).join(" ");
  const followsRealTime = /@hourly/i.test(cron) || /[*/]/.test(minuteAndHour);
  const [skipped, repeated] = followsRealTime ? ["skip", "both"] : [words(gap), fold];
  return `Times that the clock skips: ${skipped}; times that come twice: ${repeated}`;
}

function triggerEffect({ schedule, chain_broken }) {
  if (chain_broken) return "The chain is broken, so the new occurrence will be skipped. Repair the chain first.";
  if (schedule.overlap === "queue_on_success") return "One occurrence is created now. It waits for any unfinished one, and is skipped unless that succeeds.";
  if (schedule.overlap === "queue") return "One occurrence is created now. It waits for any unfinished one.";
  return "One occurrence is created now. It may run beside another.";
}

function Schedule({ name, pool, changed }) {
  const path = `/v1/schedules/${encodeURIComponent(name)}`;
  const [detail, error, again] = usePoll(`${path}${query({ pool })}`, 5000);
  const who = useWho();
  const zone = detail?.schedule.tz;
  const [next] = useLoad(detail && `next in ${zone}`, async (signal) => {
    const upcoming = await call(`${path}/next${query({ count: NEXT, pool })}`, { signal });
    const instants = (upcoming.at_unix_ns ?? []).map(millis);
    return (await offsetsAt(instants, zone, signal)).map((offset, index) => ({ at: instants[index], offset }));
  }, 5000);
  const [note, setNote] = useState(null);
  if (!detail) return html`<${Trouble} error=${error}/>`;
  const { schedule } = detail;
  // A change that names no pool needs every shard to answer.
  const named = query({ pool: schedule.pool });
  const done = () => { again(); changed(); };
  return html`<section class="card">
    <h2>Next occurrences, in ${schedule.tz}</h2>
    ${schedule.paused && html`<p class="note warn">None of these runs while it is paused.</p>`}
    ${detail.chain_broken && html`<p class="note bad">Its chain is broken: an occurrence did not succeed, so that no later one can run.</p>`}
    <p class="dim">Occurrences passed over without a task: ${count(detail.skipped)}. ${clockChanges(schedule)}; catch-up: ${schedule.catch_up}.</p>
    <ol>${next?.map(({ at, offset }, index) => html`<li key=${at}>${local(at, offset)}
      ${index > 0 && offset !== next[index - 1].offset && html` <span class="badge warn">the clock has changed since the one before</span>`}</li>`)}</ol>
    <div class="row">
      <${Act} label=${schedule.paused ? "Resume" : "Pause"} path=${`${path}/${schedule.paused ? "resume" : "pause"}${named}`} done=${done}
        ask=${schedule.paused && detail.chain_broken ? "The chain is broken, so the occurrences from now on, and those that it catches up, will be skipped. Repair chain also ends the pause." : undefined}/>
      ${detail.chain_broken && html`<${Act} label="Repair chain" path=${`${path}/resume${query({ pool: schedule.pool, repair_chain: true })}`} done=${() => { setNote(null); done(); }}
        ask=${`Later occurrences run again${schedule.paused ? ", and the pause ends" : ""}. Those that failed or ended as skipped run only if redriven. To keep their order, pause the schedule and redrive them first.`}/>`}
      <${Act} label="Run now" path=${`${path}/trigger${named}`} done=${(made) => { setNote(made.task_id); done(); }} ask=${triggerEffect(detail)}/>
      ${note && html`<a class=${detail.chain_broken ? "note warn" : "note good"} href=${`#/task/${note}`}>Task ${note} was created</a>`}
    </div>
    ${mayChange(who) && html`<${Backfill} path=${path} named=${named} zone=${schedule.tz}/>`}
  </section>`;
}

function Backfill({ path, named, zone }) {
  const [plan, setPlan] = useState(null);
  const [note, setNote] = useState(null);
  // A plan is offered only while the form shows the range that was counted.
  const [edits, setEdits] = useState(0);
  async function run(body, dry) {
    const warnings = new Set();
    let created = 0;
    let from = body.from_unix_ns;
    do {
      const step = await call(`${path}/backfill${named}`, { method: "POST", body: { ...body, from_unix_ns: from, dry_run: dry } }).catch((error) => {
        if (dry || !created) throw error;
        throw new Error(`${count(created)} created; count again for the rest. The next call failed: ${error.message}`);
      });
      created += step.created;
      step.warnings?.forEach((text) => warnings.add(text));
      from = step.next_unix_ns;
    } while (from);
    return { created, warning: [...warnings].map((text) => ` Warning: ${text}.`).join("") };
  }
  async function preview(event) {
    event.preventDefault();
    const form = new FormData(event.target);
    try {
      const body = { from_unix_ns: await instantIn(form.get("from"), zone), to_unix_ns: await instantIn(form.get("to"), zone) };
      setPlan({ body, edits, zone, ...await run(body, true) });
      setNote(null);
    } catch (error) { setNote({ kind: "bad", text: error.message.replace(/^(from|to)_unix_ns:/, "$1:") }); }
  }
  async function go() {
    const { body } = plan;
    setPlan(null);
    try {
      // A deploy may have changed the schedule since the count.
      if ((await run(body, true)).created > plan.created) throw new Error("Nothing was created, as there are now more occurrences than were counted. Count again.");
      const { created, warning } = await run(body, false);
      setNote({ kind: warning ? "warn" : "good", text: `${count(created)} created.${warning}` });
    } catch (error) { setNote({ kind: "bad", text: error.message }); }
  }
  return html`<form class="row" onSubmit=${preview} onInput=${() => setEdits(edits + 1)}>
    <label>Backfill from<input type="datetime-local" max="2262-01-01T00:00" name="from" required/></label>
    <label>to (in ${zone})<input type="datetime-local" max="2262-01-01T00:00" name="to" required/></label>
    <button>Count…</button>
    ${plan?.edits === edits && plan.zone === zone && html`<span class="note warn" role="status">${count(plan.created)} would be created.${plan.warning} <button type="button" class="main" disabled=${!plan.created} onClick=${go}>Create them</button></span>`}
    ${note && html`<span class=${`note ${note.kind}`} role="status">${note.text}</span>`}
  </form>`;
}
