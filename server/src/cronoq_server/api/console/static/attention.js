// What needs a person. The server finds it; this adds links and actions.
import { useRef } from "./lib/preact.js";
import { html } from "./markup.js";
import { call, query } from "./api.js";
import { count, counted, millis } from "./format.js";
import { REST_PER_PAGE_MS, useLoad, usePoll } from "./hooks.js";
import { FAILURES, Link, PENDING, to } from "./links.js";
import { Choice, Time, Trouble } from "./parts.js";
import { HoldActions } from "./sequences.js";

const PERIODS = [[1, "1 hour"], [6, "6 hours"], [24, "24 hours"], [168, "7 days"]];
const FAILURES_PAGE = 500;
const FAILURES_MAX = 50_000;
// However many failures there are, a new cause shows within two minutes.
const FAILURES_REST_MAX_MS = 120_000;
const SHOWN = 6;
// The server lists no more items of one condition.
const ITEMS_MAX = 200;

const isFailed = (item) => item.condition === "tasks_failed";
const total = (items) => items.reduce((sum, item) => sum + item.count, 0);
const amount = (item, word) => `${count(item.count)}${item.partial ? "+" : ""} ${word}`;

const waiting = (item) => amount(item, "waiting");
const queue = (item) => ({
  noun: "pool problem", label: waiting(item), more: ["Show the pool", to.pool(item.pool)],
  href: to.tasks({ pool: item.pool, kind: item.kind, status: item.kind ? PENDING : "ready" }),
});
const resource = (item) => ({ noun: "resource", label: waiting(item), href: to.tasks({ resource: item.name, status: "ready" }), more: ["Show the resource", to.resource(item.name)] });
const schedule = (label) => (item) => ({ noun: "schedule", label, href: to.schedule(item.name, item.pool) });
const server = (label) => () => ({ noun: "server problem", label, href: "#/servers" });

// By condition: the noun of its section, its badge, and where it leads. Others are problems of servers.
const LOOKS = {
  sequence_held: (item) => ({ noun: "held sequence", label: waiting(item), href: to.sequence({ ...item, sequence: item.name }) }),
  tasks_failed: (item, since) => ({ noun: "failure group", label: amount(item, "failed"), filter: { kind: item.kind, signature: item.signature, status: FAILURES, since, pool: item.pool } }),
  tasks_retrying: (item) => ({ noun: "retry group", label: amount(item, "retrying"), filter: { kind: item.kind, signature: item.signature, status: "retrying", pool: item.pool } }),
  pool_paused: queue,
  webhook_down: queue,
  pool_without_workers: queue,
  no_suitable_worker: queue,
  pool_behind: queue,
  worker_lost: (item) => ({ noun: "worker", label: "worker", href: item.severity === "critical" ? to.tasks({ pool: item.pool, status: "running" }) : to.worker(item.name, item.pool) }),
  worker_unresponsive: (item) => ({ noun: "worker", label: "worker", href: to.worker(item.name, item.pool) }),
  handlers_hung: (item) => ({ noun: "worker", label: amount(item, "hung"), href: to.worker(item.name, item.pool) }),
  resource_missing: resource,
  resource_used_up: resource,
  schedule_quarantined: schedule("missed"),
  schedule_paused: schedule("paused"),
  schedule_skipped: schedule("missed"),
  schedule_undeclared: schedule("undeclared"),
  memory_full: () => ({ noun: "memory problem", label: "memory", href: to.tasks({ status: PENDING }) }),
  store_loss: server("database"),
  outbox_blocked: () => ({ noun: "outbox problem", label: "outbox" }),
};

