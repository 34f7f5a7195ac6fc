// One pool: what is wrong with it, what its workers run, and its running and ready tasks.
import { html } from "../markup.js";
import { Attention } from "../attention.js";
import { Charts, usePeriod } from "../charts.js";
import { Backlogs, RecentErrors } from "../figures.js";
import { useListing, usePoll, useTasks, useTitle } from "../hooks.js";
import { Link, to } from "../links.js";
import { Missing, Pager, Trouble } from "../parts.js";
import { PoolTable, TaskTable, WorkerTable } from "../tables.js";
import { seesAll } from "../roles.js";

export function Pool({ who, values }) {
  const name = values.get("name") ?? "";
  const [view, error, again] = usePoll("/v1/pools", 2000);
  const [load] = usePoll("/v1/load?limit=1", 5000);
  const [workers] = useListing("workers", { pool: name }, 3000);
  const pools = view?.pools.filter((one) => one.name === name);
  const mayBeDown = pools?.length === 0 && view.unavailable_shards?.length > 0;
  const [span, period] = usePeriod();
  useTitle(`Pool ${name}`);
  return html`
    <div class="head"><h1>Pool ${name}</h1>${period}</div>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    ${!mayBeDown && html`<section class="card"><${PoolTable} pools=${pools} unserved=${load?.unserved} who=${who} changed=${again}/></section>`}
    ${pools?.length > 0 && html`
      <div class="lookout">
        <${Charts} pool=${name} span=${span}/>
        <${Attention} values=${values} pool=${name}/>
      </div>
      <${Backlogs} pool=${name}/>
      ${seesAll(who) && html`<${RecentErrors} pool=${name}/>`}
      <section class="card"><h2>Workers</h2><${WorkerTable} workers=${workers?.workers}/>
        <${Pager} path="workers" filter=${{ pool: name }} next=${workers?.next_after}/></section>
      ${seesAll(who) && ["Running", "Ready"].map((title) => html`<${FirstCreated} title=${title} filter=${{ pool: name, status: title.toLowerCase() }}/>`)}`}`;
}

// Listings go by id, so after a delay, retry or redrive the first task need not have waited longest.
function FirstCreated({ title, filter }) {
  const [page, error] = useTasks(filter, 5, 5000);
  const label = `${title} tasks in order of creation`;
  return html`<section class="card">
    <div class="head"><h2>${label}</h2><${Link} href=${to.tasks(filter)}>All ${filter.status} tasks<//></div>
    <${Trouble} error=${error}/><${TaskTable} page=${page} error=${error} label=${label}/>
  </section>`;
}
