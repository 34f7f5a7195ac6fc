/**
 * Opens gRPC connections and maps their failures to errors.
 *
 * Rules a change must keep: a token travels in the metadata of calls only (grpc-js refuses call
 * credentials on plain connections); a channel has connections of its own, so a fresh channel is a
 * fresh connection (RR-08); certificate files are read again when they have changed (RR-20).
 */

import { isIP, type Socket } from "node:net";
import { setImmediate as nextTurn } from "node:timers/promises";

import {
  type ChannelCredentials,
  Client,
  type ClientDuplexStream,
  type ClientReadableStream,
  connectivityState,
  credentials,
  type experimental,
  Metadata,
  status as Code,
  type StatusObject,
} from "@grpc/grpc-js";

import {
  ClosedError,
  type CronoqError,
  NotLeaderError,
  StoppingError,
  UnavailableError,
} from "../errors.js";
import type { ConnectSettings } from "../options.js";
import { addAbortCallback, removeAbortCallback } from "../util/abort.js";
import { clamped, monotonicMs } from "../util/clock.js";
import { pickAnyConfig } from "./addresses.js";
import { CertificateFiles } from "./certificates.js";
import type { Endpoint } from "./endpoint.js";
import { NO_ANSWER_MS, OutageLog } from "./outage.js";
import {
  callError,
  codeOf,
  isBrokenAnswer,
  isConnectFailure,
  mayBeSecurityReset,
  type StatusLike,
} from "./status.js";
import { boundTunnels } from "./tunnels.js";
import { lacksCall, needInPath, pathFor, tooOld } from "./versions.js";

const UNLIMITED = -1;
// Room for answers on their way; the default of 64 KiB would make every large one wait.
const FLOW_CONTROL_WINDOW = 1024 * 1024;
// A connection is this old before a client leaves it because nobody leads there: so it makes at
// most ten in a second while nobody leads anywhere.
const LEAVE_AFTER_MS = 100;
// Below the server's default of 120 s: a call cannot cross a close that this side makes.
const IDLE_TIMEOUT_MS = 60_000;
// After this long without a call, the server's close may be lying unread in the socket.
const QUIET_MS = 500;
// Time for the last frames of a closed channel to leave.
const LINGER_MS = 1000;
// Longer times than this overflow a timer.
const TIMER_MAX_MS = 2 ** 31 - 1;
// The TLS server name in place of an IP address, since grpc-js cannot omit it (RFC 6761, 6.4).
const NO_SERVER_NAME = "cronoq.invalid";

/** One method of a service, as generated code describes it. */
export interface Method<Request, Response> {
  readonly path: string;
  readonly requestSerialize: (value: Request) => Buffer;
  readonly responseDeserialize: (value: Buffer) => Response;
}

/** Bounds of one call. */
export interface CallBounds {
  /** Longest time, ms; none if not given. */
  readonly timeoutMs?: number | undefined;
  /** Ends the call; its reason is what the call throws then. */
  readonly signal?: AbortSignal | undefined;
  /** Names this try of a single call (RR-27). */
  readonly tryId?: string;
}

/** Messages of one stream; may be ended from outside while somebody reads. */
export interface ServerStream<Response> extends AsyncIterable<Response> {
  cancel(): void;
}

/** Makes channels to any endpoint with one set of options. */
export class Dialer {
  readonly #settings: ConnectSettings;
  readonly certificates: CertificateFiles;

  constructor(settings: ConnectSettings) {
    this.#settings = settings;
    this.certificates = new CertificateFiles(settings.tls ?? {}, settings.logger);
  }

