// The task list's tabs: each is a group of statuses, with how many tasks of the filter it has.
import { html } from "./markup.js";
import { call, query } from "./api.js";
import { count } from "./format.js";
import { REST_PER_PAGE_MS, useLoad } from "./hooks.js";
import { FAILURES, PENDING, to } from "./links.js";
import { seesAll } from "./roles.js";
import { pending } from "./tables.js";

const TABS = { Pending: PENDING, Running: ["running"], Succeeded: ["succeeded"], Failed: FAILURES, Cancelled: ["cancelled", "skipped"] };

// Counting scans tasks, so it is bounded; a count that stops early is shown as a lower bound.
const COUNT_MAX = 1000;
const PAGES_MAX = 3;
// Dispatch waits while the server writes a page.
const PAGE_SIZE = 500;

const sum = (values) => values.reduce((a, b) => a + b, 0);

// This listing takes any status, and returns the sizes of groups instead of the tasks.
async function scan(filter, signal, defer) {
  let [total, after, isMissing] = [0, null, false];
  for (let pages = 0; pages < PAGES_MAX && total < COUNT_MAX; pages += 1) {
    const page = await call(`/v1/failures${query({ ...filter, after, limit: Math.min(PAGE_SIZE, COUNT_MAX - total), newest_first: true })}`, { signal });
    total += sum(page.groups.map((group) => group.count)) + (page.snoozed ?? 0);
    isMissing ||= page.unavailable_shards?.length > 0;
    after = page.next_after;
    if (!after) break;
    defer(REST_PER_PAGE_MS);
  }
  return { total, isPartial: isMissing || Boolean(after) };
}

// Pools know their backlog, however large it is.
async function backlog(names, signal) {
  const view = await call("/v1/pools", { signal });
  const pools = view.pools.filter((one) => !names.length || names.includes(one.name));
  return { total: sum(pools.map(pending)), isPartial: view.unavailable_shards?.length > 0 };
}

// Returns [counts by tab, error, reload] for a listing's query, whatever statuses that names.
export function useCounts(listing, who) {
  const filter = { ...listing, status: null };
  const isWholePools = seesAll(who) && !who.tenant && !query({ ...filter, pool: null });
  return useLoad(`counts${query(filter)}`, async (signal, _, defer) => {
    const counts = {};
    for (const [name, status] of Object.entries(TABS)) {
      counts[name] = await (status === PENDING && isWholePools ? backlog(filter.pool, signal) : scan({ ...filter, status }, signal, defer));
    }
    const all = Object.values(counts);
    counts.All = { total: sum(all.map((one) => one.total)), isPartial: all.some((one) => one.isPartial) };
    // A task that moved on between two scans is in both, so count the total in one scan if that can finish.
    counts.All.isRough = counts.Running.total > 0;
    if (counts.Pending.total + counts.Running.total > 0 && !counts.All.isPartial && counts.All.total < COUNT_MAX) {
      const exact = await scan({ ...filter, status: Object.values(TABS).flat() }, signal, defer);
      if (!exact.isPartial) {
        if (exact.total !== counts.All.total) for (const one of all) one.isRough = true;
        counts.All = exact;
      }
    }
    return counts;
  }, 5000);
}

const ALL_TABS = Object.entries({ All: [], ...TABS });

// The tab that has exactly these statuses, if there is one.
export const tabOf = (statuses) => ALL_TABS.find(([, own]) => String([...own].sort()) === String([...statuses].sort()))?.[0];

export function StatusTabs({ given, counts }) {
  return html`<div class="tabs" role="group" aria-label="Tasks by status">${ALL_TABS.map(([name, status]) => {
    const { total, isPartial, isRough } = counts?.[name] ?? { isPartial: true };
    return html`<a key=${name} href=${to.tasks({ ...given, status })} aria-current=${name === tabOf(given.status) ? "true" : undefined}>
      ${name} ${(total > 0 || !isPartial) && html`<span class=${`badge ${status === FAILURES && total ? "bad" : ""}`}>${isRough && "~"}${count(total)}${isPartial && "+"}</span>`}</a>`;
  })}</div>`;
}
