/**
 * Closes the connections to a proxy that refuses a tunnel, or does not answer.
 *
 * grpc-js leaves them open, one for each try, and they keep the process alive. It has no hook
 * there, so its requests are found through Node's diagnostics channel.
 */

import { subscribe } from "node:diagnostics_channel";
import type { ClientRequest } from "node:http";

import { clamped } from "../util/clock.js";

const timeoutsByTarget = new Map<string, number>();

/** Applies to each later CONNECT for a `host:port`; grpc-js also redials for a closed channel. */
export function boundTunnels(target: string, timeoutMs: number): void {
  if (timeoutsByTarget.size === 0) {
    subscribe("http.client.request.start", (message) => {
      bound((message as { request: ClientRequest }).request);
    });
  }
  timeoutsByTarget.set(target, Math.max(timeoutMs, timeoutsByTarget.get(target) ?? 0));
}

function bound(request: ClientRequest): void {
  const timeoutMs = request.method === "CONNECT" ? timeoutsByTarget.get(request.path) : undefined;
  if (timeoutMs === undefined) {
    return;
  }
  const timer = setTimeout(() => request.destroy(), clamped(timeoutMs)).unref();
  request.prependOnceListener("connect", ({ statusCode }, socket) => {
    clearTimeout(timer);
    if (statusCode !== 200) {
      socket.destroy();
    }
  });
}
