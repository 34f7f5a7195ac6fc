// Resources that tasks share, and resizing them: whole, or one value at a time.
import { useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { html, visible } from "../markup.js";
import { call, query } from "../api.js";
import { count, includesInAnyCase } from "../format.js";
import { usePoll, useTitle } from "../hooks.js";
import { to } from "../links.js";
import { Find, Meter, Missing, Trouble, openWhile } from "../parts.js";
import { Counted, Table } from "../tables.js";

// A resource with a counter per value shows their sums and is no limit itself.
const isSum = (one, all) => one.per_value && !all.some((other) => other.per_value && one.name.startsWith(`${other.name}:`));

const VALUES_SHOWN = 100;

function use(one) {
  if (one.isSum) return one.kind === "semaphore" ? `${count(one.held)} over all values` : null;
  // Only whole tokens can be taken, so a bucket with less than one is used up.
  const [value, of, unit] = one.kind === "semaphore" ? [one.held, one.permits, "permits"] : [one.burst - Math.max(0, Math.floor(one.tokens)), one.burst, "tokens"];
  const holders = one.kind === "semaphore" && html`<${Counted} value=${value} what=${`held of ${one.name}`} filter=${{ resource: one.name, status: "running" }}/>`;
  return html`${holders || value} of ${of} ${unit}${unit === "tokens" && " used"}<${Meter} fullAtZero value=${value} of=${of} label=${`${value} of ${of} ${unit} in use`}/>`;
}

export function Resources({ who, values }) {
  const text = values.get("text") ?? "";
  const [view, error, again] = usePoll(`/v1/load${query({ text, limit: VALUES_SHOWN })}`, 2000);
  const rows = view?.resources.map((one) => ({ ...one, isSum: isSum(one, view.resources) }))
    .filter((one) => includesInAnyCase(one.name, text) || text.startsWith(`${one.name}:`));
  // The dialog is outside the table, whose rows move and leave with the load. Each choice is a new key.
  const [chosen, setChosen] = useState(null);
  useTitle(text, "Resources");
  return html`
    <h1>Resources</h1>
    <${Find} label="Part of a resource's name or value" text=${text} address=${to.resource}/>
    <${Trouble} error=${error}/>
    <${Missing} shards=${view?.unavailable_shards}/>
    <section class="card">
      <${Table} label="Resources" missing=${view?.unavailable_shards} rows=${rows} id=${(one) => one.name} empty=${text ? "No resource matches." : who.pools ? "No task of your pools needs a resource now." : "No resources are configured."} columns=${[
        ["Name", (one) => html`<span class="name" title=${visible(one.name)}>${one.name}</span> ${one.overridden && html`<span class="badge warn">resized</span>`} ${one.kind === "semaphore" && !one.permits && !one.overridden && html`<span class="badge warn" title="Configure or declare it again, or cancel its tasks">not configured</span>`} ${one.isSum && html`<span class="badge">per value</span>`}`, "text bare whole"],
        ["In use", use, "whole"],
        ["Size", (one) => `${one.kind === "semaphore" ? count(one.permits) : `${one.rate}/s, burst ${one.burst}`}${one.isSum ? " each" : ""}`, "number"],
        ["Waiting", (one) => html`<${Counted} value=${one.waiting} what=${`waiting for ${one.name}`} filter=${{ resource: one.name, status: "ready" }}/>`, "number"],
        who.role === "admin" && !who.pools && ["Actions", (one) => html`<button aria-label=${`Resize ${one.name}`} onClick=${() => setChosen({ ...one })}>Resize</button>`, "bare actions"],
      ]}/>
      ${rows?.length >= VALUES_SHOWN && html`<p class="dim">Only the ${VALUES_SHOWN} busiest values are listed; search for others.</p>`}
    </section>
    ${chosen && html`<${Resize} key=${chosen} of=${rows?.find((one) => one.name === chosen.name) ?? chosen} done=${again}/>`}`;
}

function Resize({ of, done }) {
  const box = useRef(null);
  const [error, setError] = useState(null);
  const [busy, setBusy] = useState(false);
  const [isValue, setIsValue] = useState(of.per_value && !of.isSum);
  const fields = of.kind === "semaphore" ? ["permits"] : ["rate", "burst"];
  // Only these are sent, since someone else may have just changed the others.
  const edited = useRef(new Set()).current;
  useLayoutEffect(() => box.current.showModal(), []);
  async function resize(event) {
    event.preventDefault();
    const form = new FormData(event.target);
    const value = form.get("value")?.trim();
    // Lists show a value under its full name, which people copy.
    const name = !value ? of.name : value.startsWith(`${of.name}:`) ? value : `${of.name}:${value}`;
    // Naming a value without an edit gives it the size that is shown.
    const sent = edited.size || name === of.name ? [...edited] : fields;
    const body = event.submitter?.name === "restore" ? { restore: true } : Object.fromEntries(sent.map((field) => [field, Number(form.get(field))]));
    setBusy(true);
    try {
      if (Object.keys(body).length) await call(`/v1/resources/${encodeURIComponent(name)}`, { method: "PUT", body });
      box.current.close();
      done();
    } catch (problem) {
      setError(problem);
    }
    setBusy(false);
  }
  return html`
    <dialog ref=${box} aria-label=${`Resize ${of.name}`} ...${openWhile(busy)}><form onSubmit=${resize}>
      <h2>${of.name}</h2>
      <div class="row">${fields.map((field) => html`<label key=${field}>${field}<input name=${field} type="number" min=${field === "burst" ? 1 : 0} step=${field === "rate" ? "any" : 1} required defaultValue=${of[field]} onInput=${() => edited.add(field)}/></label>`)}
        ${of.isSum && html`<label>Only for this value (optional)<input name="value" onInput=${({ target }) => setIsValue(target.value.trim() !== "")}/></label>`}</div>
      <p class="dim">Fields that you do not edit stay as they are${of.isSum ? ", but a value that you name without an edit gets the size shown" : ""}. The new size survives restarts.</p>
      <${Trouble} error=${error}/>
      <div class="row"><button class="main" disabled=${busy}>Resize</button>${of.overridden && html`<button name="restore" formnovalidate disabled=${busy}>${isValue ? "Use the resource's size" : "Restore the default"}</button>`}
        <button type="button" disabled=${busy} onClick=${() => box.current.close()}>Close</button></div>
    </form></dialog>`;
}
