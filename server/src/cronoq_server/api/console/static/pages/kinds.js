// The kinds of all pools, or one of them: its declaration, its pause and a form that submits a task.
import { useRef, useState } from "../lib/preact.js";
import { html } from "../markup.js";
import { call, query, randomId } from "../api.js";
import { Content } from "../content.js";
import { count, pairs, seconds, words } from "../format.js";
import { useListing, usePoll, useTitle } from "../hooks.js";
import { Link, Named, to } from "../links.js";
import { Act, Find, Missing, Pager, Time, Trouble, isRepeatedClick } from "../parts.js";
import { mayChange, useWho } from "../roles.js";
import { PayloadForm } from "../schema-form.js";
import { Counted, Table } from "../tables.js";

const pathOf = ({ pool, name }) => `/v1/kinds/${encodeURIComponent(pool)}/${encodeURIComponent(name)}`;

const Badges = ({ kind }) => html`${kind.paused && html` <span class="badge warn">paused</span>`}${!kind.declared && html` <span class="badge">not declared</span>`}`;

function Ready({ kind }) {
  const filter = { pool: kind.pool, kind: kind.name, status: "ready" };
  if (kind.waiting_hidden) return html`<${Link} href=${to.tasks(filter)} label=${`Show ready tasks of ${kind.name}`}>Show<//>`;
  return html`<${Counted} value=${kind.waiting} what=${`ready of ${kind.name}`} filter=${filter}/>`;
}

function Pause({ kind, changed }) {
  if (useWho().role !== "admin") return null;
  return kind.paused
    ? html`<${Act} key="resume" label="Resume" of=${kind.name} path=${`${pathOf(kind)}/resume`} done=${changed}/>`
    : html`<${Act} key="pause" label="Pause" of=${kind.name} path=${`${pathOf(kind)}/pause`} done=${changed}
        ask=${`No more tasks of ${kind.name} start in pool ${kind.pool} until you resume it. Running ones finish, and new ones wait.`}/>`;
}

