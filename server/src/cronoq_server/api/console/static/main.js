// Who looks, which page they see, and how they get to others.

import { render, useEffect, useLayoutEffect, useState } from "./lib/preact.js";
import { html } from "./markup.js";
import { call, session } from "./api.js";
import { isStrayKey, keepFocusIn } from "./focus.js";
import { RETRY_MS, usePoll } from "./hooks.js";
import { Icon } from "./icons.js";
import { Who } from "./roles.js";
import { Allowed } from "./links.js";
import { Pool } from "./pages/pool.js";
import { Tenants } from "./pages/tenants.js";
import { Overview } from "./pages/overview.js";
import { Tasks } from "./pages/tasks.js";
import { Task } from "./pages/task.js";
import { Kind, Kinds } from "./pages/kinds.js";
import { History } from "./pages/history.js";
import { Schedules } from "./pages/schedules.js";
import { Workers } from "./pages/workers.js";
import { Resources } from "./pages/resources.js";
import { Servers } from "./pages/servers.js";

const OPERATORS = ["admin", "viewer", "metrics"];
const CLIENTS = ["admin", "viewer", "client"];

// Pages with a title are in the navigation, and "g" and their letter leads to them.
const PAGES = [
  { path: "", letter: "o", title: "Overview", page: Overview, roles: OPERATORS },
  { path: "tasks", letter: "t", title: "Tasks", page: Tasks, roles: CLIENTS },
  { path: "kinds", letter: "k", title: "Kinds", page: Kinds, roles: CLIENTS },
  { path: "history", letter: "y", title: "History", page: History, roles: [...OPERATORS, "client"] },
  { path: "tenants", letter: "n", title: "Tenants", page: Tenants, roles: OPERATORS },
  { path: "schedules", letter: "s", title: "Schedules", page: Schedules, roles: OPERATORS },
  { path: "workers", letter: "w", title: "Workers", page: Workers, roles: OPERATORS },
  { path: "resources", letter: "r", title: "Resources", page: Resources, roles: OPERATORS },
  { path: "servers", letter: "h", title: "Servers", page: Servers, roles: [...OPERATORS, "client", "worker"] },
  { path: "task", under: "tasks", page: Task, roles: CLIENTS },
  { path: "kind", under: "kinds", page: Kind, roles: CLIENTS },
  { path: "pool", under: "", page: Pool, roles: OPERATORS },
];