function FailureFacts({ item, filter }) {
  const tenants = Object.entries(item.tenants ?? {}).sort((a, b) => b[1] - a[1]);
  // A retry group has only each task's latest failure, so its start is unknown.
  const lead = isFailed(item) ? html`since <${Time} ns=${item.since_unix_ns}/>${item.partial && " or earlier"}, last` : "last failure";
  return html`${lead} <${Time} ns=${item.last_unix_ns} relative/>
    ${tenants.length > 0 && (tenants[0][1] === item.count ? " · only tenant" : ` · ${counted(item.tenant_count, "tenant")}:`)}
    ${tenants.slice(0, 3).map(([tenant, tasks]) => html` <span class="name"><${Link} href=${to.tasks({ ...filter, tenant })}>${tenant}<//> (${count(tasks)})</span>`)}
    ${tenants.length > 0 && item.tenant_count > 3 && ` and ${count(item.tenant_count - 3)} more`}
    ${tenants.length > 0 && item.without_tenant > 0 && ` · ${count(item.without_tenant)} without a tenant`}`;
}

// The kind stands out, since the error after it may be long.
const titleOf = ({ title, kind, signature }) =>
  signature && title.startsWith(kind) ? html`<b>${kind}</b>${title.slice(kind.length)}` : title;

function Item({ item, look, changed }) {
  const { label, filter, more, href = filter && to.tasks(filter) } = look;
  const isHold = item.condition === "sequence_held";
  return html`<li><span class=${`badge ${item.severity === "critical" ? "bad" : "warn"}`}>${label}</span><div>
    ${href ? html`<${Link} kind="title" href=${href}>${titleOf(item)}<//>` : item.title}
    <div class="dim">
      ${item.signature ? html`<${FailureFacts} item=${item} filter=${filter}/>` : item.detail}
      ${more && html` <${Link} href=${more[1]}>${more[0]}<//>`}
      ${isHold && html` <${Link} href=${to.task(item.task_id)}>Show the task<//><${HoldActions} hold=${{ ...item, sequence: item.name }} changed=${changed}/>`}
    </div></div></li>`;
}

function Items({ items, noun }) {
  // An item that changed lists would lose its open dialog.
  const firstKeys = useRef(null);
  if (!firstKeys.current || !document.querySelector("dialog[open]")) firstKeys.current = items.slice(0, SHOWN).map((item) => item.key);
  const isFirst = (item) => firstKeys.current.includes(item.key);
  const rest = items.filter((item) => !isFirst(item));
  return html`<ul class="items">${items.filter(isFirst)}</ul>
    ${rest.length > 0 && html`<details><summary>Show ${counted(rest.length, `more ${noun}`)}</summary><ul class="items">${rest}</ul></details>`}`;
}

// Counting many failures is costly, so it is done apart from the frequent poll, and only if that found many.
function useAllFailures(path) {
  return useLoad(path, async (signal, _, defer) => {
    const found = await call(path, { signal });
    const pages = found.more_failures ? Infinity : Math.ceil(total(found.items.filter(isFailed)) / FAILURES_PAGE);
    defer(Math.min(FAILURES_REST_MAX_MS, pages * REST_PER_PAGE_MS));
    return found;
  }, 10_000);
}

// For all pools, or for the one named `pool`.
export function Attention({ values, pool }) {
  const hours = PERIODS.find(([one]) => String(one) === values.get("hours"))?.[0] ?? 24;
  const asked = { pool, span_s: hours * 3600 };
  // A stated number keeps the frequent poll from searching far.
  const [found, error, again] = usePoll(`/v1/attention${query({ ...asked, max_failures: FAILURES_PAGE })}`, 3000);
  const [all, countError] = useAllFailures(found?.more_failures && `/v1/attention${query({ ...asked, max_failures: FAILURES_MAX })}`);
  const failures = (all ?? found)?.items.filter(isFailed) ?? [];
  const others = found?.items.filter((item) => !isFailed(item)) ?? [];
  const isFirst = (item) => ["shard_unavailable", "memory_full", "sequence_held"].includes(item.condition);
  const since = found && new Date(millis((all ?? found).since_unix_ns)).toISOString();
  const sections = new Map();
  // The server lists critical items first, and a section has one severity so that they stay there.
  for (const item of [...others.filter(isFirst), ...failures, ...others.filter((one) => !isFirst(one))]) {
    const look = (LOOKS[item.condition] ?? server("server"))(item, since);
    const key = JSON.stringify([item.condition, item.pool, item.kind, item.name, item.tenant, item.signature]);
    const section = `${item.severity} ${look.noun}`;
    if (!sections.has(section)) sections.set(section, { noun: look.noun, items: [] });
    sections.get(section).items.push(html`<${Item} key=${key} item=${item} look=${look} changed=${again}/>`);
  }
  const isCounting = found?.more_failures && !all;
  // The notes come from the frequent poll, which knows nothing of older failures.
  const isCut = all && failures.length >= ITEMS_MAX;
  const choose = (chosen) => { location.hash = `${pool ? "#/pool" : "#/"}${query({ name: pool, hours: chosen })}`; };
  return html`<section class="card" aria-label="Needs attention">
    <div class="head"><h2>Needs attention</h2><${Choice} label="Last" value=${hours} options=${PERIODS} onChange=${choose}/></div>
    <${Trouble} error=${error ?? countError}/>
    ${[...sections].map(([section, { noun, items }]) => html`<${Items} key=${section} noun=${noun} items=${items}/>`)}
    ${isCounting && html`<p class="dim">Counting… ${counted(total(failures), "failure")} so far.</p>`}
    ${all?.more_failures && html`<p class="dim">Counted the newest ${counted(total(failures), "failure")}; there may be more.</p>`}
    ${isCut && html`<p class="dim">The list stops at the ${ITEMS_MAX} largest failure groups.</p>`}
    ${!error && !found && html`<p class="dim">Checking…</p>`}
    ${!error && found && !sections.size && !(all ?? found).more_failures && html`<p class="note good">Nothing needs attention.</p>`}
    ${found?.notes.map((note) => html`<p class="dim">${note}</p>`)}
  </section>`;
}
