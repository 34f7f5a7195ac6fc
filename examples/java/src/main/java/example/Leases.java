package example;

import io.github.cronoq.v1.*;
import io.grpc.Channel;
import java.util.*;
import java.util.concurrent.Executor;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** The attempts, reports and heartbeats of a worker. They outlive its streams. */
final class Leases {
  private record Unconfirmed(Lease lease, WorkerMessage message) {}

  private final Options options;
  private final Map<String, Attempt.Handler> handlers;
  private final Worker.Events events;
  private final Executor loop;
  private final Supplier<Channel> channel;
  private final Map<Long, Attempt> attempts = new LinkedHashMap<>();
  private final TreeMap<Long, Unconfirmed> unconfirmed = new TreeMap<>();
  private final TreeMap<Long, Double> heartbeatTimes = new TreeMap<>();
  private final Set<Long> rejectedTasks = new HashSet<>();
  private Registered session = Registered.getDefaultInstance();
  private Consumer<WorkerMessage> stream; // Null unless registered.
  private long lastLease;
  private long lastReport;
  private long lastHeartbeat;
  private double heartbeatAt;
  private int running;
  private boolean idle = true;
  private boolean anyConfirmed;
  private boolean draining;

  Leases(
      Options options,
      Map<String, Attempt.Handler> handlers,
      Worker.Events events,
      Executor loop,
      Supplier<Channel> channel) {
    this.options = options;
    this.handlers = handlers;
    this.events = events;
    this.loop = loop;
    this.channel = channel;
  }

  /** Returns the first message of a stream (WP-01, WP-30). */
  Register register() {
    var register = Register.newBuilder().setProtocolVersion(4).setSdk("java/" + Worker.VERSION);
    register.setPool(options.pool).setWorkerName(options.name);
    if (draining) register.setMaxSlots(options.slots); // WP-40: no slot is offered.
    else register.setSlots(options.slots);
    register.putAllLabels(options.labels);
    if (!handlers.containsKey(Worker.ANY_KIND)) register.addAllKinds(handlers.keySet());
    if (!session.getSessionToken().isEmpty()) {
      var resume = register.getResumeBuilder().setSessionToken(session.getSessionToken());
      resume.addAllLeases(attempts.keySet());
      unconfirmed.values().forEach(report -> resume.addLeases(report.lease.getLease()));
    }
    return register.build();
  }

  /** Continues on a newly registered stream (WP-31 to WP-34). */
  void attach(Registered registered, double sentAt, Consumer<WorkerMessage> stream) {
    this.session = registered;
    this.stream = stream;
    for (Attempt attempt : List.copyOf(attempts.values())) {
      attempt.renewedAt = sentAt;
      if (!registered.getAdoptedList().contains(attempt.lease.getLease())) {
        attempts.remove(attempt.lease.getLease());
        stop(attempt, TaskError.retryable("the lease was lost", null));
      }
    }
    if (registered.getAdoptedCount() == 0 && registered.getReportsSeen() == 0) {
      lastLease = 0;
      if (anyConfirmed) unconfirmed.clear();
    }
    var unread = unconfirmed.tailMap(registered.getReportsSeen(), false);
    unread.values().forEach(report -> stream.accept(report.message));
  }

  void detach() {
    stream = null;
    heartbeatTimes.clear();
  }

  void accept(Lease lease) {
    if (Long.compareUnsigned(lease.getLease(), lastLease) <= 0) return; // WP-12
    lastLease = lease.getLease();
    if (idle) heartbeatAt = Worker.now();
    idle = false;
    var attempt = new Attempt(lease, channel);
    double ttl = session.hasLeaseTtlS() ? session.getLeaseTtlS() : 30;
    attempt.ttl = lease.hasLeaseTtlS() ? lease.getLeaseTtlS() : ttl;
    attempt.renewedAt = Worker.now();
    attempts.put(lastLease, attempt);
    if (draining) {
      stop(attempt, TaskError.reject("the worker is stopping"));
    } else if (handler(lease) == null) { // WP-13
      String message = "no handler for kind " + lease.getKind();
      boolean first = rejectedTasks.add(lease.getTaskId());
      stop(attempt, first ? TaskError.reject(message) : TaskError.permanent(message));
    }
    fillSlots();
  }

  void abort(Abort abort) {
    Attempt attempt = attempts.get(abort.getLease());
    if (attempt == null) return;
    attempt.aborted = true;
    stop(attempt, TaskError.cancel(abort.getReason()));
  }

