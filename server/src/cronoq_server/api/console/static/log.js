// A task's log and live output, followed by long polling: EventSource could not send the token.
import { useEffect, useLayoutEffect, useRef, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call, jsonOf, query } from "./api.js";
import { Copy, Traceback, saveFile } from "./content.js";
import { counted } from "./format.js";
import { usePoll } from "./hooks.js";
import { Choice, Time, Trouble } from "./parts.js";
import { seesAll, useWho } from "./roles.js";

const KEPT = { log: 1000, live: 10_000 };
const LEVELS = ["debug", "info", "warning", "error"].map((level) => [level, level]);
const CAPTURE = `Python      logging.getLogger().addHandler(cronoq.LogHandler())
Go          slog.SetDefault(slog.New(cronoq.LogHandler(handler)))
TypeScript  captureConsole()
Rust        tracing_subscriber::registry().with(cronoq::log_layer()).init()`;
const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms); });

function useFeed(task, feed, filter) {
  const [state, setState] = useState({});
  const latest = useRef(task);
  latest.current = task;
  useEffect(() => {
    const control = new AbortController();
    const { signal } = control;
    // A feed that has ended continues when a redrive starts another attempt.
    let [entries, after, endedWith] = [null, null, null];
    const incomplete = new Set();
    // Dropped lines that no line of the chosen level has followed yet.
    let missed = 0;
    async function read() {
      const { attempt } = latest.current;
      // Lines of a level may lie anywhere, so a filtered log is read from its start.
      const from = after ? { after } : { last: !filter.level && KEPT[feed] };
      // A browser has six connections per server: only a feed in use may hold one open.
      const page = await call(`/v1/tasks/${task.id}/${feed}${query({ ...filter, ...from, wait_s: entries?.length ? 5 : 0 })}`, { signal });
      if (page.entries.length) {
        page.entries[0].missed += missed;
        missed = 0;
      }
      missed += page.missed ?? 0;
      entries = [...(entries ?? []), ...page.entries].slice(-KEPT[feed]);
      [after, endedWith] = [page.next_after, page.ended ? attempt : null];
      if (feed === "live") incomplete.clear(); // A redrive replaces the output.
      for (const one of page.incomplete_attempts ?? []) incomplete.add(one);
      if (!signal.aborted) setState({ entries, incomplete, missed });
      return page.more ? 0 : page.entries.length ? 200 : 1000;
    }
    (async () => {
      setState({});
      while (!signal.aborted) {
        try {
          await pause(document.hidden || endedWith === latest.current.attempt ? 500 : await read());
        } catch (error) {
          if (signal.aborted) return;
          setState({ entries, error, incomplete, missed });
          if (error.reason === "unsupported" || [400, 403, 404].includes(error.status)) return;
          await pause(2000);
        }
      }
    })();
    return () => control.abort();
  }, [query(filter)]);
  return state;
}

// Stays at its end while content is added, unless the reader has scrolled up.
function Tail({ label, children }) {
  const box = useRef(null);
  const follows = useRef(true);
  useLayoutEffect(() => { if (follows.current) box.current.scrollTop = box.current.scrollHeight; });
  const scrolled = ({ target }) => { follows.current = target.scrollHeight - target.scrollTop - target.clientHeight < 8; };
  return html`<div class="log" ref=${box} role="log" aria-live="off" aria-label=${label} tabindex="0" onScroll=${scrolled}>${children}</div>`;
}

const lostEnds = (attempts = []) => [...attempts].map((one) => html`<p class="dim">The end of attempt ${one} may be missing.</p>`);

// A task does not record whether a webhook ran it. Two of its pool's workers tell whether the webhook is alone.
function NoLines({ pool }) {
  const mayList = seesAll(useWho());
  const [view, error] = usePoll(mayList && `/v1/workers${query({ pool, limit: 2 })}`, 0);
  if (mayList && !view && !error) return html`<p class="dim">No lines.</p>`;
  if (view?.workers.length === 1 && view.workers[0].sdk === "webhook") return html`<p class="dim">No lines. A webhook serves this pool: see its endpoint's own log.</p>`;
  return html`<p class="dim">No lines. If a worker runs this task and its handler logs some, add one line to the worker to see them here:</p><pre tabindex="0">${CAPTURE}</pre>`;
}

