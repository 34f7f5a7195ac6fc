// Calls of the console: the visitor's token with each, and refusals as errors with their reason.

// Paths are relative to the page, so that a proxy may serve several consoles below prefixes.
const ROOT = new URL("..", import.meta.url);
const TOKEN = `cronoq.token${ROOT.pathname}`;
// The id of the last logout: in local storage the browser's, and in session storage the last that this tab knows of.
const LOGOUT = `cronoq.logout${ROOT.pathname}`;

// Pages served over plain HTTP have no `randomUUID`.
export const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

// A token is kept per tab, so that it is gone with the last one. A new tab asks the open ones for it.
const tabs = new BroadcastChannel(TOKEN);

// A browser that blocks site data throws on any use of its storage.
let unstoredToken = "";

function ifStorable(use) {
  try {
    use();
  } catch (error) {
    if (!(error instanceof DOMException)) throw error;
  }
}

// A tab that was discarded, closed or on another site missed the message of a logout, and comes back with its storage.
ifStorable(() => {
  const last = window.localStorage?.getItem(LOGOUT);
  if (!last || last === sessionStorage.getItem(LOGOUT)) return;
  sessionStorage.removeItem(TOKEN);
  sessionStorage.setItem(LOGOUT, last);
});

export const session = {
  get token() {
    try { return sessionStorage.getItem(TOKEN) ?? unstoredToken; } catch { return unstoredToken; }
  },
  set token(value) {
    unstoredToken = "";
    try {
      if (value) sessionStorage.setItem(TOKEN, value);
      else sessionStorage.removeItem(TOKEN);
    } catch {
      unstoredToken = value;
    }
  },
  // Calls `use` with each token that another tab offers, until the returned function is called.
  borrow(use) {
    const listen = ({ data }) => data.token && use(data.token);
    tabs.addEventListener("message", listen);
    tabs.postMessage({ isWanted: true });
    return () => tabs.removeEventListener("message", listen);
  },
  // Logs out all tabs with this token.
  end() {
    const logout = randomId();
    ifStorable(() => window.localStorage?.setItem(LOGOUT, logout));
    tabs.postMessage({ ended: this.token, logout });
    leave();
  },
};

function leave() {
  session.token = "";
  location.reload();
}

tabs.addEventListener("message", ({ data }) => {
  if (data.logout) ifStorable(() => sessionStorage.setItem(LOGOUT, data.logout));
  if (!session.token) return;
  if (data.isWanted) tabs.postMessage({ token: session.token });
  else if (data.ended === session.token) leave();
});

export class Refused extends Error {
  constructor(status, reason, message, details = {}) {
    super(message);
    this.status = status;
    this.reason = reason;
    this.details = details;
    this.isTransient = [0, 429, 502, 503, 504].includes(status);
    const isUnexecuted = reason === "unsupported" || details.executed === "false";
    this.isOutcomeUnknown = (status === 0 || status >= 500) && !isUnexecuted;
  }
}

const STALE = "This page may be out of date.";
const READ_TIMEOUT_MS = 12_000;
const CHANGE_TIMEOUT_MS = 60_000;
const STANDBY_TRIES = 8;
const STREAMED_ABOVE_BYTES = 4096;

// A hung server keeps its connections open. Giving up closes this one, so that a load balancer
// can send the next call to the new leader.
export async function call(path, options = {}) {
  const isRead = (options.method ?? "GET") === "GET";
  const control = new AbortController();
  const abort = () => control.abort();
  options.signal?.throwIfAborted();
  options.signal?.addEventListener("abort", abort);
  let timer = 0;
  const restartTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(abort, isRead ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS);
  };
  restartTimer();
  try {
    for (let tries = 1; ; tries++) {
      try {
        return await send(path, { ...options, signal: control.signal }, restartTimer);
      } catch (error) {
        if (!["not_leader", "stopping"].includes(error.reason)) throw error;
        // This server may have refused only the browser's own repeat of a change that a leader has made.
        if (!isRead && !options.body?.dry_run) throw new Refused(0, "unreachable", "No leader answered. The change may have been made.");
        // It has closed its connection, so a balancer chooses again.
        if (tries === STANDBY_TRIES) throw error;
      }
    }
  } catch (error) {
    if (error instanceof Refused || options.signal?.aborted) throw error;
    const cause = control.signal.aborted ? "does not answer" : "can't be reached";
    throw new Refused(0, "unreachable", `The server ${cause}. ${isRead || options.body?.dry_run ? STALE : "The change may have been made."}`);
  } finally {
    clearTimeout(timer);
    options.signal?.removeEventListener("abort", abort);
  }
}

