// Calls of the console: the visitor's token with each, and refusals as errors with their reason.

// Paths are relative to the page, so that a proxy may serve several consoles below prefixes.
const ROOT = new URL("..", import.meta.url);
const TOKEN = `cronoq.token${ROOT.pathname}`;

export const session = {
  get token() { return sessionStorage.getItem(TOKEN) ?? ""; },
  set token(value) {
    if (value) sessionStorage.setItem(TOKEN, value);
    else sessionStorage.removeItem(TOKEN);
  },
};

export class Refused extends Error {
  constructor(status, reason, message) {
    super(message);
    this.status = status;
    this.reason = reason;
  }
}

export async function call(path, { method = "GET", body, json = JSON.stringify(body), signal, raw = false } = {}) {
  const headers = {};
  if (session.token) headers.authorization = `Bearer ${session.token}`;
  if (json !== undefined) headers["content-type"] = "application/json";
  let answer;
  try {
    answer = await fetch(new URL(`.${path}`, ROOT), { method, headers, signal, body: json });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Refused(0, "unreachable", "The server can't be reached.");
  }
  if (!answer.ok) {
    const told = await answer.json().catch(() => null);
    const why = told?.error ?? { reason: "unknown", message: `The server answered ${answer.status}.` };
    if (answer.status === 401) window.dispatchEvent(new Event("cronoq-login"));
    throw new Refused(answer.status, why.reason, why.message);
  }
  if (raw) return answer;
  return answer.status === 204 ? null : JSON.parse(await answer.text(), keepDigits);
}

// Payloads may hold integers that a JavaScript number would round.
function keepDigits(_, value, context) {
  return Number.isInteger(value) && !Number.isSafeInteger(value) && context?.source ? JSON.rawJSON(context.source) : value;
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