export function Log({ task, attempt, setAttempt }) {
  const [level, setLevel] = useState("debug");
  const [failure, setFailure] = useState(null);
  const filter = { attempt: attempt || "", level: level === "debug" ? "" : level };
  const { entries, error, incomplete, missed } = useFeed(task, "log", filter);
  const numbers = Array.from({ length: Math.min(task.attempt, 200) }, (_, index) => task.attempt - index);
  if (Number(attempt) > 0 && !numbers.includes(Number(attempt))) numbers.push(Number(attempt));
  async function download() {
    try {
      const answer = await call(`/v1/tasks/${task.id}/log${query({ ...filter, format: "text" })}`, { raw: true });
      saveFile(`task-${task.id}${attempt ? `-attempt-${attempt}` : ""}.log`, await answer.blob());
      setFailure(null);
    } catch (problem) {
      setFailure(problem);
    }
  }
  return html`<section class="card" id="log" tabindex="-1">
    <div class="head"><h2>Log</h2>
      <${Choice} label="Attempt" value=${attempt} options=${[[0, "all"], ...numbers.map((one) => [one, one])]} onChange=${setAttempt}/>
      <${Choice} label="Level" value=${level} options=${LEVELS} onChange=${setLevel}/>
      <button disabled=${!entries?.length} onClick=${download}>Download</button></div>
    ${error?.reason === "unsupported" ? html`<p class="dim">${error.message}</p>` : html`<${Trouble} error=${failure ?? error}/>`}
    ${entries?.length === KEPT.log && html`<p class="dim">The last ${counted(KEPT.log, "line")}; the download has all that are kept.</p>`}
    ${entries?.length > 0 && html`<${Tail} label="Log">${entries.map((line, index) => html`<div key=${line.position}>
      ${line.attempt !== entries[index - 1]?.attempt && html`<div class="mark">Attempt ${line.attempt}</div>`}
      ${line.missed > 0 && html`<div class="mark">${counted(line.missed, "line")} dropped</div>`}
      <div class=${`line ${line.level}`}><${Time} ns=${line.at_unix_ns}/><b>${line.level}</b>
        <div>${line.level === "error" && line.text.includes("\n") ? html`<${Traceback} text=${line.text}/><${Copy} text=${line.text} label="Copy"/>` : line.text}</div></div>
    </div>`)}<//>`}
    ${missed > 0 && html`<p class="dim">${counted(missed, "line")} dropped, of any level.</p>`}
    ${lostEnds(incomplete)}
    ${entries?.length === 0 && (query(filter) ? html`<p class="dim">No matching lines.</p>` : html`<${NoLines} pool=${task.pool}/>`)}
  </section>`;
}

function chunkText(chunk) {
  const value = "value" in chunk ? chunk.value : chunk.text ?? `${chunk.base64}\n`;
  return (chunk.missed ? "[…]" : "") + (typeof value === "string" ? value : `${jsonOf(chunk, "value")}\n`);
}

export function LiveOutput({ task }) {
  const { entries, incomplete } = useFeed(task, "live", {});
  if (!entries?.length) return null;
  const start = Math.max(0, entries.findLastIndex((chunk) => chunk.first));
  return html`<section class="card"><h2>Live output</h2>
    ${entries.length - start === KEPT.live && html`<p class="dim">The last ${counted(KEPT.live, "chunk")}; <code>cronoq logs ${task.id} --live</code> prints all that are kept.</p>`}
    <${Tail} label="Live output">${entries.slice(start).map(chunkText).join("")}<//>${lostEnds(incomplete)}</section>`;
}
