/**
 * Closes the connections to a proxy that refuses a tunnel, or does not answer.
 *
 * grpc-js leaves them open, one for each try, and they keep the process alive. It has no hook
 * there, so its requests are found through Node's diagnostics channel.
 */

import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";

import { clamped } from "../util/clock.js";

/** By the path that grpc-js requests, which lacks the brackets of an IPv6 address. */
const tunnels = new Map<string, { readonly target: string; readonly timeoutMs: number }>();

/** Applies to each later CONNECT for a `host:port`; grpc-js also redials for a closed channel. */
export function boundTunnels(target: string, timeoutMs: number): void {
  if (tunnels.size === 0) {
    subscribe("http.client.request.created", (message) => {
      bound((message as { request: ClientRequest }).request);
    });
  }
  const path = target.replaceAll(/[[\]]/g, "");
  tunnels.set(path, { target, timeoutMs: Math.max(timeoutMs, tunnels.get(path)?.timeoutMs ?? 0) });
}

function bound(request: ClientRequest): void {
  const tunnel = request.method === "CONNECT" ? tunnels.get(request.path) : undefined;
  if (tunnel === undefined) {
    return;
  }
  const { target, timeoutMs } = tunnel;
  if (request.path !== target && !request.headersSent) {
    request.path = target;
    request.setHeader("Host", target);
  }
  const timer = setTimeout(() => request.destroy(), clamped(timeoutMs)).unref();
  request.prependOnceListener("connect", ({ statusCode }, socket) => {
    clearTimeout(timer);
    if (statusCode !== 200) {
      socket.destroy();
    }
  });
}