function place() {
  const [path, ...search] = location.hash.replace(/^#\/?/, "").split("?");
  return { parts: path.split("/"), values: new URLSearchParams(search.join("?")) };
}

function Login({ onDone, message }) {
  const [error, setError] = useState(message);
  useEffect(() => session.borrow(async (token) => {
    const server = await call("/console-data/server", { token }).catch(() => null);
    if (!server) return;
    session.token = token;
    onDone(server);
  }), []);
  async function enter(event) {
    event.preventDefault();
    session.token = new FormData(event.target).get("token").trim();
    try {
      onDone(await call("/console-data/server"));
    } catch (problem) {
      session.token = "";
      setError(problem.reason === "unauthenticated" && !problem.details.unsent ? "The server does not accept this token." : problem.message);
    }
  }
  return html`<main class="login card">
    <h1>cronoq</h1>
    <form onSubmit=${enter}>
      <p><label for="token">Token</label><input id="token" name="token" type="password" autocomplete="current-password" required autofocus/></p>
      <p class="dim">New tabs get it from this one. Log out to remove it from all tabs.</p>
      ${error && html`<p class="note bad" role="alert">${error}</p>`}
      <button class="main">Log in</button>
    </form>
  </main>`;
}

function Theme() {
  const dark = () => document.documentElement.dataset.theme
    ? document.documentElement.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  const [on, setOn] = useState(dark());
  useEffect(() => {
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    const follow = () => setOn(dark());
    scheme.addEventListener("change", follow);
    return () => scheme.removeEventListener("change", follow);
  }, []);
  function turn() {
    const theme = on ? "light" : "dark";
    document.documentElement.dataset.theme = theme;
    try {
      localStorage.setItem("cronoq.theme", theme);
    } catch {
      // The browser blocks site data, so the choice ends with the page.
    }
    setOn(!on);
    window.dispatchEvent(new Event("cronoq-theme"));
  }
  return html`<button class="quiet" onClick=${turn} aria-label=${on ? "Use the light theme" : "Use the dark theme"}><${Icon} name=${on ? "light" : "dark"}/></button>`;
}

function Console({ server, onLeave }) {
  const [at, setAt] = useState(place());
  const [menu, setMenu] = useState(false);
  useLayoutEffect(() => {
    function moved() {
      setAt(place());
      if (document.activeElement?.tagName === "SELECT") return;
      // As after loading a page: keyboards and screen readers continue at the new content.
      document.getElementById("content").focus({ preventScroll: true });
      window.scrollTo(0, 0);
    }
    window.addEventListener("hashchange", moved);
    return () => window.removeEventListener("hashchange", moved);
  }, []);
  const pages = PAGES.filter((one) => one.roles.includes(server.who.role));
  const current = pages.find((one) => one.path === at.parts[0]) ?? pages[0];
  useKeys(pages);
  return html`
    <a class="skip" href="#content" onClick=${(event) => { event.preventDefault(); document.getElementById("content").focus(); }}>To the content</a>
    <header>
      <a class="brand" href="#/"><img src="console/icon.svg" alt=""/>cronoq</a>
      <button class="menu" aria-expanded=${String(menu)} aria-controls="pages" onClick=${() => setMenu(!menu)}>Menu</button>
      <nav id="pages" class=${menu ? "open" : ""} aria-label="Pages" onClick=${() => setMenu(false)}>${pages.filter((one) => one.title).map((one) => html`
        <a key=${one.path} href=${`#/${one.path}`} aria-current=${one.path === (current.under ?? current.path) ? "page" : undefined} title=${`g ${one.letter}`}><${Icon} name=${one.title}/>${one.title}</a>`)}</nav>
      <div class="session">
        <span class="dim small hide-small">${server.shards.find((shard) => shard.own)?.name ?? ""} ${server.version}</span>
        <${Theme}/>
        ${server.who.asked && html`<button class="quiet" onClick=${onLeave}>Log out<span class="hide-small"> ${server.who.name}</span></button>`}
      </div>
    </header>
    <main id="content" tabindex="-1"><${Allowed.Provider} value=${pages.map((one) => one.path)}><${Who.Provider} value=${server.who}>
      <${current.page} key=${at.parts.join("/")} who=${server.who} shards=${server.shards} hasOutboxes=${server.has_outboxes} parts=${at.parts} values=${at.values}/><//><//></main>`;
}

// "g" and a letter goes to a page, "/" to the first field. It listens before the first paint.
function useKeys(pages) {
  useLayoutEffect(() => {
    let waiting = false;
    function pressed(event) {
      if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, textarea")) return;
      if (document.querySelector("dialog[open]") || isStrayKey()) return;
      if (waiting) {
        waiting = false;
        const page = pages.find((one) => one.letter === event.key);
        if (page) location.hash = `#/${page.path}`;
      } else if (event.key === "g") {
        waiting = true;
      } else if (event.key === "/") {
        const field = document.querySelector("main input");
        if (field) { event.preventDefault(); field.focus(); }
      }
    }
    document.addEventListener("keydown", pressed);
    return () => document.removeEventListener("keydown", pressed);
  }, [pages.length]);
}

const setupOf = (server) => JSON.stringify([server.who, server.version, server.shards, server.has_outboxes]);

// A reload or restart can change the visitor's rights. As a component of its own, this redraws the page only after a change.
function WatchSetup({ known, onChange }) {
  const [latest] = usePoll("/console-data/server", 5000);
  useEffect(() => { if (latest && setupOf(latest) !== setupOf(known)) onChange(latest); }, [latest]);
  return null;
}

function App() {
  const [server, setServer] = useState(null);
  const [problem, setProblem] = useState(null);
  const [asked, setAsked] = useState(false);
  async function look() {
    try {
      setServer(await call("/console-data/server"));
      setProblem(null);
    } catch (error) {
      if (error.status === 401) setAsked(true);
      else setProblem(error);
      if (error.isTransient) setTimeout(look, RETRY_MS);
    }
  }
  useEffect(() => {
    look();
    const login = () => { setServer(null); setAsked(true); };
    window.addEventListener("cronoq-login", login);
    return () => window.removeEventListener("cronoq-login", login);
  }, []);
  if (server) return html`<${Console} server=${server} onLeave=${() => session.end()}/><${WatchSetup} known=${server} onChange=${setServer}/>`;
  if (asked) return html`<${Login} onDone=${(found) => { setServer(found); setAsked(false); }}/>`;
  if (problem) return html`<main class="login card"><h1>cronoq</h1><p class="note bad" role="alert">${problem.message}</p><button onClick=${look}>Try again</button></main>`;
  return html`<main class="login"><p class="dim">Loading…</p></main>`;
}

const root = document.getElementById("app");
keepFocusIn(root);
render(html`<${App}/>`, root);
