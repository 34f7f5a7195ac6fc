// Loading data while a page is looked at.
import { useCallback, useEffect, useRef, useState } from "./lib/preact.js";
import { call, query } from "./api.js";
import { visible } from "./markup.js";

// A slow load is repeated less often, so that no tab keeps the server busy.
const REST_FACTOR = 10;
const REST_MAX_MS = 120_000;
const POLL_REST_MAX_MS = 5000;
export const RETRY_MS = 2000;
// A page that ends at one of the server's bounds costs it about 30 ms: under 1 % of this time.
export const REST_PER_PAGE_MS = 5000;

// Runs `load(signal, showPartial, defer)` again and again, never two at a time and not while the tab
// is hidden. With `defer(ms)` a costly load puts off its next run, though not a reload.
// Returns [value, error, reload]. A new key drops the old value; a false one loads nothing.
export function useLoad(key, load, everyMs, restMaxMs = REST_MAX_MS) {
  const [state, setState] = useState({});
  const again = useRef(() => {});
  useEffect(() => {
    if (!key) return undefined;
    let control = null;
    let timer = 0;
    let loaded = false;
    let hasTried = false;
    let deferredUntil = 0;
    const stop = () => { clearTimeout(timer); control?.abort(); };
    async function run() {
      stop();
      deferredUntil = 0;
      if (document.hidden && hasTried) return;
      control = new AbortController();
      const { signal } = control;
      const show = (value) => { if (!signal.aborted) setState({ key, value }); };
      const began = performance.now();
      let [rest, deferred] = [everyMs, 0];
      try {
        show(await load(signal, loaded ? () => {} : show, (ms) => { deferred += ms; }));
        loaded = true;
        deferredUntil = Date.now() + deferred;
        rest &&= Math.max(everyMs, deferred, Math.min(restMaxMs, REST_FACTOR * (performance.now() - began)));
      } catch (error) {
        if (error.isTransient) rest = RETRY_MS;
        // The last value outlasts an outage, but not a deletion. A proxy's 404 has no reason.
        const isGone = error.status === 404 && error.reason !== "unknown";
        if (!signal.aborted) setState((old) => ({ key, value: old.key === key && !isGone ? old.value : null, error }));
      }
      hasTried ||= !signal.aborted;
      if (!signal.aborted && rest) timer = setTimeout(run, rest);
    }
    again.current = run;
    run();
    // A long first load goes on in the background.
    const refresh = () => { if (hasTried && Date.now() >= deferredUntil) run(); };
    document.addEventListener("visibilitychange", refresh);
    return () => { stop(); document.removeEventListener("visibilitychange", refresh); };
  }, [key, everyMs]);
  const { value = null, error = null } = state.key === key ? state : {};
  return [value, error, useCallback(() => again.current(), [])];
}

export function usePoll(path, everyMs) {
  return useLoad(path, (signal) => call(path, { signal }), everyMs, POLL_REST_MAX_MS);
}

const PAGE_SIZE = 500;

// One page of "schedules", "workers" or "kinds". With a name, all of that name: the server searches only for parts.
export function useListing(of, filter, everyMs, name) {
  const pathOf = (more) => `/v1/${of}${query({ ...filter, ...more, limit: PAGE_SIZE })}`;
  return useLoad(JSON.stringify([pathOf(), name]), async (signal) => {
    if (!name) return call(pathOf(), { signal });
    const found = { [of]: [], unavailable_shards: [] };
    let after = null;
    do {
      const page = await call(pathOf({ text: name, after }), { signal });
      found[of].push(...page[of].filter((one) => one.name === name));
      found.unavailable_shards = [...new Set([...found.unavailable_shards, ...(page.unavailable_shards ?? [])])];
      after = page.next_after;
    } while (after);
    return found;
  }, everyMs, POLL_REST_MAX_MS);
}

// Ids are consecutive, except for large jumps between leaders and between shards.
function idsBetween(from, to) {
  const step = from && to ? Math.abs(Number(BigInt(to) - BigInt(from))) : 0;
  return step < 2 ** 32 ? step : 0;
}

