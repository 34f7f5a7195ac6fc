// What the server remembers: errors of a past window, figures by kind, and whether pools keep up.
import { html, visible } from "./markup.js";
import { query } from "./api.js";
import { count, millis, rate, seconds, words } from "./format.js";
import { usePoll } from "./hooks.js";
import { FAILURES, Link, Named, to } from "./links.js";
import { Missing, Time } from "./parts.js";
import { Table } from "./tables.js";

const TENANTS_NAMED = 3;
const SLOWER_FROM = 1.25;
const TRENDS = { keeping_up: "good", draining: "active", growing: "bad", stalled: "bad", steady: "warn", paused: "warn" };
const OTHER = "(other)";

const failed = (figures) => FAILURES.reduce((sum, status) => sum + (figures.ended[status] ?? 0), 0);
const kindOf = (one) => (one.kind === OTHER ? OTHER : one.kind ? html`<${Named} of="kind" name=${one.kind} pool=${one.pool}/>` : "–");

function Tenants({ group, filter }) {
  const name = (one) => html`<div key=${one.tenant}>${one.tenant === OTHER ? OTHER
    : html`<${Link} kind="name" href=${to.history({ ...filter, tenant: one.tenant })}>${one.tenant}<//>`} <span class="dim" title=${`${count(one.attempts)} failed attempts, ${count(one.failed)} failed tasks`}>${count(Math.max(one.attempts, one.failed))}</span></div>`;
  const rest = group.tenants.slice(TENANTS_NAMED);
  const more = rest.length + group.tenants_omitted;
  const plus = group.tenants.some((one) => one.tenant === OTHER) ? "+" : "";
  return html`${group.tenants.slice(0, TENANTS_NAMED).map(name)}
    ${more > 0 && html`<details><summary>${count(more)}${plus} more</summary>${rest.map(name)}</details>`}`;
}

