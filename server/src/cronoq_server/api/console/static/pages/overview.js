// The first page: totals and charts, what needs a person, then pools and tenants.
import { html } from "../markup.js";
import { Attention } from "../attention.js";
import { Charts, usePeriod } from "../charts.js";
import { Backlogs, RecentErrors } from "../figures.js";
import { count } from "../format.js";
import { usePoll, useTitle } from "../hooks.js";
import { Link, PENDING, to } from "../links.js";
import { Missing, Trouble } from "../parts.js";
import { seesAll } from "../roles.js";
import { PoolTable, TenantTable, pending } from "../tables.js";

export function Overview({ who, values }) {
  const [view, error, again] = usePoll("/v1/pools", 2000);
  const [load] = usePoll("/v1/load?limit=20", 5000);
  useTitle("Overview");
  const [span, period] = usePeriod();
  const orMore = view?.unavailable_shards?.length ? "+" : "";
  const sum = (of) => (view?.pools ?? []).reduce((subtotal, pool) => subtotal + (of(pool) ?? 0), 0);
  const total = (of) => (view ? count(sum(of)) + orMore : "–");
  // A finishing worker runs attempts but offers no slots, so more can be busy than are offered.
  const tile = (label, href, of, limit) => html`<div class="tile"><${Link} href=${href}>
    <span class="dim">${label}</span> <b>${total(of)} ${limit && sum(of) <= sum(limit) && html`<span class="dim">of ${total(limit)}</span>`}</b><//></div>`;
  return html`
    <div class="head"><h1>Overview</h1>${period}</div>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <div class="tiles">
      ${tile("Pending", to.tasks({ status: PENDING }), pending)}
      ${tile("Ready to run", to.tasks({ status: "ready" }), (pool) => pool.ready)}
      ${tile("Busy slots", to.tasks({ status: "running" }), (pool) => pool.busy, (pool) => pool.capacity)}
      ${tile("Workers", "#/workers", (pool) => pool.workers_connected)}
    </div>
    <div class="lookout">
      <${Charts} span=${span}/>
      <${Attention} values=${values}/>
    </div>
    <section class="card"><h2>Pools</h2><${PoolTable} pools=${view?.pools} missing=${view?.unavailable_shards} unserved=${load?.unserved} who=${who} changed=${again}/>
      <p class="dim small">Succeeded and Failed count since the leader took over; a redrive does not lower them.</p></section>
    <${Backlogs}/>
    ${seesAll(who) && html`<${RecentErrors}/>`}
    ${load?.tenants.length > 0 && html`<section class="card"><h2>Busiest tenants</h2><${TenantTable} tenants=${load.tenants} most=${5}/></section>`}`;
}
