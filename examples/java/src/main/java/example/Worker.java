package example;

import static io.grpc.Status.Code.*;

import com.google.protobuf.InvalidProtocolBufferException;
import com.google.rpc.ErrorInfo;
import io.github.cronoq.v1.*;
import io.grpc.*;
import io.grpc.protobuf.StatusProto;
import java.io.IOException;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.*;

/** Keeps a stream to the server. One thread owns all state, so nothing is locked. */
public final class Worker {
  /** The key of a handler for all kinds that have none of their own. */
  public static final String ANY_KIND = "";

  static final String VERSION = "0.1.0";
  private static final double GRACE = 1;
  private static final Metadata.Key<String> REDIRECT = Endpoint.header("cronoq-shard-endpoint");
  private static final Set<Status.Code> FATAL = Set.of(
      UNAUTHENTICATED, PERMISSION_DENIED, NOT_FOUND, INVALID_ARGUMENT, UNIMPLEMENTED,
      FAILED_PRECONDITION);

  /** Called on the worker's thread, so these must not block. */
  public interface Events {
    default void connected(String endpoint) {}

    default void disconnected(String endpoint, Status status) {}

    default void redirected(String endpoint, String refusal) {}

    default void stopping(Lease lease, String reason) {}
  }

  /** Completes when the worker has stopped, or exceptionally if the server refuses it. */
  public final CompletableFuture<Void> done = new CompletableFuture<>();

  private final ScheduledExecutorService loop =
      new ScheduledThreadPoolExecutor(1, new ThreadPoolExecutor.DiscardPolicy());
  private final Options options;
  private final Events events;
  private final Reconnect reconnect;
  private final Leases leases;
  private volatile ManagedChannel channel;
  private volatile boolean ready;
  private Stream stream;
  private boolean stopping;
  private boolean outageLogged;
  private double drainEnd = Double.POSITIVE_INFINITY;

  /** Starts a worker with a handler for each kind. */
  public Worker(Options options, Map<String, Attempt.Handler> handlers, Events events) {
    this.options = options;
    this.events = events;
    reconnect = new Reconnect(options);
    leases = new Leases(options, Map.copyOf(handlers), events, loop, () -> channel);
    loop.scheduleWithFixedDelay(this::tick, 0, 20, TimeUnit.MILLISECONDS);
  }

  public boolean isReady() {
    return ready;
  }

  /** Gives running handlers so many seconds. A repeated call can only shorten that (WP-40). */
  public CompletableFuture<Void> stop(double drainTimeout) {
    loop.execute(() -> {
      drainEnd = Math.min(drainEnd, now() + drainTimeout);
      if (stopping) return;
      stopping = true;
      ready = false;
      if (stream != null && stream.registered) stream.refuseLeases();
      leases.drain();
    });
    return done;
  }

  static double now() {
    return System.nanoTime() / 1e9;
  }

  private void tick() {
    try {
      double now = now();
      leases.tick(now);
      if (now >= drainEnd) leases.interrupt(now >= drainEnd + GRACE);
      boolean finished = stopping && (leases.settled() || now >= drainEnd + 2 * GRACE);
      if (stream != null) stream.tick(now, finished);
      else if (finished) end(null);
      else if (now >= reconnect.notBefore) connect();
    } catch (RuntimeException e) {
      end(e); // The executor would swallow it.
    }
  }

  private void connect() {
    try {
      channel = reconnect.target.open(options);
      stream = new Stream();
    } catch (IOException e) {
      logOutage(e.toString());
      reconnect.retry(now(), false, false);
    }
  }

  private void end(Exception error) {
    ready = false;
    leases.detach();
    var tasks = leases.unconfirmedTasks();
    if (!tasks.isEmpty()) System.err.println("reports are unconfirmed for tasks " + tasks);
    leases.interrupt(false);
    loop.shutdown();
    if (channel != null) channel.shutdownNow();
    if (error == null) done.complete(null);
    else done.completeExceptionally(error);
  }

  private void logOutage(String cause) {
    if (!outageLogged) System.err.println("no connection to " + reconnect.target + ": " + cause);
    outageLogged = true;
  }