// `filter` selects these errors on the History page; a tenant's link narrows it.
export function ErrorTable({ groups, filter, missing, partial }) {
  return html`<${Table} label="Errors" missing=${missing} rows=${groups} id=${(one) => JSON.stringify([one.pool, one.kind, one.signature])} empty=${partial ? "None are recorded by name." : "No errors were recorded in this time."} columns=${[
    ["Error", (one) => html`<span class="name wraps" title=${visible(one.signature)}>${one.signature}</span>
      ${one.example_ids.length > 0 && html`<div class="dim small">Examples: ${one.example_ids.slice(0, 3).map((id) => html`<${Named} of="task" name=${id}/> `)}</div>`}`, "text bare"],
    ["Kind", kindOf],
    ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`, "hide-small"],
    ["Attempts", (one) => count(one.attempts), "number"],
    ["Failed", (one) => count(one.failed), "number"],
    ["Redriven", (one) => count(one.redriven), "number"],
    ["Recovered", (one) => count(one.recovered), "number"],
    ["First", (one) => html`<${Time} ns=${one.first_unix_ns}/>`],
    ["Last", (one) => html`<${Time} ns=${one.last_unix_ns} other=${one.first_unix_ns}/>`],
    ["Tenants", (one) => html`<${Tenants} group=${one} filter=${filter}/>`],
  ]}/>`;
}

export function KindFigureTable({ kinds, missing }) {
  const times = (of) => (of.count ? `${seconds(of.p50_s)} / ${seconds(of.p95_s)}` : "–");
  const both = (field) => (one) => html`${times(one.figures[field])}<div class="dim">was ${times(one.earlier[field])}</div>`;
  const slowdown = (one) => (one.slowdown ? html`<span class=${one.slowdown >= SLOWER_FROM ? "badge warn" : ""}>${one.slowdown.toFixed(2)}×</span>` : "–");
  return html`<${Table} label="Kinds" missing=${missing} rows=${kinds} id=${(one) => `${one.pool}/${one.kind}`} empty="No tasks in this time." columns=${[
    ["Kind", kindOf, "text bare"],
    ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
    ["Slowdown", slowdown, "number"],
    ["Run p50 / p95", both("run"), "number"],
    ["Wait p50 / p95", both("wait"), "number"],
    ["Submitted", (one) => html`${count(one.figures.submitted)}<div class="dim">was ${count(one.earlier.submitted)}</div>`, "number"],
    ["Succeeded", (one) => count(one.figures.ended.succeeded), "number hide-small"],
    ["Failed", (one) => count(failed(one.figures)), "number"],
    ["Cancelled", (one) => count((one.figures.ended.cancelled ?? 0) + (one.figures.ended.skipped ?? 0)), "number hide-small"],
    ["Failed attempts", (one) => count(one.figures.failed_attempts), "number hide-small"],
  ]}/>`;
}

// The lines of the History page's charts. An interval without a point had nothing happen in it,
// but within a gap of its pool, tasks may have been ready.
export function course(view) {
  const second = (ns) => millis(ns) / 1000;
  const step = view.step_s;
  const slot = (ns) => Math.floor(second(ns) / step) * step;
  const points = new Map();
  for (const { pool, points: own } of view.pools) {
    for (const one of own) points.set(slot(one.at_unix_ns), [...points.get(slot(one.at_unix_ns)) ?? [], { ...one, pool }]);
  }
  const last = Math.max(...points.keys(), Math.min(second(view.before_unix_ns) - 1, Date.now() / 1000));
  const at = [];
  for (let time = Math.max(slot(view.since_unix_ns), Math.floor(last / step - 400) * step); time <= last; time += step) at.push(time);
  const total = (label, of) => ({ label, values: at.map((time) => (points.get(time) ?? []).reduce((sum, one) => sum + of(one.figures) / one.span_s, 0)) });
  const isInGap = (gaps, time) => gaps.some((gap) => slot(gap.since_unix_ns) <= time && time < second(gap.before_unix_ns));
  const byPool = (of) => view.pools.map(({ pool, gaps }) => ({
    label: pool, values: at.map((time) => { const found = points.get(time)?.find((one) => one.pool === pool); return of(found, isInGap(gaps, time)); }),
  }));
  return {
    at,
    flow: [total("submitted or redriven", (one) => one.submitted + one.redriven), total("ended", (one) => Object.values(one.ended).reduce((a, b) => a + b, 0))],
    failures: [total("failed attempts", (one) => one.failed_attempts), total("failed tasks", failed)],
    run: byPool((one) => (one?.figures.run.count ? one.figures.run.p95_s : null)),
    ready: byPool((one, isUnknown) => (isUnknown ? null : one?.ready ?? 0)),
  };
}

export function Backlogs({ pool }) {
  const [view, error] = usePoll("/v1/backlogs", 5000);
  if (error && !view) return null; // figures are off, or the page already shows the trouble
  const rows = view?.backlogs.filter((one) => !pool || one.pool === pool);
  return html`<section class="card"><h2>Keeping up</h2>
    ${!(pool && rows?.length) && html`<${Missing} shards=${view?.unavailable_shards}/>`}
    <${Table} label="Backlogs" missing=${view?.unavailable_shards} rows=${rows} id=${(one) => one.pool} empty="No such pool." columns=${[
      ["Pool", (one) => html`<span class="name">${one.pool}</span>`, "bare"],
      ["Trend", (one) => html`<span class=${`badge status ${TRENDS[one.trend] ?? ""}`}>${words(one.trend)}</span>`, "bare"],
      ["Drained in", (one) => seconds(one.drained_in_s), "number"],
      ["Ready", (one) => count(one.ready), "number"],
      ["Retrying", (one) => count(one.retrying), "number hide-small"],
      ["Change", (one) => `${one.growth_per_s < 0 ? "−" : one.growth_per_s > 0 ? "+" : ""}${rate(Math.abs(one.growth_per_s))}`, "number"],
      ["Submitted", (one) => rate(one.submitted_per_s), "number hide-small"],
      ["Ended", (one) => rate(one.ended_per_s), "number hide-small"],
    ]}/></section>`;
}

// The largest errors of the last day, repaired or not; nothing if there were none.
export function RecentErrors({ pool }) {
  const [view] = usePoll(`/v1/errors${query({ pool, limit: 5 })}`, 15_000);
  if (!view?.groups.length && !view?.unavailable_shards?.length) return null;
  const filter = { pool, span: 86_400 };
  return html`<section class="card">
    <div class="head"><h2>Errors of the last 24 hours</h2><${Link} href=${to.history(filter)}>All errors<//></div>
    <${Missing} shards=${view.unavailable_shards}/>
    <${ErrorTable} groups=${view.groups} filter=${filter} missing=${view.unavailable_shards}/></section>`;
}