const SHARD_SHIFT = 56n;
const shardOf = (id) => BigInt(id) >> SHARD_SHIFT;
const lastIdOf = (shard) => String(((BigInt(shard.number) + 1n) << SHARD_SHIFT) - 1n);
const NO_TASKS = { tasks: [], unavailable_shards: [], scanned: 0, pages: 0 };

// Pages may be short or empty, so their cursors are followed until there are `limit` tasks or ids are no longer within range.
async function readTasks(filter, limit, signal, showPartial, soFar = NO_TASKS, isWithin = () => true) {
  let found = { ...soFar, tasks: [], next_after: filter.after };
  do {
    showPartial({ ...found, searching: true });
    const page = await call(`/v1/tasks${query({ ...filter, after: found.next_after, limit: limit - found.tasks.length })}`, { signal });
    found = {
      tasks: [...found.tasks, ...page.tasks.filter((task) => isWithin(task.id))],
      next_after: page.next_after && isWithin(page.next_after) ? page.next_after : null,
      pages: found.pages + 1,
      scanned: found.scanned + idsBetween(found.next_after, page.next_after),
      unavailable_shards: [...new Set([...found.unavailable_shards, ...page.unavailable_shards])],
    };
  } while (found.next_after && found.tasks.length < limit);
  return found;
}

// Ids tell age only within a shard, so each is read from a cursor of its own, and the lists are merged.
async function readNewest(filter, limit, signal, showPartial, cursors) {
  const parts = [];
  let found = { ...NO_TASKS, pages: 1 };
  for (const after of cursors) {
    // The first pages of all shards count as one: many shards do not make a search long.
    found = await readTasks({ ...filter, after }, limit, signal, showPartial, { ...found, pages: found.pages - 1 }, (id) => shardOf(id) === shardOf(after));
    parts.push({ after, rest: [...found.tasks], hasMore: Boolean(found.next_after) });
  }
  const created = (part) => BigInt(part.rest[0].created_unix_ns ?? 0);
  const tasks = [];
  while (tasks.length < limit && parts.some((part) => part.rest.length)) {
    const newest = parts.filter((part) => part.rest.length).reduce((best, part) => (created(part) > created(best) ? part : best));
    tasks.push(newest.rest.shift());
    newest.after = tasks.at(-1).id;
  }
  const hasMore = parts.some((part) => part.hasMore || part.rest.length);
  return { ...found, tasks, next_after: hasMore ? parts.map((part) => part.after).join(",") : null };
}

// The id of the newest matching task in each shard, and the shards that did not answer.
export async function readLastIds(filter) {
  const ids = [];
  let found = NO_TASKS;
  let after = 0n;
  do {
    found = await readTasks({ ...filter, after: String(after), newest_first: true }, 1, undefined, () => {}, found);
    if (!found.tasks.length) break;
    ids.push(found.tasks[0].id);
    after = shardOf(ids.at(-1)) << SHARD_SHIFT;
  } while (after);
  return [ids, found.unavailable_shards];
}

// Up to `limit` tasks. A listing with `newest_first` that may span shards needs `mergesShards`.
export function useTasks(filter, limit, everyMs, mergesShards = false) {
  return useLoad(filter && `tasks${query(filter)}`, async (signal, showPartial, defer) => {
    // Asked each time, since a shard may be added while the page is open.
    const shards = mergesShards && !filter.after ? (await call("/console-data/server", { signal })).shards : [];
    const cursors = filter.after ? filter.after.split(",") : shards.map(lastIdOf);
    const found = await (cursors.length > 1 ? readNewest(filter, limit, signal, showPartial, cursors) : readTasks(filter, limit, signal, showPartial));
    defer((found.pages - 1) * REST_PER_PAGE_MS);
    return { ...found, at: Date.now() };
  }, everyMs);
}

export function useTitle(...parts) {
  const title = [...parts, "cronoq"].filter(Boolean).join(" · ");
  useEffect(() => { document.title = visible(title); }, [title]);
}
