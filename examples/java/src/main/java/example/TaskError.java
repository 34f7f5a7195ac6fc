package example;

import com.google.protobuf.ByteString;
import io.github.cronoq.v1.*;

/** Ends an attempt in a chosen way. Any other exception is a retryable failure (WP-17). */
public final class TaskError extends RuntimeException {
  private static final int MESSAGE_BYTES_MAX = 32 * 1024;

  private enum Kind { RETRYABLE, PERMANENT, INTERRUPTED, CANCEL, REJECT }

  private final Kind kind;
  private final Double retryAfter;

  private TaskError(Kind kind, String message, Double retryAfter) {
    super(message);
    this.kind = kind;
    this.retryAfter = retryAfter;
  }

  /** Retries after the given seconds, or after the task's backoff if they are null. */
  public static TaskError retryable(String message, Double retryAfter) {
    return new TaskError(Kind.RETRYABLE, message, retryAfter);
  }

  public static TaskError permanent(String message) {
    return new TaskError(Kind.PERMANENT, message, null);
  }

  public static TaskError cancel(String message) {
    return new TaskError(Kind.CANCEL, message, null);
  }

  /** Returns the task to the queue without using up an attempt. */
  public static TaskError reject(String message) {
    return new TaskError(Kind.REJECT, message, null);
  }

  static TaskError interrupted() {
    return new TaskError(Kind.INTERRUPTED, "worker stopped", null);
  }

  Report report(long lease) {
    String text = clean(getMessage());
    var fail = Fail.newBuilder().setLease(lease).setMessage(text);
    fail.setPermanent(kind == Kind.PERMANENT).setInterrupted(kind == Kind.INTERRUPTED);
    if (retryAfter != null) fail.setRetryAfterS(Math.clamp(retryAfter, 0, 86400));
    var report = Report.newBuilder();
    switch (kind) {
      case CANCEL -> report.setCancelled(Cancelled.newBuilder().setLease(lease).setReason(text));
      case REJECT -> report.setNack(Nack.newBuilder().setLease(lease).setReason(text));
      default -> report.setFail(fail);
    }
    return report.build();
  }

  /** Makes a message valid UTF-8 without NUL, of at most 32 KiB (WP-19). */
  private static String clean(String message) {
    var bytes = ByteString.copyFromUtf8(message.replaceAll("[\\x00\\p{Cs}]", "\uFFFD"));
    if (bytes.size() <= MESSAGE_BYTES_MAX) return bytes.toStringUtf8();
    return bytes.substring(0, MESSAGE_BYTES_MAX - 32).toStringUtf8() + " [truncated]";
  }
}
