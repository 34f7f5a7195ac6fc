// The connected workers, or one of them with what it runs.
import { html } from "../markup.js";
import { query } from "../api.js";
import { includesInAnyCase } from "../format.js";
import { useListing, usePoll, useTasks, useTitle } from "../hooks.js";
import { Find, Missing, Pager, Trouble } from "../parts.js";
import { LostWorkers, TaskTable, WorkerTable } from "../tables.js";
import { seesAll } from "../roles.js";

const RUNNING_MAX = 10_000;

export function Workers({ who, values }) {
  const [name, pool] = [values.get("name"), values.get("pool")];
  const filter = { name, pool, text: values.get("text") ?? "", after: values.get("after") };
  const [view, error] = useListing("workers", { pool, text: filter.text, after: filter.after }, 3000, name);
  const [running, tasksError] = useTasks(name && seesAll(who) && { pool, status: "running" }, RUNNING_MAX, 5000);
  const [all] = usePoll("/v1/pools", 3000);
  const matches = (one) => (!pool || one.pool === pool) && (name ? one.name === name : includesInAnyCase(one.name, filter.text));
  const title = name ? `Worker ${name}` : "Workers";
  useTitle(title);
  return html`
    <h1>${title}</h1>
    ${!name && html`<${Find} label="Part of a worker's name" text=${filter.text} address=${(text) => `#/workers${query({ pool, text })}`}/>`}
    <${Trouble} error=${error ?? tasksError}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <section class="card"><${WorkerTable} missing=${view?.unavailable_shards} workers=${view?.workers}/>
      <${Pager} path="workers" filter=${filter} next=${view?.next_after}/></section>
    <${LostWorkers} pools=${all?.pools} matches=${matches}/>
    ${running && html`<section class="card"><h2>Running now</h2><${TaskTable} page=${{ ...running, tasks: running.tasks.filter((task) => task.worker === name) }} error=${tasksError}/></section>`}`;
}
