package example;

import io.github.cronoq.v1.*;
import io.grpc.Channel;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/** One lease, as its handler sees it. */
public final class Attempt {
  /** Runs on a thread of its own, which is interrupted when the attempt must stop. */
  public interface Handler {
    /** The payload is a {@code JsonElement} or a {@code byte[]}. */
    Object handle(Attempt attempt, Object payload) throws Exception;
  }

  public final Lease lease;
  final AtomicReference<Progress> unsentProgress = new AtomicReference<>();
  private final Supplier<Channel> channel;

  // Used by the worker's thread only.
  Thread thread;
  double ttl;
  double renewedAt;
  TaskError stopped;
  boolean aborted;

  Attempt(Lease lease, Supplier<Channel> channel) {
    this.lease = lease;
    this.channel = channel;
  }

  public void progress(Progress progress) {
    if (progress.getData().size() > 1024) throw new IllegalArgumentException("progress over 1 KiB");
    unsentProgress.set(progress);
  }

  /** Fetches the output of a task that this one depends on. */
  public Object parentOutput(long taskId) {
    var request = GetOutputRequest.newBuilder().setLease(lease.getLease()).setTaskId(taskId);
    var stub = WorkersGrpc.newBlockingStub(channel.get()).withDeadlineAfter(60, TimeUnit.SECONDS);
    Output output = stub.getOutput(request.build());
    return Payloads.decode(output.getOutput(), output.getContentType());
  }

  /** Runs the handler and returns its report (WP-14, WP-17, WP-18). */
  Report run(Handler handler, int outputLimit) {
    try {
      Object payload = Payloads.decode(lease.getPayload(), lease.getContentType());
      Object value = handler.handle(this, payload);
      var output = Payloads.encode(value);
      if (output.size() > outputLimit) {
        throw TaskError.permanent("the output is larger than " + outputLimit + " bytes");
      }
      var complete = Complete.newBuilder().setLease(lease.getLease()).setOutput(output);
      complete.setContentType(Payloads.contentType(value));
      return Report.newBuilder().setComplete(complete).build();
    } catch (TaskError e) {
      return e.report(lease.getLease());
    } catch (Throwable e) {
      return TaskError.retryable(e.toString(), null).report(lease.getLease());
    }
  }
}
