// The first page: what needs a person, then pools, tenants and history.
import { html } from "../markup.js";
import { Attention } from "../attention.js";
import { Charts } from "../charts.js";
import { count } from "../format.js";
import { usePoll, useTitle } from "../hooks.js";
import { Link, PENDING, to } from "../links.js";
import { Missing, Trouble } from "../parts.js";
import { PoolTable, TenantTable, pending } from "../tables.js";

export function Overview({ who, values }) {
  const [view, error, again] = usePoll("/v1/pools", 2000);
  const [load] = usePoll("/v1/load?limit=20", 5000);
  const [server] = usePoll("/console-data/server", 5000);
  useTitle("Overview");
  const tile = (label, href, of) => html`<div class="tile"><${Link} href=${href}>
    <b>${view ? count(view.pools.reduce((sum, pool) => sum + (of(pool) ?? 0), 0)) : "–"}</b> <span>${label}</span><//></div>`;
  return html`
    <h1>Overview</h1>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <${Attention} who=${who} values=${values} pools=${view?.pools} resources=${load?.resources} unserved=${load?.unserved} server=${server}/>
    <div class="tiles">
      ${tile("pending", to.tasks({ status: PENDING }), pending)}
      ${tile("ready", to.tasks({ status: "ready" }), (pool) => pool.ready)}
      ${tile("busy slots", to.tasks({ status: "running" }), (pool) => pool.busy)}
      ${tile("workers", "#/workers", (pool) => pool.workers_connected)}
    </div>
    <section class="card"><h2>Pools</h2><${PoolTable} pools=${view?.pools} who=${who} changed=${again}/>
      <p class="dim">Succeeded and Failed count since the leader took over; a redrive does not lower them.</p></section>
    ${load?.tenants.length > 0 && html`<section class="card"><h2>Busiest tenants</h2><${TenantTable} tenants=${load.tenants} most=${5}/></section>`}
    <${Charts}/>`;
}
