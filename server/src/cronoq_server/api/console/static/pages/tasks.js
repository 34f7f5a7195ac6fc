// Searching for tasks. The filter lives in the address, so that it can be sent to somebody else.
import { useLayoutEffect, useState } from "../lib/preact.js";
import { html } from "../markup.js";
import { call, query } from "../api.js";
import { Bulk } from "../bulk.js";
import { forInput, fromInput, instant, isTime, nanos, typed, words } from "../format.js";
import { usePoll, useTasks, useTitle } from "../hooks.js";
import { ENDED, PENDING, to } from "../links.js";
import { Missing, Time, Trouble } from "../parts.js";
import { TaskTable } from "../tables.js";
import { SelectionActions, selectColumn, useSelection } from "../selection.js";
import { StatusTabs, tabOf, useCounts } from "../tabs.js";
import { mayChange, seesAll } from "../roles.js";

const STATUSES = [...PENDING, "running", ...ENDED];
const LISTS = { kind: "Kind", pool: "Pool", tenant: "Tenant", key: "Exact key", tag: "Tag (name=value)" };
const SINGLES = { sequence: "Sequence", schedule: "Schedule", resource: "Resource", starter: "Subtask of (id)" };
const TIMES = { since: "Ended since", before: "Ended before" };
const FIELDS = ["text", ...Object.keys(LISTS), "without_tenant", "signature", "status", ...Object.keys(SINGLES), ...Object.keys(TIMES)];
const LIMIT = 50;
const LONG_SEARCH_PAGES = 3;
const LONG_NUMBER = /^\d{10,20}$/;

// The same filter as a listing's query and as a bulk call's body. An unreadable time is passed on
// and refused: dropping it would widen the filter.
function requests({ pool, status, kind, key, tag, tenant, ...rest }) {
  const time = ([text]) => (isTime(text) ? nanos(text) : text);
  const common = { text: rest.text[0], signature: rest.signature[0], schedule: rest.schedule[0], resource: rest.resource[0],
    without_tenant: rest.without_tenant[0] === "true" || rest.without_tenant[0],
    sequence: rest.sequence[0], ended_since_unix_ns: time(rest.since), ended_before_unix_ns: time(rest.before) };
  const tags = Object.fromEntries(tag.map((text) => { const [name, ...value] = text.split("="); return [name, value.join("=")]; }));
  return [{ ...common, pool, status, kind, key, tag, tenant, starter: rest.starter[0] }, { ...common, pools: pool, statuses: status, kinds: kind, keys: key, tags, tenants: tenant }];
}

function described(field, values) {
  if (field === "without_tenant" && values[0] === "true") return "no tenant";
  if (field in TIMES) return `ended ${field} ${isTime(values[0]) ? instant(nanos(values[0])) : values[0]}`;
  return `${{ signature: "error", starter: "subtask of" }[field] ?? field}: ${(field === "status" ? values.map(words) : values).join(", ")}`;
}

// No listing has the rows of an outbox, but a lookup by key gives them with id 0, or their refusal.
function OutboxRow({ name }) {
  const [task, error] = usePoll(`/v1/task-by-key${query({ key: name })}`, 10_000);
  if (error?.details?.outbox) return html`<${Trouble} error=${error}/>`;
  if (error?.isTransient || error?.status >= 500) return html`<p class="note warn">
    Could not check whether the key <span class="name">${name}</span> is in an outbox: ${error.message}</p>`;
  return !error && task?.id === "0" && html`<p class="note warn">
    The task with the key <span class="name">${name}</span> still waits in ${task.waiting_for[0]}, so it is not listed yet.</p>`;
}

// An id is searched for as text if its lookup fails, as in an outage. No listing matches ids.
function IdMatch({ id }) {
  const [task] = usePoll(`/v1/tasks/${id}`, 0);
  return task && html`<p class="note">This number is a task's id. <a href=${to.task(id)}>Open task ${id}</a></p>`;
}