  void confirm(Receipt receipt) {
    anyConfirmed |= receipt.getReports() > 0;
    unconfirmed.headMap(receipt.getReports(), true).clear();
    Double sentAt = heartbeatTimes.get(receipt.getHeartbeats());
    heartbeatTimes.headMap(receipt.getHeartbeats(), true).clear();
    if (sentAt != null) attempts.values().forEach(a -> a.renewedAt = Math.max(a.renewedAt, sentAt));
  }

  /** Expires leases and sends a heartbeat if one is due (WP-23 to WP-25). */
  void tick(double now) {
    double interval = attempts.isEmpty() ? 1 : Double.POSITIVE_INFINITY;
    for (Attempt attempt : List.copyOf(attempts.values())) {
      interval = Math.min(interval, attempt.ttl / 3);
      if (attempt.unsentProgress.get() != null) interval = Math.min(interval, 0.5);
      if (attempt.stopped == null && now > attempt.renewedAt + attempt.ttl) {
        stop(attempt, TaskError.retryable("the lease expired", null));
      }
    }
    if (!idle && now >= heartbeatAt + interval) heartbeat();
  }

  /** Returns the leases that have not started, now and from now on (WP-41). */
  void drain() {
    draining = true;
    for (Attempt attempt : List.copyOf(attempts.values())) {
      if (attempt.thread == null) stop(attempt, TaskError.reject("the worker is stopping"));
    }
  }

  /** Interrupts all handlers, and optionally reports them without waiting (WP-42). */
  void interrupt(boolean abandon) {
    for (Attempt attempt : List.copyOf(attempts.values())) {
      if (attempt.stopped == null) stop(attempt, TaskError.interrupted());
      if (abandon) finish(attempt, attempt.stopped.report(attempt.lease.getLease()));
    }
  }

  boolean settled() {
    return attempts.isEmpty() && unconfirmed.isEmpty();
  }

  List<String> unconfirmedTasks() {
    var reports = unconfirmed.values().stream();
    return reports.map(report -> Long.toUnsignedString(report.lease.getTaskId())).toList();
  }

  private Attempt.Handler handler(Lease lease) {
    return handlers.getOrDefault(lease.getKind(), handlers.get(Worker.ANY_KIND));
  }

  private void fillSlots() {
    int limit = session.getMaxMessageBytes() > 0 ? session.getMaxMessageBytes() : 4 << 20;
    for (Attempt attempt : attempts.values()) {
      if (attempt.thread != null || running == options.slots) continue;
      running++;
      attempt.thread = new Thread(() -> {
        Report report = attempt.run(handler(attempt.lease), limit - 64 * 1024);
        loop.execute(() -> {
          running--;
          finish(attempt, report);
          fillSlots();
        });
      });
      attempt.thread.setDaemon(true);
      attempt.thread.start();
    }
  }

  private void stop(Attempt attempt, TaskError reason) {
    boolean first = attempt.stopped == null;
    attempt.stopped = reason;
    if (attempt.thread == null) {
      finish(attempt, reason.report(attempt.lease.getLease()));
    } else if (first) {
      events.stopping(attempt.lease, reason.getMessage());
      attempt.thread.interrupt();
    }
  }

  private void finish(Attempt attempt, Report report) {
    long lease = attempt.lease.getLease();
    if (attempts.get(lease) != attempt) return; // Not adopted, or abandoned.
    if (attempt.aborted || (attempt.stopped != null && !report.hasComplete())) {
      report = attempt.stopped.report(lease); // WP-16, WP-24
    }
    if (attempt.unsentProgress.get() != null) heartbeat();
    attempts.remove(lease);
    var reports = Reports.newBuilder().setNumber(++lastReport).addReports(report);
    var message = WorkerMessage.newBuilder().setReports(reports).build();
    unconfirmed.put(lastReport, new Unconfirmed(attempt.lease, message));
    if (stream != null) stream.accept(message);
  }

  private void heartbeat() {
    if (stream == null) return;
    var beat = Heartbeats.newBuilder().setNumber(++lastHeartbeat).setLastLease(lastLease);
    attempts.forEach((lease, attempt) -> {
      beat.addLeases(lease);
      Progress progress = attempt.unsentProgress.getAndSet(null);
      if (progress != null) beat.addProgressBuilder().setLease(lease).setProgress(progress);
    });
    idle = attempts.isEmpty();
    heartbeatAt = Worker.now();
    heartbeatTimes.put(lastHeartbeat, heartbeatAt);
    stream.accept(WorkerMessage.newBuilder().setHeartbeats(beat).build());
  }
}
