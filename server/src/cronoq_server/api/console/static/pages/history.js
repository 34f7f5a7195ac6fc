// A past window: what broke and whom it hit, and which kinds were slower than before.
import { useMemo } from "../lib/preact.js";
import { html } from "../markup.js";
import { Refused, call, query } from "../api.js";
import { Chart, COLORS, colored } from "../charts.js";
import { ErrorTable, KindFigureTable, course } from "../figures.js";
import { count, dateOf, forInput, fromInput, isTime, nanos, rate, seconds, typed } from "../format.js";
import { useLoad, useTitle } from "../hooks.js";
import { Link, to } from "../links.js";
import { Choice, Missing, Time, Trouble } from "../parts.js";

const SPANS = [[3600, "1 hour"], [21_600, "6 hours"], [86_400, "24 hours"], [604_800, "7 days"], [1_209_600, "14 days"]];
const SHIFTS = [[3600, "an hour earlier"], [86_400, "a day earlier"], [604_800, "a week earlier"]];
const TIMES = { since: "Since", before: "Before" };
const NAMES = { pool: "Pool", kind: "Kind", tenant: "Tenant" };
const FIELDS = ["span", "compare", ...Object.keys(TIMES), ...Object.keys(NAMES)];
const DAY_S = 86_400;
const EVERY_MS = 15_000;

const chosen = (options, text) => options.find(([value]) => value === Number(text))?.[0] ?? DAY_S;

// Loads a window that ends now, unless it has an end. The server refuses a time that is none.
function useWindow(path, given, more) {
  const time = (text) => (isTime(text) ? nanos(text) : text);
  return useLoad(path && `${path}${query(given)}`, (signal) => {
    const end = isTime(given.before) ? dateOf(given.before).getTime() : Date.now();
    if (isTime(given.since) && isTime(given.before) && dateOf(given.since).getTime() > end) {
      throw new Refused(400, "invalid_field", "Since must be earlier than Before.");
    }
    const since = given.since ? time(given.since) : nanos(end - 1000 * chosen(SPANS, given.span));
    const selection = { since_unix_ns: since, before_unix_ns: time(given.before), pool: given.pool, kind: given.kind };
    return call(`${path}${query({ ...selection, ...more })}`, { signal });
  }, EVERY_MS);
}

export function History({ who, values }) {
  const given = Object.fromEntries(FIELDS.map((field) => [field, values.get(field) ?? ""]));
  const go = (changes) => { location.hash = to.history({ ...given, ...changes }); };
  const [seesErrors, seesFigures] = [who.role !== "metrics", who.role !== "client" && !given.tenant];
  const compare = chosen(SHIFTS, given.compare);
  const [errors, errorsTrouble] = useWindow(seesErrors && "/v1/errors", given, { tenant: given.tenant });
  const [figures, figuresTrouble] = useWindow(seesFigures && "/v1/figures", given, { compare_s: compare, points: true });
  const view = errors ?? figures;
  useTitle("History");
  function apply(event) {
    event.preventDefault();
    const entered = [...new FormData(event.target)].map(([field, text]) => [field, field in TIMES && text ? fromInput(text, given[field]) : typed(event.target.elements[field])]);
    go(Object.fromEntries(entered));
  }
  return html`
    <div class="head"><h1>History</h1>
      <${Choice} label="Period" value=${given.since ? 0 : chosen(SPANS, given.span)} options=${given.since ? [[0, "as entered"], ...SPANS] : SPANS}
        onChange=${(span) => go({ span, since: "", before: "" })}/></div>
    <form class="row" key=${query(given)} aria-label="Window" onSubmit=${apply}>
      ${Object.entries(TIMES).map(([field, label]) => html`
        <label>${label}<input type="datetime-local" max="2262-01-01T00:00" name=${field} defaultValue=${isTime(given[field]) ? forInput(given[field]) : ""}/></label>`)}
      ${Object.entries(NAMES).filter(([field]) => seesErrors || field !== "tenant").map(([field, label]) => html`
        <label>${label}<input name=${field} size="12" defaultValue=${given[field]}/></label>`)}
      <button class="main">Apply</button>
    </form>
    <${Trouble} error=${errorsTrouble ?? figuresTrouble}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    ${view && html`<p class="dim">From <${Time} ns=${view.since_unix_ns} other=${view.before_unix_ns}/> to <${Time} ns=${view.before_unix_ns} other=${view.since_unix_ns}/>.
      ${given.tenant && html` Only errors are recorded by tenant. <${Link} href=${to.tasks({ tenant: given.tenant })}>All tasks of this tenant<//>`}</p>`}
    ${figures && html`<${Course} view=${figures} kind=${given.kind}/>`}
    ${seesErrors && (errors || !errorsTrouble) && html`<section class="card"><h2>Errors</h2><${ErrorTable} groups=${errors?.groups} filter=${given} missing=${errors?.unavailable_shards} partial=${errors?.partial}/>
      ${errors?.partial && html`<p class="note warn">Errors may be missing: there were too many to record each tenant and kind. The task list has those that are still failed.</p>`}
      <p class="dim small">${errors?.groups_omitted > 0 && `${count(errors.groups_omitted)} smaller groups are left out. `}
        Failed counts each time that a task ended with the error, also after a redrive. Redriven and Recovered include what has happened since.
        All counts on this page lack the last ten seconds before a crash or a lost leadership; the task list is exact.</p></section>`}
    ${seesFigures && (figures || !figuresTrouble) && html`<section class="card">
      <div class="head"><h2>Kinds</h2><${Choice} label="Compared with" value=${compare} options=${SHIFTS} onChange=${(shift) => go({ compare: shift })}/></div>
      <${KindFigureTable} kinds=${figures?.kinds} missing=${figures?.unavailable_shards}/>
      <p class="dim small">${figures?.omitted > 0 && `${count(figures.omitted)} kinds or pools are left out. `}
        Slowdown is the ratio of the median run times.</p></section>`}`;
}

function Course({ view, kind }) {
  const data = useMemo(() => {
    const { at, flow, failures, run, ready } = course(view);
    const alarming = failures.map((one, index) => ({ ...one, color: COLORS[index ? 4 : 1] }));
    return { at, flow: colored(flow), failures: alarming, run: colored(run), ready: colored(ready) };
  }, [view]);
  return html`<section aria-label="Charts"><h2 class="unseen">Charts</h2><div class="grid charts">
    <${Chart} title="Tasks" at=${data.at} series=${data.flow} format=${rate}/>
    <${Chart} title="Failures" at=${data.at} series=${data.failures} format=${rate}/>
    <${Chart} title="Run time, p95" at=${data.at} series=${data.run} format=${seconds}/>
    <${Chart} title=${`Ready tasks${kind ? " of all kinds" : ""}, peak per ${seconds(view.step_s)}`} at=${data.at} series=${data.ready} format=${count}/>
  </div></section>`;
}
