// Addresses of pages, and links that turn into plain text where the visitor's role has no access.
import { createContext, useContext } from "./lib/preact.js";
import { html, visible } from "./markup.js";
import { query } from "./api.js";

export const Allowed = createContext([]);
export const FAILURES = ["failed", "dead_lettered", "missed", "shed"];
export const ENDED = ["succeeded", ...FAILURES, "cancelled", "skipped"];
export const PENDING = ["blocked", "scheduled", "ready", "retrying"];
export const isRedrivable = (task) => ENDED.includes(task.status) && task.status !== "succeeded" && !task.superseded_by;

// Names go into the query: in a path, "." and ".." would not survive.
export const to = {
  task: (id) => `#/task/${id}`,
  tasks: (filter) => `#/tasks${query(filter)}`,
  sequence: ({ sequence, pool, tenant }) => `#/tasks${query({ sequence, pool, tenant, without_tenant: !tenant })}`,
  kind: (name, pool) => `#/kind${query({ name, pool })}`,
  history: (filter) => `#/history${query(filter)}`,
  pool: (name) => `#/pool${query({ name })}`,
  worker: (name, pool) => `#/workers${query({ name, pool })}`,
  schedule: (open, pool) => `#/schedules${query({ open, pool })}`,
  tenant: (text) => `#/tenants${query({ text })}`,
  resource: (text) => `#/resources${query({ text })}`,
};

export function Link({ href, label, kind, title, children }) {
  const page = href.slice(2).split(/[/?]/)[0];
  return useContext(Allowed).includes(page) ? html`<a class=${kind} href=${href} aria-label=${label} title=${title}>${children}</a>` : html`<span class=${kind} title=${title}>${children}</span>`;
}

// A name as a link to its page; `of` is a key of `to`.
export function Named({ of, name, pool }) {
  if (!name) return null;
  return html`<${Link} kind="name" title=${visible(name)} href=${to[of](name, pool)}>${name}<//>`;
}
