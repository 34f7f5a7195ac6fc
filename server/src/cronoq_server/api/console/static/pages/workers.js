// The connected workers, or one of them with what it runs.
import { html } from "../lib/preact.js";
import { usePoll, useTasks, useTitle } from "../hooks.js";
import { Missing, Trouble } from "../parts.js";
import { TaskTable, WorkerTable } from "../tables.js";

const RUNNING_MAX = 10_000;

export function Workers({ who, values }) {
  const [name, pool] = [values.get("name"), values.get("pool")];
  const [view, error] = usePoll("/v1/workers", 3000);
  const [running, tasksError] = useTasks(name && who.role === "admin" && { pool, status: "running" }, RUNNING_MAX, 5000);
  const title = name ? `Worker ${name}` : "Workers";
  useTitle(title);
  return html`
    <h1>${title}</h1>
    <${Trouble} error=${error ?? tasksError}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <section class="card"><${WorkerTable} workers=${view?.workers.filter((one) => (!name || one.name === name) && (!pool || one.pool === pool))}/></section>
    ${running && html`<section class="card"><h2>Running now</h2><${TaskTable} page=${{ ...running, tasks: running.tasks.filter((task) => task.worker === name) }}/></section>`}`;
}