  /**
   * Returns a new channel whose calls carry `token`; nothing is sent before its first call.
   * `redialAfterMs` replaces the backoff between the connections that gRPC opens by itself.
   *
   * @throws {Error} A certificate file cannot be read.
   */
  dial(endpoint: Endpoint, token: string | undefined, redialAfterMs?: number): Channel {
    const { keepalive } = this.#settings;
    const backoff =
      redialAfterMs === undefined
        ? this.#settings.backoff
        : { initialMs: redialAfterMs, maximumMs: redialAfterMs };
    // grpc-js sends any host as the TLS server name, but Node refuses an IP address.
    const address = isIP(endpoint.host) === 0 ? undefined : endpoint.host;
    const secrets = endpoint.isEncrypted
      ? this.certificates.credentials(address)
      : credentials.createInsecure();
    const sockets = new Sockets();
    if (!endpoint.isLoopback) {
      boundTunnels(endpoint.target, this.#settings.connectTimeoutMs);
    }
    // Without a scheme, a host such as `unix` is taken for one.
    const client = new Client(`dns:${endpoint.target}`, untilClosed(secrets, sockets), {
      ...(address === undefined ? {} : { "grpc.ssl_target_name_override": NO_SERVER_NAME }),
      "grpc.client_idle_timeout_ms": IDLE_TIMEOUT_MS,
      // A proxy would reach its own loopback, not ours.
      "grpc.enable_http_proxy": endpoint.isLoopback ? 0 : 1,
      "grpc.enable_retries": 0,
      "grpc.initial_reconnect_backoff_ms": Math.max(1, Math.round(backoff.initialMs)),
      "grpc.keepalive_permit_without_calls": 1,
      "grpc.keepalive_time_ms": Math.round(keepalive.intervalMs),
      "grpc.keepalive_timeout_ms": Math.max(1, Math.round(clamped(keepalive.timeoutMs))),
      // The server bounds what it sends; a limit here would turn its larger one into a break.
      "grpc.max_receive_message_length": UNLIMITED,
      "grpc.max_reconnect_backoff_ms": Math.max(1, Math.round(backoff.maximumMs)),
      "grpc.max_send_message_length": UNLIMITED,
      // With this buffer, a write is confirmed before it is sent, even if retries are off.
      "grpc.per_rpc_retry_buffer_size": 0,
      "grpc.service_config": pickAnyConfig(),
      "grpc.service_config_disable_resolution": 1,
      "grpc.use_local_subchannel_pool": 1,
      "grpc-node.flow_control_window": FLOW_CONTROL_WINDOW,
    });
    return new Channel(client, token, sockets);
  }
}

/** A channel's sockets. grpc-js never closes one whose peer does not answer the handshake. */
class Sockets {
  /** Each TCP socket, with the one that carries HTTP/2 once any TLS handshake is over. */
  readonly #open = new Map<Socket, Socket | undefined>();
  #isClosed = false;

  async connect(
    socket: Socket,
    connector: experimental.SecureConnector,
  ): ReturnType<experimental.SecureConnector["connect"]> {
    if (this.#isClosed) {
      throw new Error("the channel is closed"); // grpc-js destroys the socket.
    }
    this.#open.set(socket, undefined);
    socket.once("close", () => this.#open.delete(socket));
    const secured = await connector.connect(socket);
    if (this.#open.has(socket)) {
      this.#open.set(socket, secured.socket);
    }
    return secured;
  }

  /** Spares the sockets that have had an answer: calls may still be in flight on them. */
  close(): void {
    this.#isClosed = true;
    for (const [socket, secured] of this.#open) {
      if (secured === undefined || secured.bytesRead === 0) {
        (secured ?? socket).destroy();
      }
    }
  }

  destroy(): void {
    for (const [socket, secured] of this.#open) {
      (secured ?? socket).destroy();
    }
  }
}

/**
 * Returns credentials that refuse to connect once their channel is closed.
 *
 * After a failure grpc-js redials even for a closed channel, and never closes that connection. The hook
 * is experimental, so all else is inherited: a grpc-js without it still connects.
 */
function untilClosed(secrets: ChannelCredentials, sockets: Sockets): ChannelCredentials {
  const wrapped = Object.create(secrets) as ChannelCredentials;
  wrapped._createSecureConnector = (...given) => {
    const inner = secrets._createSecureConnector(...given);
    let isClosed = false;
    return Object.assign(Object.create(inner) as experimental.SecureConnector, {
      connect: (socket: Socket) => sockets.connect(socket, inner),
      waitForReady: () =>
        isClosed ? Promise.reject(new Error("the channel is closed")) : inner.waitForReady(),
      destroy: () => {
        isClosed = true;
        inner.destroy();
      },
    });
  };
  return wrapped;
}

/** grpc-js still sends a call that is cancelled in the tick of its start; only a later cancel ends it. */
function cancel(call: { cancel(): void }): void {
  call.cancel();
  setImmediate(() => {
    call.cancel();
  });
}

/** Calls over one connection. */
export class Channel {
  readonly #client: Client;
  readonly #sockets: Sockets;
  readonly #token: string | undefined;
  readonly #open = new Set<{ cancel(): void }>();
  #closedBy: CronoqError | undefined;
  readonly madeAt = monotonicMs();
  /** Called when a server answers that it does not lead, or will not for long. */
  onNotLeader: (channel: Channel) => void = () => undefined;
  /** Called with each message that arrives. */
  onAnswer: () => void = () => undefined;
  /** Called when a call fails. */
  onFailure: (error: CronoqError, status: StatusLike) => void = () => undefined;

