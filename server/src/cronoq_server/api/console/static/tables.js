// The tables that several pages show.
import { html, visible } from "./markup.js";
import { query } from "./api.js";
import { attemptOf, count, duration, lacks, pairs, seconds } from "./format.js";
import { headline } from "./frames.js";
import { usePoll } from "./hooks.js";
import { FAILURES, Link, Named, PENDING, to } from "./links.js";
import { Act, Meter, Status, Time } from "./parts.js";

// `columns` are [name, cell(row), class, heading if not the name]; `rows` is absent while they load.
// `missing` names the shards that the rows lack: `empty` might then be untrue.
export function Table({ label, columns, rows, id, empty, missing }) {
  if (rows?.length === 0 && missing?.length) return html`<p class="dim">None in the shards that answer.</p>`;
  if (!rows?.length) return html`<p class="dim">${rows ? empty : "Loading…"}</p>`;
  const shown = columns.filter(Boolean);
  return html`<div class="wide" tabindex="0" role="group" aria-label=${label}><table aria-label=${label}>
    <thead><tr>${shown.map(([name, , kind, heading]) => html`<th scope="col" class=${kind}>${heading ?? name}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${id(row)}>${shown.map(([name, cell, kind]) => html`<td class=${kind} data-label=${name}>${cell(row)}</td>`)}</tr>`)}</tbody>
  </table></div>`;
}

// A number of tasks as a link to them.
export function Counted({ value, filter, what }) {
  return value ? html`<${Link} href=${to.tasks(filter)} label=${`${count(value)} ${what}`}>${count(value)}<//>` : "0";
}

const Slots = ({ busy, of }) => (busy > of ? `${busy} busy` : html`${busy} of ${of}<${Meter} value=${busy} of=${of} label=${`${busy} of ${of} slots busy`}/>`);
export const pending = (pool) => Object.values(pool.pending_by_class).reduce((a, b) => a + b, 0);

export function Tags({ tags, pool }) {
  const badge = (href, text) => html` <span class="badge tag" title=${visible(text)}>${href ? html`<${Link} href=${href}>${text}<//>` : text}</span>`;
  // A filter's name ends at the first "=", so it would select another tag.
  const tagged = (name, value) => !name.includes("=") && to.tasks({ tag: `${name}=${value}` });
  return Object.entries(tags ?? {}).filter(([name]) => name !== "cronoq.recurring").map(([name, value]) => (
    name === "cronoq.schedule" ? badge(to.schedule(value, pool), `schedule ${value}`) : badge(tagged(name, value), pairs({ [name]: value })[0])));
}

function note(task) {
  if (task.superseded_by) return html`by <${Named} of="task" name=${task.superseded_by}/>`;
  if (task.worker) return html`on <${Named} of="worker" name=${task.worker} pool=${task.pool}/>`;
  return lacks(task.waiting_for) || (task.message && headline(task.message));
}

