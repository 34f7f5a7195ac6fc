// What users wrote: payloads, outputs and errors. Always as text.
import { useMemo, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { jsonOf } from "./api.js";
import { counted } from "./format.js";
import { exceptions } from "./frames.js";

const SHOWN_MAX = 100_000;

// A JSON answer carries contents in one of three fields, by what they are.
export function textOf(holder, field) {
  if (holder[field] !== undefined) return jsonOf(holder, field, 2);
  return holder[`${field}_text`] ?? holder[`${field}_base64`] ?? "";
}

const bytesOf = (base64) => Uint8Array.from(atob(base64), (one) => one.charCodeAt(0));

// Bytes without a type are mostly text all the same.
function decoded(base64) {
  try {
    const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
    return decoder.decode(bytesOf(base64));
  } catch {
    return null;
  }
}

export function saveFile(name, content) {
  // This type keeps a browser from rendering the content with the console's origin.
  const href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export function download(holder, field) {
  if (holder[field] !== undefined) saveFile(`${field}.json`, jsonOf(holder, field));
  else if (holder[`${field}_text`] !== undefined) saveFile(`${field}.txt`, holder[`${field}_text`]);
  else saveFile(`${field}.bin`, bytesOf(holder[`${field}_base64`]));
}

export function Content({ of, field }) {
  const base64 = of[`${field}_base64`];
  // MessagePack can pass for text: the number 53 is the byte of the digit 5.
  const found = base64 === undefined || /^\s*application\/msgpack/i.test(of.content_type ?? "") ? null : decoded(base64);
  const text = found ?? textOf(of, field);
  if (!text) return html`<p class="dim">Empty.</p>`;
  const isTruncated = text.length > SHOWN_MAX;
  const button = html`<button onClick=${() => download(of, field)}>Download the ${isTruncated && "whole "}${field.replace("_", " ")}</button>`;
  return html`${base64 !== undefined && found === null && html`<p class="dim">Binary; shown in base64. ${!isTruncated && button}</p>`}
    <pre tabindex="0">${text.slice(0, SHOWN_MAX)}</pre>
    ${isTruncated && html`<p class="dim">Truncated. ${button}</p>`}`;
}

// The code and details that a handler gave its failure.
export function FailureInfo({ failure }) {
  if (!failure) return null;
  return html`${failure.code && html`<p>Code <code>${failure.code}</code></p>`}
    ${failure.details !== undefined && html`<${Content} of=${failure} field="details"/>`}`;
}

async function copy(text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Pages served over plain HTTP have no clipboard API.
    const focused = document.activeElement;
    const field = Object.assign(document.createElement("textarea"), { value: text, className: "unseen" });
    focused.after(field);
    field.select();
    const done = document.execCommand("copy");
    field.remove();
    focused.focus();
    return done;
  }
}

export function Copy({ text, label }) {
  const [said, setSaid] = useState(null);
  async function click() {
    setSaid(await copy(text) ? "Copied" : "Could not copy");
    setTimeout(() => setSaid(null), 2000);
  }
  return html`<button aria-live="polite" onClick=${click}>${said ?? label}</button>`;
}

// Python marks columns with carets, which point nowhere once a line wraps.
const CARETS = /^[\s~^]+$/;
const Frame = ({ place, code }) => html`<div class="frame"><span class="dim">${place}</span>${code.map((line) => html`<div class=${CARETS.test(line) ? "hide-small" : ""}>${line}</div>`)}</div>`;

export function Traceback({ text }) {
  const found = useMemo(() => exceptions(text), [text]);
  return html`<div class="traceback">${found.map(({ message, frames }, index) => html`
    <div class="message">${index > 0 && html`<span class="dim">Caused by </span>`}${message}</div>
    ${frames.slice(0, 1).map(Frame)}
    ${frames.length > 1 && html`<details><summary>${counted(frames.length - 1, "more frame")}</summary>${frames.slice(1).map(Frame)}</details>`}`)}</div>`;
}