  constructor(client: Client, token: string | undefined, sockets: Sockets) {
    this.#sockets = sockets;
    this.#client = client;
    this.#token = token;
  }

  /** True while there is a connection that calls can use. */
  get isConnected(): boolean {
    return this.#client.getChannel().getConnectivityState(false) === connectivityState.READY;
  }

  /** True while no call is in flight. */
  get isIdle(): boolean {
    return this.#open.size === 0;
  }

  #failed(status: StatusLike, initial: Metadata | undefined): CronoqError {
    if (this.#closedBy !== undefined) {
      return this.#closedBy;
    }
    const error = callError(status, initial);
    this.onFailure(error, status);
    if (error instanceof NotLeaderError || error instanceof StoppingError) {
      this.onNotLeader(this);
    }
    return error;
  }

  /**
   * Makes one call and returns its answer.
   *
   * @throws {CronoqError} The call failed; the class says how.
   */
  unary<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    bounds: CallBounds = {},
  ): Promise<Response> {
    const { signal } = bounds;
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      let initial: Metadata | undefined;
      let wasServed = false;
      const need = needInPath(method.path, request);
      const fail = (status: StatusLike): void => {
        const code = isBrokenAnswer(status, initial, wasServed) ? Code.UNAVAILABLE : status.code;
        const failed = this.#failed({ ...status, code }, initial);
        reject(need !== undefined && lacksCall(failed) ? tooOld(need, failed) : failed);
      };
      const call = this.#client.makeUnaryRequest(
        pathFor(method.path, need),
        method.requestSerialize,
        (bytes) => {
          wasServed = true;
          return method.responseDeserialize(bytes);
        },
        request,
        this.#metadata(bounds.tryId),
        callOptions(bounds),
        (error, answer) => {
          this.#open.delete(call);
          removeAbortCallback(signal, onAbort);
          if (error !== null || answer === undefined) {
            // The status event follows this callback.
            queueMicrotask(() => {
              fail(error ?? { code: Code.INTERNAL, details: "no answer" });
            });
          } else {
            this.onAnswer();
            resolve(answer);
          }
        },
      );
      this.#open.add(call);
      call.on("metadata", (received: Metadata) => {
        initial = received;
      });
      call.on("status", ({ code }: StatusObject) => {
        wasServed ||= code === Code.OK;
      });
      const onAbort = (): void => {
        reject(signal?.reason as Error);
        cancel(call);
      };
      addAbortCallback(signal, onAbort);
    });
  }

  /** Opens a stream of answers. */
  stream<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    bounds: CallBounds = {},
  ): ServerStream<Response> {
    const call = this.#client.makeServerStreamRequest(
      pathFor(method.path, needInPath(method.path, request)),
      method.requestSerialize,
      method.responseDeserialize,
      request,
      this.#metadata(),
      callOptions(bounds),
    );
    // A call that is cancelled before it is read emits an error, which would end the process.
    call.on("error", () => undefined);
    return {
      cancel: () => {
        cancel(call);
      },
      [Symbol.asyncIterator]: () => this.#read(call, bounds.signal),
    };
  }

  async *#read<Response>(
    call: ClientReadableStream<Response>,
    signal: AbortSignal | undefined,
  ): AsyncGenerator<Response, void, undefined> {
    let initial: Metadata | undefined;
    call.on("metadata", (received: Metadata) => {
      initial = received;
    });
    const onAbort = (): void => {
      cancel(call);
    };
    addAbortCallback(signal, onAbort);
    this.#open.add(call);
    let wasServed = false;
    try {
      signal?.throwIfAborted();
      for await (const message of call as AsyncIterable<Response>) {
        wasServed = true;
        this.onAnswer();
        yield message;
      }
    } catch (error) {
      signal?.throwIfAborted();
      if (!isStatus(error)) {
        throw error;
      }
      // Only after a message: a refusal that looks like a reset would be retried without end.
      const code = wasServed && mayBeSecurityReset(error, initial) ? Code.UNAVAILABLE : error.code;
      throw this.#failed({ ...error, code }, initial);
    } finally {
      this.#open.delete(call);
      removeAbortCallback(signal, onAbort);
      cancel(call);
    }
  }

  /** Opens a stream in both directions. */
  exchange<Request, Response>(
    method: Method<Request, Response>,
  ): ClientDuplexStream<Request, Response> {
    return this.#client.makeBidiStreamRequest(
      method.path,
      method.requestSerialize,
      method.responseDeserialize,
      this.#metadata(),
      {},
    );
  }

  /**
   * Ends the connection: at once with a reason, which all calls in flight throw then; else calls
   * that wait for it fail, and it ends with the last one that it carries.
   */
  close(reason?: CronoqError): void {
    this.#client.close();
    this.#sockets.close();
    if (reason !== undefined) {
      this.#closedBy = reason;
      for (const call of [...this.#open]) {
        cancel(call);
      }
    }
    if (reason !== undefined || this.isIdle) {
      // A write that the peer does not take would keep the process alive.
      setTimeout(() => {
        this.cut();
      }, LINGER_MS).unref();
    }
  }

  /** Breaks the connection without a word. Node half-closes a stream that is only cancelled. */
  cut(): void {
    this.#sockets.destroy();
  }

  // Made for each call, since grpc-js adds to what it is given.
  #metadata(tryId?: string): Metadata {
    const metadata = new Metadata();
    if (tryId !== undefined) {
      metadata.set("cronoq-try", tryId);
    }
    if (this.#token !== undefined) {
      metadata.set("authorization", `Bearer ${this.#token}`);
    }
    return metadata;
  }
}