async function send(path, { method = "GET", body, json = JSON.stringify(body), signal, raw = false, token = session.token }, onData) {
  // A browser resolves these segments even if they are escaped, and would call another route.
  if (path.split("?")[0].split("/").some((part) => part === "." || part === "..")) {
    throw new Refused(400, "invalid_field", 'A browser cannot address the names "." and "..". Use the cronoq command.');
  }
  // `fetch` would throw the same error as for a server that is down.
  if (/[\u0100-\uffff]/.test(token)) throw new Refused(401, "unauthenticated", "The token contains a character that is not allowed, perhaps an invisible one.", { unsent: true });
  const headers = {};
  const isChange = method !== "GET" && !body?.dry_run;
  // A browser silently repeats even a POST if a reused connection breaks. The server refuses the copy.
  // With an id of the server's own, so does the next leader.
  if (isChange) headers["cronoq-change-id"] = await call("/console-data/change-id", { signal, token }).catch(randomId);
  if (token) headers.authorization = `Bearer ${token}`;
  if (json !== undefined) headers["content-type"] = "application/json";
  // Through its cache, Chromium runs equal requests of several windows one after another, even long polls.
  const answer = await fetch(new URL(`.${path}`, ROOT), { method, headers, signal, body: json, cache: "no-store" });
  if (!answer.ok) {
    const payload = await answer.json().catch(() => null);
    // A proxy may give up after it has passed the request on.
    const doubt = isChange && answer.status >= 500 ? " The change may have been made." : "";
    const why = payload?.error ?? { reason: "unknown", message: `The server answered ${answer.status}.${doubt}` };
    if (why.details?.cause === "repeated_change") throw new Refused(0, "unreachable", "The server's response was lost. The change may have been made.");
    if (answer.status === 401 && token === session.token) window.dispatchEvent(new Event("cronoq-login"));
    const isStale = method === "GET" && why.reason !== "unsupported" && (answer.status >= 500 || answer.status === 429);
    const message = isStale ? `${String(why.message).replace(/\.$/, "")}. ${STALE}` : why.message;
    throw new Refused(answer.status, why.reason, message, why.details);
  }
  if (raw) return answer;
  return answer.status === 204 ? null : JSON.parse(await readText(answer, onData), keepDigits);
}

// On a slow link a large answer takes long, although the server is not silent.
function readText(answer, onData) {
  onData();
  // Chromium's developer tools may show a streamed answer as aborted, and lose its body.
  if (Number(answer.headers.get("content-length") ?? Infinity) <= STREAMED_ABOVE_BYTES) return answer.text();
  const transform = (chunk, next) => { onData(); next.enqueue(chunk); };
  return new Response(answer.body.pipeThrough(new TransformStream({ transform }))).text();
}

// By holder and key, the text of numbers that JavaScript writes differently, such as `1.0`. They stay numbers, as most are figures.
const numberTexts = new WeakMap();

// A field of an answer as JSON, with its numbers as they were sent.
export function jsonOf(holder, field, indent) {
  const asSent = (owner, key) => {
    const text = numberTexts.get(owner)?.get(key);
    return text ? JSON.rawJSON(text) : owner[key];
  };
  return JSON.stringify(asSent(holder, field), function replace(key) { return asSent(this, key); }, indent);
}

// Payloads may hold integers and decimals that a JavaScript number would round. A float needs at most 17 digits.
function keepDigits(key, value, context) {
  if (typeof value !== "number" || !context?.source) return value;
  if (context.source !== String(value)) numberTexts.set(this, (numberTexts.get(this) ?? new Map()).set(key, context.source));
  const digits = context.source.replace(/e.*|\D/gi, "").replace(/^0+/, "");
  return digits.length > 17 || Math.abs(value) > Number.MAX_SAFE_INTEGER ? JSON.rawJSON(context.source) : value;
}

export function query(values) {
  const found = new URLSearchParams();
  for (const [name, value] of Object.entries(values)) {
    for (const one of Array.isArray(value) ? value : [value]) {
      if (one !== "" && one !== undefined && one !== null && one !== false) found.append(name, one);
    }
  }
  const text = found.toString();
  return text ? `?${text}` : "";
}