export function Tasks({ who, shards, hasOutboxes, values }) {
  const given = Object.fromEntries(FIELDS.map((field) => [field, values.getAll(field).filter(Boolean)]));
  // In an address, the plus sign of a typed offset stands for a space.
  for (const field of Object.keys(TIMES)) given[field] = given[field].map((text) => text.replace(/^(\S+T[\d:.]+) (\d\d:?\d\d)$/, "$1+$2"));
  const after = values.get("after");
  const [listing, filter] = requests(given);
  const [livePage, error, listAgain] = useTasks({ ...listing, after, newest_first: true, payload_previews: true }, LIMIT, after ? 0 : 3000, shards.length > 1);
  const [counts, , countAgain] = useCounts(listing, who);
  const again = () => { listAgain(); countAgain(); };
  const selection = useSelection(to.tasks({ ...given, after }), livePage);
  const { page } = selection;
  const unlistedKeys = [...new Set([...given.text, ...given.key])].filter((key) => page?.tasks.every((task) => task.key !== key));
  const active = FIELDS.filter((field) => given[field].length).map((field) => [field, described(field, given[field])]);
  const chips = active.filter(([field]) => field !== "status" || !tabOf(given.status));
  // Bulk changes wait until the filter in effect is the one on the screen. They cannot filter by starter.
  const unknown = [...values.keys()].filter((name) => name !== "after" && !FIELDS.includes(name));
  // The listing refuses a tag with two values or none; a bulk call's body would hold the last, or an empty one.
  const losesTag = Object.keys(filter.tags).length < new Set(given.tag).size || given.tag.some((one) => !one.includes("="));
  const [isEdited, setEdited] = useState(false);
  useLayoutEffect(() => setEdited(false), [to.tasks(given)]);
  useTitle(...active.map(([, text]) => text), "Tasks");
  return html`
    <div class="head"><h1>Tasks</h1>${mayChange(who) && html`<${Bulk} key=${to.tasks(given)} filter=${filter} listing=${listing} done=${again}
      description=${active.map(([, text]) => text).join("; ")} disabled=${isEdited || losesTag || unknown.length > 0 || given.starter.length > 0}/>`}</div>
    <${StatusTabs} given=${given} counts=${counts}/>
    <${Search} key=${to.tasks(given)} given=${given} who=${who} tasks=${page?.tasks ?? []} setEdited=${setEdited}/>
    ${isEdited && html`<p class="dim">The changed filter is not applied yet.</p>`}
    ${unknown.length > 0 && html`<p class="note warn">Unknown in the address, and ignored: ${unknown.join(", ")}. Filters are ${FIELDS.join(", ")}.</p>`}
    ${chips.length > 0 && html`<p class="chips">${chips.map(([field, text]) => html`
      <a class="badge tag" href=${to.tasks({ ...given, [field]: [] })} aria-label=${`Remove filter ${text}`}><span class="name">${text}</span> ×</a>`)}<a href="#/tasks">Clear</a></p>`}
    <${Trouble} error=${error}/>
    <${Missing} shards=${page?.unavailable_shards}/>
    ${LONG_NUMBER.test(listing.text ?? "") && html`<${IdMatch} id=${listing.text}/>`}
    ${hasOutboxes && unlistedKeys.map((key) => html`<${OutboxRow} key=${key} name=${key}/>`)}
    ${!page?.searching && page?.pages >= LONG_SEARCH_PAGES && html`<p class="dim">
      This long search is seldom repeated. It last ran at <${Time} ns=${nanos(page.at)}/>. <button onClick=${again}>Search again</button></p>`}
    ${!(error && !page?.tasks.length) && html`<section class="card">
      <${TaskTable} page=${page} error=${error} first=${mayChange(who) && !page?.searching && selectColumn(selection)}/>
      ${given.text.length > 0 && html`<p class="dim small">The search covers keys, kinds, tags, tenants, sequences and messages, but not payloads, outputs, logs, or failure codes and details.
        ${/^[^=]+=/.test(given.text[0]) && html` A tag's name and value are searched apart: <a href=${to.tasks({ ...given, text: [], tag: [...given.tag.filter((one) => one.split("=")[0] !== given.text[0].split("=")[0]), given.text[0]] })}>filter by the tag ${given.text[0]}</a>.`}</p>`}
      ${given.signature.length > 0 && page?.tasks.some((task) => task.starter && ENDED.includes(task.status)) && html`<p class="dim small">
        Unlike the overview's count, this list includes any subtasks that their starters forgot in a redrive.</p>`}
      <div class="pager">
        ${after && html`<a href=${to.tasks(given)}>Newest</a>`}
        ${!page?.searching && page?.next_after && html`<a href=${to.tasks({ ...given, after: page.next_after })}>Older</a>`}
      </div>
    </section>`}
    <${SelectionActions} key=${`selection${to.tasks({ ...given, after })}`} selection=${selection} done=${again}/>`;
}

// Names to offer for each field: the server's if the role may ask, and those of the tasks shown.
function useKnown(mayAsk, tasks) {
  const [load] = usePoll(mayAsk && "/v1/load?limit=200", 0);
  const [pools] = usePoll(mayAsk && "/v1/pools", 0);
  const [schedules] = usePoll(mayAsk && "/v1/schedules?limit=500", 0);
  const names = (all) => all?.map((one) => one.name);
  const known = { kind: load?.kinds, tenant: load?.tenants.map((one) => one.tenant), resource: names(load?.resources), pool: names(pools?.pools), schedule: names(schedules?.schedules) };
  return (field) => [...new Set([...(known[field] ?? []), ...tasks.map((task) => task[field])])].filter(Boolean).sort();
}

function Search({ given, who, tasks, setEdited }) {
  const [open, setOpen] = useState(false);
  const known = useKnown(open && seesAll(who), tasks);
  async function search(event) {
    event.preventDefault();
    const inputs = [...event.target.elements].filter((one) => one.type !== "checkbox" || one.checked);
    const next = Object.fromEntries(FIELDS.map((field) => [field, inputs.filter((one) => one.name === field).map(typed).filter(Boolean)]));
    for (const field of Object.keys(TIMES)) next[field] = next[field].map((text) => fromInput(text, given[field][0]));
    // "#42" is always an id. Long numbers are tried as one; short ones are more often part of a key.
    const [, sign, digits] = /^(#?)(\d{1,20})$/.exec(next.text[0] ?? "") ?? [];
    const isId = sign || (LONG_NUMBER.test(digits ?? "") && await call(`/v1/tasks/${digits}`).catch(() => null));
    location.hash = isId ? to.task(digits) : to.tasks({ ...next, signature: given.signature });
    setEdited(false);
  }
  return html`<form role="search" onSubmit=${search} onInput=${() => setEdited(true)}>
    <div class="row tight">
      <input class="grow" type="search" name="text" aria-label="Search" placeholder="Part of a key, kind, tag, tenant, sequence or message, or #id" defaultValue=${given.text[0] ?? ""}/>
      <button type="button" aria-expanded=${String(open)} aria-controls="filters" onClick=${() => setOpen(!open)}>Filters</button>
      <button>Search</button>
    </div>
    <div class="card" id="filters" hidden=${!open}>
      <fieldset><legend>Status</legend>${STATUSES.map((status) => html`
        <label><input type="checkbox" name="status" value=${status} defaultChecked=${given.status.includes(status)}/> ${words(status)}</label>`)}</fieldset>
      <fieldset><label><input type="checkbox" name="without_tenant" value="true" defaultChecked=${given.without_tenant[0] === "true"}/> Only tasks without a tenant</label></fieldset>
      <div class="fields">
        ${Object.entries({ ...LISTS, ...SINGLES }).map(([field, label]) => html`
          ${(field in LISTS ? [...given[field], ""] : [given[field][0] ?? ""]).map((value) => html`
            <label>${label}<input name=${field} list=${`known-${field}`} autocomplete="off" autocapitalize="off" defaultValue=${value}/></label>`)}
          <datalist id=${`known-${field}`}>${known(field).map((name) => html`<option value=${name}/>`)}</datalist>`)}
        ${Object.entries(TIMES).map(([field, label]) => html`
          <label>${label}<input type="datetime-local" max="2262-01-01T00:00" name=${field} defaultValue=${isTime(given[field][0]) ? forInput(given[field][0]) : ""}
            onBlur=${({ target }) => target.validity.badInput && setEdited(true)} onInvalid=${() => setOpen(true)}/></label>`)}
      </div>
      <button class="main">Apply</button>
    </div>
  </form>`;
}