function callOptions(bounds: CallBounds): { deadline?: number } {
  const { timeoutMs } = bounds;
  return timeoutMs === undefined || timeoutMs > TIMER_MAX_MS
    ? {}
    : { deadline: Date.now() + Math.max(0, timeoutMs) };
}

function isStatus(error: unknown): error is Pick<StatusObject, "code" | "details"> {
  return error instanceof Error && "code" in error && "details" in error;
}

/** A client's channel to one server, recreated after a certificate change or a connect timeout. */
export class Connection {
  readonly #settings: ConnectSettings;
  readonly #dialer: Dialer;
  #channel: Channel | undefined;
  #certificates = "";
  #connecting: NodeJS.Timeout | undefined;
  /** Whose connecting that timer bounds. */
  #bounded: Channel | undefined;
  readonly #retired: Channel[] = [];
  #isClosed = false;
  readonly #endpoint: string;
  readonly #outage: OutageLog;
  #probe: NodeJS.Timeout | undefined;
  #calledAt = 0;

  constructor(settings: ConnectSettings) {
    this.#settings = settings;
    this.#dialer = new Dialer(settings);
    this.#endpoint = settings.endpoint.toString();
    this.#outage = new OutageLog(settings.logger);
  }

  /** Makes one call, but not on a connection that the server closed while the loop was blocked. */
  async unary<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    bounds: CallBounds,
  ): Promise<Response> {
    if (this.#channel !== undefined && monotonicMs() - this.#calledAt > QUIET_MS) {
      // Sockets are read between two turns.
      await nextTurn();
      await nextTurn();
    }
    this.#calledAt = monotonicMs();
    return await this.channel().unary(method, request, bounds);
  }

  /**
   * Returns the channel to use for a call that begins now.
   *
   * @throws {UnavailableError} A certificate file cannot be read.
   * @throws {ClosedError} The client was closed.
   */
  channel(): Channel {
    if (this.#isClosed) {
      throw new ClosedError("the client is closed");
    }
    const version = this.#settings.endpoint.isEncrypted ? this.#dialer.certificates.version() : "";
    if (
      this.#channel !== undefined &&
      version !== this.#certificates &&
      (!this.#channel.isConnected || this.#dialer.certificates.areUsable())
    ) {
      this.#retire(this.#channel);
      this.#channel = undefined;
    }
    if (this.#channel === undefined) {
      this.#channel = this.#dial();
      this.#channel.onNotLeader = (channel) => {
        this.#leave(channel);
      };
      this.#channel.onAnswer = () => this.#outage.reached(this.#endpoint);
      this.#channel.onFailure = (error, status) => {
        this.#noteFailure(error, status);
      };
      this.#certificates = version;
    }
    this.#boundConnecting(this.#channel);
    this.#armProbe(this.#channel);
    return this.#channel;
  }

  #noteFailure(error: CronoqError, status: StatusLike): void {
    const isFromLeader = error.reason !== undefined && error.executed !== false;
    if (isFromLeader) {
      this.#outage.reached(this.#endpoint);
    } else if (isUnavailable(error) && codeOf(status) !== "CANCELLED") {
      clearTimeout(this.#probe);
      this.#probe = undefined;
      if (isConnectFailure(status)) {
        this.#outage.unreachable(this.#endpoint, error.message);
      } else {
        this.#outage.failed(this.#endpoint, error.message);
      }
    }
  }

  /** A call that neither fails nor is answered is a long wait, or a connection that hangs. */
  #armProbe(channel: Channel): void {
    if (this.#probe !== undefined || (channel.isConnected && !this.#outage.isFailing)) {
      return;
    }
    this.#probe = setTimeout(() => {
      this.#probe = undefined;
      if (channel.isConnected) {
        this.#outage.reached(this.#endpoint);
      } else if (!channel.isIdle) {
        this.#outage.unreachable(this.#endpoint, "no answer");
      }
    }, NO_ANSWER_MS).unref();
  }

  #dial(): Channel {
    const { endpoint, token } = this.#settings;
    try {
      return this.#dialer.dial(endpoint, token);
    } catch (error) {
      this.#outage.unreachable(this.#endpoint, (error as Error).message);
      const text = `cannot connect to ${endpoint.toString()}: ${(error as Error).message}`;
      throw new UnavailableError(text, { executed: false, cause: error });
    }
  }

  /** Makes the next call reconnect: another server behind the same address may be the leader. */
  #leave(channel: Channel): void {
    if (channel !== this.#channel || monotonicMs() - channel.madeAt < LEAVE_AFTER_MS) {
      return;
    }
    this.#retire(channel);
    this.#channel = undefined;
  }

  /** Calls in flight go on there; it is closed when none is left, or with the connection. */
  #retire(channel: Channel): void {
    for (const retired of this.#retired.splice(0)) {
      if (retired.isIdle) {
        retired.close();
      } else {
        this.#retired.push(retired);
      }
    }
    this.#retired.push(channel);
  }

  /** grpc-js waits for a connection as long as the system does; calls here wait no longer than set. */
  #boundConnecting(channel: Channel): void {
    if (channel.isConnected || this.#bounded === channel) {
      return;
    }
    clearTimeout(this.#connecting);
    this.#bounded = channel;
    this.#connecting = setTimeout(() => {
      this.#bounded = undefined;
      if (this.#channel === channel && !channel.isConnected) {
        this.#channel = undefined;
        channel.close();
        this.#retire(channel);
      }
    }, clamped(this.#settings.connectTimeoutMs));
    this.#connecting.unref();
  }

  /** Ends all connections and all calls, which throw the reason then. */
  close(reason: CronoqError): void {
    this.#isClosed = true;
    clearTimeout(this.#probe);
    clearTimeout(this.#connecting);
    for (const channel of this.#retired.splice(0)) {
      channel.close(reason);
    }
    this.#channel?.close(reason);
    this.#channel = undefined;
  }
}

/** True when the same call may succeed at another time or server. */
export function isUnavailable(error: CronoqError): boolean {
  return error instanceof UnavailableError;
}
