package example;

import java.util.ArrayDeque;
import java.util.Deque;

/** Decides where and when a worker connects next. Times are monotonic seconds. */
final class Reconnect {
  private final Options options;
  private final Endpoint configured;
  private final Deque<Double> ends = new ArrayDeque<>();
  private double bound;
  private int redirects;
  Endpoint target;
  double notBefore = Double.NEGATIVE_INFINITY;

  Reconnect(Options options) {
    this.options = options;
    target = configured = Endpoint.of(options);
    resetBackoff();
  }

  void registered() {
    redirects = 0;
  }

  void resetBackoff() {
    bound = Math.min(options.backoffInitial, options.backoffMax);
  }

  /** Follows a redirect and returns "", or returns why it is refused (RR-09 to RR-15). */
  String follow(String url) {
    Endpoint next;
    try {
      next = Endpoint.parse(url, 80, 443);
    } catch (IllegalArgumentException e) {
      return e.getMessage();
    }
    if (redirects == 3) return "too many redirects";
    if (target.tls() && !next.tls()) return "https cannot redirect to http";
    boolean exposed = options.token != null && !next.tls() && !next.isLoopback();
    if (exposed && !options.insecureRedirectHttp) return "the token would be sent unencrypted";
    redirects++;
    target = next;
    return "";
  }

  /** Schedules the next try after any other end of a stream (RR-03 to RR-07, RR-17 to RR-19). */
  void retry(double now, boolean sameEndpoint, boolean notLeader) {
    redirects = 0;
    if (!sameEndpoint) target = configured;
    if (notLeader) resetBackoff();
    notBefore = now;
    if (!(sameEndpoint && notLeader)) {
      notBefore += Math.random() * bound;
      bound = Math.min(2 * bound, options.backoffMax);
    }
    // Counted from their ends: a JVM's first try reaches the server long after its start.
    ends.add(now);
    if (ends.size() == 4) {
      notBefore = Math.max(notBefore, ends.remove() + 10 * options.backoffInitial);
    }
  }
}