export function Kinds({ who, values }) {
  const filter = { pool: values.get("pool"), text: values.get("text") ?? "", after: values.get("after") };
  const [view, error, again] = useListing("kinds", filter, 3000);
  useTitle(filter.text, "Kinds");
  return html`
    <h1>Kinds</h1>
    <${Find} label="Part of a kind's name" text=${filter.text} address=${(text) => `#/kinds${query({ pool: filter.pool, text })}`}/>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <section class="card">
      <${Table} label="Kinds" missing=${view?.unavailable_shards} rows=${view?.kinds} id=${pathOf} empty=${filter.text ? "No kind matches." : "No kinds yet. A worker declares its typed definitions when it starts."} columns=${[
        ["Kind", (one) => html`<${Named} of="kind" name=${one.name} pool=${one.pool}/><${Badges} kind=${one}/>
          ${one.description && html`<div class="dim small">${one.description.split("\n")[0].slice(0, 200)}</div>`}`, "text lead bare"],
        ["Pool", (one) => html`<${Named} of="pool" name=${one.pool}/>`],
        ["Workers", (one) => count(one.workers), "number"],
        ["Ready", (one) => html`<${Ready} kind=${one}/>`, "number"],
        who.role === "admin" && ["Actions", (one) => html`<${Pause} kind=${one} changed=${again}/>`, "bare actions"],
      ]}/>
      <${Pager} path="kinds" filter=${filter} next=${view?.next_after}/>
    </section>`;
}

export function Kind({ who, values }) {
  const [pool, name] = [values.get("pool") ?? "", values.get("name") ?? ""];
  const [kind, error, again] = usePoll(pathOf({ pool, name }), 3000);
  useTitle(`Kind ${name}`);
  return html`
    <p class="crumbs"><a href="#/kinds">Kinds</a></p>
    <div class="head"><h1>${name}${kind && html`<${Badges} kind=${kind}/>`}</h1>
      <div class="row">${kind && html`<${Pause} kind=${kind} changed=${again}/>`}</div></div>
    <${Trouble} error=${error}/>
    ${kind?.warning && html`<p class="note warn">${kind.warning}</p>`}
    ${kind && html`<div class="grid kind">
      <${About} kind=${kind}/>
      ${mayChange(who) && html`<${Submit} key=${pathOf(kind)} kind=${kind} done=${again}/>`}
    </div>
    ${[["payload", "Payload"], ["result", "Result"]].map(([role, title]) => kind[`${role}_schema`] != null && html`
      <details key=${role} class="card"><summary>${title} schema</summary><${Content} of=${kind} field=${`${role}_schema`}/></details>`)}`}`;
}

// Options are named as in a submit: durations end in "_s".
const labelOf = (name) => words(name.replace(/_s$/, ""));

function described(name, value) {
  if (name === "retry") return Object.entries(value).map(([part, one]) => `${labelOf(part)} ${described(part, one)}`).join(", ");
  if (typeof value === "object") return pairs(value).join(", ");
  return name.endsWith("_s") ? seconds(value) : String(value === true ? "yes" : value);
}

function About({ kind }) {
  const options = Object.entries(kind.options ?? {}).filter(([, value]) => value !== null && value !== false)
    .map(([name, value]) => [labelOf(name).replace(/^./, (one) => one.toUpperCase()), described(name, value)]).filter(([, text]) => text);
  const facts = {
    Pool: html`<${Named} of="pool" name=${kind.pool}/>`,
    Workers: count(kind.workers),
    Ready: html`<${Ready} kind=${kind}/>`,
    Declared: kind.declared && html`<${Time} ns=${kind.declared_unix_ns} relative/>${kind.declared_by && ` by ${kind.declared_by}`}`,
    SDK: kind.sdk,
  };
  const list = (entries) => html`<dl>${entries.map(([name, value]) => value && html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;
  return html`<section class="card" aria-label="About">
    <div class="head"><h2>About</h2><${Link} href=${to.tasks({ pool: kind.pool, kind: kind.name })}>Its tasks<//></div>
    ${kind.description && html`<p class="description">${kind.description}</p>`}
    ${list(Object.entries(facts))}
    <h2>Default options</h2>
    ${options.length ? list(options) : html`<p class="dim">None: its tasks get those of the pool.</p>`}
  </section>`;
}

function Submit({ kind, done }) {
  const [outcome, setOutcome] = useState({});
  // A try without an answer keeps its key, whether the browser or the user repeats it.
  const unanswered = useRef(new Map());
  async function submit(read, form) {
    setOutcome({ isBusy: true });
    let key;
    try {
      const payload = read();
      const [ownKey, content] = [new FormData(form).get("key").trim(), JSON.stringify([kind.name, kind.pool, payload])];
      if (!unanswered.current.has(content)) unanswered.current.set(content, `console-${randomId()}`);
      key = ownKey || unanswered.current.get(content);
      const head = JSON.stringify({ kind: kind.name, pool: kind.pool, key });
      // The payload is joined as text, so that long numbers keep their digits.
      const json = payload === undefined ? head : `${head.slice(0, -1)},"payload":${payload}}`;
      const task = await call("/v1/tasks", { method: "POST", json });
      unanswered.current.delete(content);
      setOutcome({ task: ownKey ? task : { id: task.id } });
      done();
    } catch (error) {
      setOutcome({ error, key });
    }
  }
  const { task, error, isBusy } = outcome;
  const ignoreHeldEnter = (event) => event.repeat && event.key === "Enter" && !event.target.matches("textarea") && event.preventDefault();
  return html`<section class="card" aria-label="Submit a task" onKeyDown=${ignoreHeldEnter}><h2>Submit a task</h2>
    <${PayloadForm} schema=${kind.payload_schema} onSubmit=${submit}>
      <${Trouble} error=${error}/>
      ${error?.isOutcomeUnknown && html`<p class="note warn">The task may exist. Submitting again with the key <code>${outcome.key}</code> makes no second one. While you stay on this page, the unchanged form uses it.</p>`}
      ${task && html`<p class="note good" role="status">${task.duplicate ? "Nothing was submitted. This key belongs to task" : "Submitted task"} <${Named} of="task" name=${task.id}/>.</p>`}
      <div class="row"><label class="grow">Idempotency key (optional)<input name="key"/></label><button class="main" disabled=${isBusy}
        onClick=${(event) => isRepeatedClick(event) && event.preventDefault()}>Submit</button></div>
    <//>
  </section>`;
}