function Summary({ task }) {
  const text = note(task);
  return html`<a href=${to.task(task.id)} title=${task.id}><b class="name">${task.kind}</b> <span class=${task.key ? "name" : "name dim"} title=${task.key && visible(task.key)}>${task.key ?? `#${task.id}`}</span></a>
    <${Tags} tags=${task.tags} pool=${task.pool}/>${text && html`<div class="dim small">${text}</div>`}
    ${task.payload_preview && html`<div class="dim small preview" title=${visible(task.payload_preview)}><code>${task.payload_preview}</code></div>`}`;
}

// `first` is a column to put before the others. The caller shows the `error` of the listing.
export function TaskTable({ page, error, label = "Tasks", first }) {
  if (error && !page?.tasks.length) return null;
  const any = (field) => page?.tasks.some((task) => task[field]);
  const progress = !error && page?.searching && html`<p class="dim" role="progressbar" aria-label="Search">Searching…
    ${page.scanned > 0 && ` ${count(page.tasks.length)} found in about ${count(Number(page.scanned.toPrecision(2)))} tasks so far.`}</p>`;
  if (progress && !page.tasks.length) return progress;
  return html`${progress}<${Table} label=${label} rows=${page?.tasks} id=${(task) => task.id} empty="No tasks." missing=${page?.unavailable_shards} columns=${[
    first,
    ["Task", (task) => html`<${Summary} task=${task}/>`, "text lead bare"],
    ["Status", (task) => html`<${Status} of=${task.status} isSuperseded=${task.superseded_by}/>${task.compensating && html` <span class="badge warn">compensating</span>`}`, "bare"],
    ["Pool", (task) => html`<${Named} of="pool" name=${task.pool}/>`],
    any("tenant") && ["Tenant", (task) => html`<${Named} of="tenant" name=${task.tenant}/>`, "text"],
    any("sequence") && ["Sequence", (task) => task.sequence && html`<${Link} kind="name" href=${to.sequence(task)}>${task.sequence}<//>`, "text"],
    ["Attempt", (task) => attemptOf(task, "/"), "number hide-small"],
    ["Duration", duration, "number"],
    ["Created", (task) => html`<${Time} ns=${task.created_unix_ns}/>`, "short"],
    any("finished_unix_ns") && ["Ended", (task) => html`<${Time} ns=${task.finished_unix_ns}/>`, "short hide-small"],
  ]}/>`;
}

export function PoolTable({ pools, missing, unserved = [], who, changed }) {
  // A webhook that is down offers at most one slot, for a probe. Other pools need no listing.
  const mayBeDown = (pool) => pool.workers_connected > 0 && pool.capacity <= 1;
  const suspects = pools?.filter(mayBeDown) ?? [];
  const filter = { pool: suspects.length === 1 ? suspects[0].name : "", limit: 500 };
  const [view] = usePoll(suspects.length > 0 && `/v1/workers${query(filter)}`, 5000);
  function state(pool) {
    if (pool.paused) return "paused";
    if (mayBeDown(pool) && view?.workers.some((one) => one.outage && one.pool === pool.name)) return "webhook down";
    if (!pool.capacity) return pool.workers_connected ? "no slots" : "no workers";
    return unserved.some((tasks) => tasks.pool === pool.name) ? "worker missing" : "running";
  }
  return html`<${Table} label="Pools" missing=${missing} rows=${pools} id=${(pool) => pool.name} empty="No such pool." columns=${[
    ["Pool", (pool) => html`<${Named} of="pool" name=${pool.name}/>`, "bare"],
    ["State", (pool) => html`<span class=${`badge status ${state(pool) === "running" ? "good" : "warn"}`}>${state(pool)}</span>`, "bare"],
    ["Pending", (pool) => html`<${Counted} value=${pending(pool)} what=${`pending in ${pool.name}`} filter=${{ pool: pool.name, status: PENDING }}/>`, "number"],
    ["Slots", (pool) => html`<${Slots} busy=${pool.busy} of=${pool.capacity}/>${pool.held > 0 && html`<div class="dim">${pool.held} held for fixed starts</div>`}`],
    ["Wanted", (pool) => count(pool.desired), "number hide-small"],
    ["Succeeded", (pool) => count(pool.succeeded), "number hide-small"],
    ["Failed", (pool) => html`<${Counted} value=${pool.failed + (pool.missed_or_shed ?? 0)} what=${`failed in ${pool.name}`} filter=${{ pool: pool.name, status: FAILURES }}/>`, "number"],
    ["Wait p50", (pool) => seconds(pool.dispatched > 0 ? pool.wait_p50_s : null), "number hide-small"],
    ["p99", (pool) => seconds(pool.dispatched > 0 ? pool.wait_p99_s : null), "number hide-small"],
    ["Oldest ready", (pool) => seconds(pool.oldest_ready_s), "number"],
    who.role === "admin" && ["Actions", (pool) => html`<${Act} label=${pool.paused ? "Resume" : "Pause"} of=${`pool ${pool.name}`} done=${changed}
      path=${`/v1/pools/${encodeURIComponent(pool.name)}/${pool.paused ? "resume" : "pause"}`}
      ask=${pool.paused ? null : `No attempt of pool ${pool.name} starts until it is resumed. Running ones go on.`}/>`, "bare actions"],
  ]}/>`;
}

export function TenantTable({ tenants, most, missing }) {
  const rows = tenants && [...tenants].sort((a, b) => b.pending + b.running - a.pending - a.running || b.recent_s - a.recent_s).slice(0, most);
  const tasks = (field, status) => (one) => html`<${Counted} value=${one[field]} what=${`${field} of ${one.tenant}`} filter=${{ tenant: one.tenant, pool: one.pool, status }}/>`;
  return html`<${Table} label="Tenants" missing=${missing} rows=${rows} id=${(one) => `${one.pool}/${one.tenant}`} empty="No tenant found. A tenant is listed if it has had unfinished tasks since the leader took over." columns=${[
    ["Tenant", (one) => html`<${Link} kind="name" href=${to.tasks({ tenant: one.tenant })}>${one.tenant}<//>`, "text bare"],
    ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
    ["Pending", tasks("pending", PENDING), "number"],
    ["Running", tasks("running", "running"), "number"],
    ["Succeeded", tasks("succeeded", "succeeded"), "number hide-small"],
    ["Failed", (one) => tasks("failed", FAILURES)({ ...one, failed: one.failed + (one.missed_or_shed ?? 0) }), "number"],
    ["Recent slot time", (one) => seconds(one.recent_s), "number"],
    ["Total slot time", (one) => seconds(one.used_s), "number hide-small"],
  ]}/>`;
}

function workerState({ outage, unresponsive, hung, busy, slots }) {
  if (outage) return "down";
  if (unresponsive) return "unresponsive";
  if (hung) return `${hung} hung`;
  if (!busy) return "idle";
  return slots ? "working" : "finishing";
}

export function WorkerTable({ workers, missing }) {
  return html`<${Table} label="Workers" missing=${missing} rows=${workers} id=${(one) => `${one.pool}/${one.id}`} empty="No such worker is connected." columns=${[
    ["Name", (one) => html`<${Named} of="worker" name=${one.name} pool=${one.pool}/>`, "text bare"],
    ["State", (one) => html`<span class=${`badge status ${one.unresponsive ? "bad" : one.hung ? "warn" : one.busy ? "good" : ""}`}>${workerState(one)}</span>${one.outage && html`<div class="dim">${visible(one.outage)}</div>`}`, "bare"],
    ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
    ["Slots", (one) => html`<${Slots} busy=${one.busy} of=${one.slots}/>${one.ahead > 0 && html`<div class="dim">${one.ahead} prefetched</div>`}`],
    ["Labels", (one) => pairs(one.labels).map((text) => html`<span class="badge tag" title=${visible(text)}>${text}</span>${" "}`), "text"],
    ["Kinds", (one) => (one.kinds.length ? one.kinds.map((kind) => html`<span class="badge tag"><${Named} of="kind" name=${kind} pool=${one.pool}/></span>${" "}`) : "any"), "text"],
    ["SDK", (one) => one.sdk && html`<span class="name" title=${visible(one.sdk)}>${one.sdk}</span>`],
    ["Connected", (one) => html`<${Time} ns=${one.connected_unix_ns} relative/>`, "short"],
  ]}/>`;
}

// `pools` are those of /v1/pools.
export function LostWorkers({ pools, matches }) {
  const rows = (pools ?? []).flatMap((pool) => (pool.lost_workers ?? []).map((one) => ({ ...one, pool: pool.name }))).filter(matches);
  return rows.length > 0 && html`<section class="card"><h2>Lost within the last hour</h2>
    <${Table} label="Lost workers" rows=${rows} id=${(one) => `${one.pool}/${one.name}/${one.lost_unix_ns}`} columns=${[
      ["Name", (one) => html`<span class="name">${one.name}</span>`, "text bare"],
      ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
      ["Lost", (one) => html`<${Time} ns=${one.lost_unix_ns} relative/>`, "short"],
      ["Was running", (one) => count(one.attempts), "number"],
      ["Still leased", (one) => count(one.leases), "number"],
    ]}/></section>`;
}