  private static boolean isNotLeader(Status status, Metadata trailers) {
    try {
      for (var detail : StatusProto.fromStatusAndTrailers(status, trailers).getDetailsList()) {
        if (detail.is(ErrorInfo.class)) {
          return detail.unpack(ErrorInfo.class).getReason().equals("NOT_LEADER");
        }
      }
    } catch (InvalidProtocolBufferException | IllegalArgumentException e) {
      System.err.println("unreadable error details: " + e);
    }
    return false;
  }

  /** One call of Workers.Work, on a connection of its own (RR-08). */
  private final class Stream extends ClientCall.Listener<ServerMessage> {
    final ClientCall<WorkerMessage, ServerMessage> call =
        channel.newCall(WorkersGrpc.getWorkMethod(), CallOptions.DEFAULT.withExecutor(loop));
    final double openedAt;
    double deadline; // For Registered, and later for the server's close.
    String redirect;
    boolean registered;
    boolean notLeader;
    boolean halfClosed;

    Stream() {
      var register = WorkerMessage.newBuilder().setRegister(leases.register()).build();
      call.start(this, new Metadata());
      call.sendMessage(register);
      call.request(1);
      openedAt = now();
      deadline = openedAt + options.connectTimeout;
    }

    void tick(double now, boolean finished) {
      if (now >= deadline) {
        channel.shutdownNow(); // Ends the call as UNAVAILABLE.
      } else if (finished && registered && !halfClosed) { // WP-44
        halfClosed = true;
        deadline = now + options.connectTimeout;
        leases.detach();
        call.halfClose();
      }
    }

    void refuseLeases() {
      call.sendMessage(WorkerMessage.newBuilder().setSetSlots(SetSlots.newBuilder()).build());
    }

    @Override
    public void onReady() {
      // Connected. A JVM's first connection is slow, so the server's answer gets its own timeout.
      if (!registered) deadline = now() + options.connectTimeout;
    }

    @Override
    public void onHeaders(Metadata headers) {
      redirect = headers.get(REDIRECT);
    }

    @Override
    public void onMessage(ServerMessage message) {
      switch (message.getMessageCase()) {
        case REGISTERED -> onRegistered(message.getRegistered());
        case LEASES -> message.getLeases().getLeasesList().forEach(leases::accept);
        case ABORTS -> message.getAborts().getAbortsList().forEach(leases::abort);
        case RECEIPT -> leases.confirm(message.getReceipt());
        case SHUTDOWN -> {
          ready = false;
          notLeader = message.getShutdown().getNotLeader();
        }
        default -> {}
      }
      call.request(1);
    }

    void onRegistered(Registered session) {
      if (session.getProtocolVersion() < 4) {
        end(Status.UNIMPLEMENTED.withDescription("the server is too old").asException());
        return;
      }
      registered = true;
      deadline = Double.POSITIVE_INFINITY;
      reconnect.registered();
      if (stopping) refuseLeases();
      leases.attach(session, openedAt, call::sendMessage);
      ready = !stopping;
      outageLogged = false;
      System.err.println("connected to " + reconnect.target);
      events.connected(reconnect.target.toString());
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      stream = null;
      ready = false;
      leases.detach();
      channel.shutdownNow();
      if (registered) events.disconnected(reconnect.target.toString(), status);
      if (registered && now() - openedAt >= options.sessionReset) reconnect.resetBackoff();
      if (trailers.containsKey(REDIRECT)) redirect = trailers.get(REDIRECT);
      if (halfClosed) {
        end(null);
      } else if (status.getCode() == FAILED_PRECONDITION && redirect != null) {
        String refusal = reconnect.follow(redirect);
        events.redirected(refusal.isEmpty() ? reconnect.target.toString() : redirect, refusal);
        if (refusal.isEmpty()) return;
        logOutage("redirect refused: " + refusal);
        reconnect.retry(now(), false, false);
      } else if (FATAL.contains(status.getCode())) { // RR-06
        end(status.asException(trailers));
      } else {
        logOutage(status.getCode().name());
        reconnect.retry(now(), registered, notLeader || isNotLeader(status, trailers));
      }
    }
  }
}
