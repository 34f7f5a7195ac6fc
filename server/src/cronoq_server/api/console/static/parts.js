// Small parts of pages: badges, times, notes, buttons and fields.
import { render, useLayoutEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call, query } from "./api.js";
import { ago, exact, instant, millis } from "./format.js";
import { mayChange, useWho } from "./roles.js";

const GOOD = new Set(["succeeded"]);
const BAD = new Set(["failed", "dead_lettered"]);
const WARN = new Set(["retrying", "missed", "shed", "cancelled", "skipped"]);

// A superseded task is cancelled, but nothing went wrong.
export function Status({ of, isSuperseded }) {
  if (isSuperseded) return html`<span class="badge status">superseded</span>`;
  const kind = GOOD.has(of) ? "good" : BAD.has(of) ? "bad" : WARN.has(of) ? "warn" : of === "running" ? "active" : "";
  return html`<span class=${`badge status ${kind}`}>${of.replace("_", " ")}</span>`;
}

// An instant in the reader's zone, with the exact one on hover.
export function Time({ ns, relative, other }) {
  return ns ? html`<time datetime=${new Date(millis(ns)).toISOString()} title=${exact(ns)}>${relative ? ago(ns) : instant(ns, other)}</time>` : null;
}

export function Trouble({ error }) {
  return error ? html`<p class="note bad" role="alert">${error.message}</p>` : null;
}

export function Missing({ shards }) {
  return shards?.length
    ? html`<p class="note warn" role="status">These shards are not included, as they are unavailable or too old for this page: ${shards.join(", ")}.</p>`
    : null;
}

// Links to the next page of a listing and back to its first; `filter` is the page's query.
export function Pager({ path, filter, next }) {
  const link = (after, text) => html`<a href=${`#/${path}${query({ ...filter, after })}`}>${text}</a>`;
  return (filter.after || next) && html`<p class="pager">${filter.after && link("", "First page")} ${next && link(next, "Next page")}</p>`;
}

// A near server answers between the clicks of a double click, so disabling a busy button is not enough.
export const isRepeatedClick = (event) => event.detail > 1;

// Properties for a dialog that stays open while it is busy, so that it can show a failure.
// A page cannot prevent a second Escape from closing it, so it opens again.
export function openWhile(isBusy, closed) {
  return {
    onCancel: (event) => { if (isBusy) event.preventDefault(); },
    onClose: ({ target }) => (isBusy ? target.showModal() : closed?.()),
  };
}

function openFailure(title, error) {
  const host = document.body.appendChild(document.createElement("div"));
  render(html`<dialog aria-label=${title} onClose=${() => host.remove()}>
    <h2>${title}</h2><${Trouble} error=${error}/>
    <div class="row"><button autofocus onClick=${() => host.firstChild.close()}>Close</button></div>
  </dialog>`, host);
  host.firstChild.showModal();
}

// Returns a function that opens a failure in a dialog outside the page, and says whether it did.
// It does if the component is gone, or may soon be: lists drop the rows of an unavailable shard.
export function useFailureDialog() {
  const isGone = useRef(false);
  useLayoutEffect(() => () => { isGone.current = true; }, []);
  return (title, error) => {
    const isNeeded = isGone.current || error.reason === "shard_unavailable";
    if (isNeeded) openFailure(title, error);
    return isNeeded;
  };
}

// A button that does something once, says what came of it, and asks first if that is wise.
// `confirm` labels the dialog's button. If `mayProceed` resolves to false, nothing is sent.
export function Act({ label, of, ask, confirm = label, kind = "", path, method = "POST", body, mayProceed, done, disabled }) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState(null);
  const box = useRef(null);
  const showOutside = useFailureDialog();
  if (!mayChange(useWho())) return null;
  async function act() {
    box.current?.close();
    setBusy(true);
    setError(null);
    try {
      if (!mayProceed || await mayProceed()) done?.(await call(path, { method, body }));
    } catch (problem) {
      if (!showOutside(of ? `${label} ${of}` : label, problem)) setError(problem);
    }
    setBusy(false);
  }
  return html`
    <button class=${kind} aria-label=${of && `${label} ${of}`} disabled=${busy || disabled} onClick=${(event) => isRepeatedClick(event) || (ask ? box.current.showModal() : act())}>${label}</button>
    ${ask && html`<dialog ref=${box} aria-label=${label}>
      <p>${ask}</p>
      <div class="row">
        <button class=${kind || "main"} onClick=${act}>${confirm}</button>
        <button onClick=${() => box.current.close()} autofocus>Close</button>
      </div>
    </dialog>`}
    ${error && html`<span class="note bad" role="alert">${error.message}</span>`}
  `;
}

// How much of a capacity is in use: a full bar always means that nothing is left.
export function Meter({ value, of, label, fullAtZero = false }) {
  const share = of > 0 ? Math.min(1, value / of) : Number(fullAtZero);
  return html`<div class=${share === 1 ? "meter full" : "meter"} role="img" aria-label=${label}>
    <svg viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true"><rect width=${share * 100} height="1"/></svg>
  </div>`;
}

// `options` are [value, text].
export function Choice({ label, value, options, onChange }) {
  return html`<label class="dim">${label} <select aria-label=${label} value=${value} onChange=${(event) => onChange(options[event.target.selectedIndex][0])}>
    ${options.map(([one, text]) => html`<option key=${one} value=${one}>${text}</option>`)}</select></label>`;
}

// A search field that leads to `address(text)`.
export function Find({ label, text, address }) {
  function find(event) {
    event.preventDefault();
    location.hash = address(new FormData(event.target).get("text").trim());
  }
  return html`<form class="row tight" role="search" onSubmit=${find}>
    <input key=${text} class="grow" type="search" name="text" aria-label=${label} placeholder=${label} defaultValue=${text}/><button>Search</button></form>`;
}
