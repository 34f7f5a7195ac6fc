package example;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.*;
import com.google.protobuf.ByteString;
import io.github.cronoq.v1.Lease;
import io.github.cronoq.v1.Progress;
import io.grpc.Status;
import java.io.*;
import java.util.*;
import java.util.concurrent.*;
import sun.misc.Signal;

/** Lets the conformance suite drive the worker: commands on stdin, facts on stdout. */
public final class Participant implements Worker.Events {
  private static final PrintStream OUT = new PrintStream(System.out, true, UTF_8);
  private static final Gson GSON = new GsonBuilder()
      .setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES)
      .registerTypeAdapter(
          File.class, (JsonDeserializer<File>) (json, type, in) -> new File(json.getAsString()))
      .create();

  private final Map<String, BlockingQueue<JsonObject>> gates = new ConcurrentHashMap<>();
  private Options options;
  private Worker worker;

  public static void main(String[] args) throws IOException {
    var levels = List.of("core", "resume");
    emit("hello", "language", "java", "sdk", Worker.VERSION, "levels", levels);
    var participant = new Participant();
    var lines = new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines();
    lines.forEach(line -> participant.execute(JsonParser.parseString(line).getAsJsonObject()));
    System.exit(0);
  }

  private void execute(JsonObject command) {
    JsonElement id = command.get("id");
    switch (text(command, "do")) {
      case "start_worker" -> {
        try {
          start(command);
          emit("done", "id", id);
        } catch (IllegalArgumentException e) {
          emit("failed", "id", id, "type", "option", "family", "option", "message", e.getMessage());
        }
      }
      case "stop_worker" -> {
        Double timeout = number(command, "drain_timeout");
        var done = worker.stop(timeout == null ? options.drainTimeout : timeout);
        done.whenComplete((nothing, error) -> emit("done", "id", id));
      }
      case "is_ready" -> emit("done", "id", id, "ready", worker.isReady());
      case "finish_attempt" -> {
        gate(text(command, "task_id")).add(command.getAsJsonObject("behaviour"));
        emit("done", "id", id);
      }
      case "exit" -> System.exit(0);
      default -> emit("failed", "id", id, "type", "protocol", "family", "protocol");
    }
  }

  private void start(JsonObject command) {
    options = GSON.fromJson(command.get("options"), Options.class);
    var handlers = new HashMap<String, Attempt.Handler>();
    if (command.get("handlers") instanceof JsonObject kinds) {
      kinds.asMap().forEach((kind, does) -> handlers.put(kind, handler(does.getAsJsonObject())));
    }
    if (command.get("default_handler") instanceof JsonObject does) {
      handlers.put(Worker.ANY_KIND, handler(does));
    }
    worker = new Worker(options, handlers, this);
    worker.done.exceptionally(error -> {
      emit("gave_up", "code", Status.fromThrowable(error).getCode(), "message", error.toString());
      return null;
    });
    if (flag(command, "until_signal")) {
      var timeouts = new ConcurrentLinkedQueue<>(List.of(options.drainTimeout));
      Signal.handle(
          new Signal("TERM"), s -> worker.stop(Objects.requireNonNullElse(timeouts.poll(), 0.0)));
      worker.done.thenRun(() -> {
        emit("stopped");
        System.exit(0);
      });
    }
  }

  private Attempt.Handler handler(JsonObject behaviour) {
    return (attempt, payload) -> {
      Lease lease = attempt.lease;
      Progress last = lease.getLastProgress();
      emit("attempt_started", "task_id", taskId(lease), "attempt", lease.getAttempt(),
          "kind", lease.getKind(), "key", lease.getKey(), "pool", lease.getPool(),
          "priority", lease.getPriority().name().replace("PRIORITY_", "").toLowerCase(Locale.ROOT),
          "payload_b64", lease.getPayload().size() > 65536 ? null : base64(lease.getPayload()),
          "payload_size", lease.getPayload().size(), "content_type", lease.getContentType(),
          "tags", lease.getTagsMap(), "trace_context", lease.getTraceContextMap(),
          "deadline", lease.hasDeadlineUnixNs() ? Long.toString(lease.getDeadlineUnixNs()) : null,
          "timeout", lease.hasTimeoutS() ? lease.getTimeoutS() : null,
          "parents", lease.getParentsList().stream().map(Long::toUnsignedString).toList(),
          "last_progress", !lease.hasLastProgress() ? null
              : Map.of("data_b64", base64(last.getData()), "fraction", last.getFraction()));
      try {
        return act(behaviour, attempt, payload);
      } finally {
        emit("attempt_ended", "task_id", taskId(lease), "attempt", lease.getAttempt());
      }
    };
  }

  private Object act(JsonObject does, Attempt attempt, Object payload) throws Exception {
    if (does == null) return null;
    String message = text(does, "message");
    return switch (text(does, "act")) {
      case "complete" -> does.has("output_bytes") ? new byte[does.get("output_bytes").getAsInt()]
          : does.has("output_b64") ? bytes(does, "output_b64") : does.get("output");
      case "echo" -> payload;
      case "fail" -> throw TaskError.retryable(message, number(does, "retry_after"));
      case "permanent" -> throw TaskError.permanent(message);
      case "cancel" -> throw TaskError.cancel(message);
      case "reject" -> throw TaskError.reject(message);
      case "throw" -> throw new IllegalStateException(message);
      case "unencodable" -> Double.NaN;
      case "parent_outputs" ->
          attempt.lease.getParentsList().stream().map(attempt::parentOutput).toList();
      case "block" -> act(block(attempt.lease, flag(does, "ignore_stop")), attempt, payload);
      case "busy" -> {
        double end = Worker.now() + number(does, "seconds");
        while (Worker.now() < end) Thread.onSpinWait();
        yield act(does.getAsJsonObject("then"), attempt, payload);
      }
      case "progress" -> {
        for (JsonElement each : does.getAsJsonArray("steps")) {
          JsonObject step = each.getAsJsonObject();
          var progress = Progress.newBuilder();
          progress.setData(ByteString.copyFrom(bytes(step, "data_b64")));
          if (step.has("fraction")) progress.setFraction(number(step, "fraction"));
          attempt.progress(progress.build());
        }
        yield act(does.getAsJsonObject("then"), attempt, payload);
      }
      default -> throw TaskError.permanent("unsupported behaviour " + does);
    };
  }

  private JsonObject block(Lease lease, boolean ignoreStop) throws InterruptedException {
    while (true) {
      try {
        return gate(taskId(lease)).take();
      } catch (InterruptedException e) {
        if (!ignoreStop) throw e;
      }
    }
  }

  private BlockingQueue<JsonObject> gate(String taskId) {
    return gates.computeIfAbsent(taskId, id -> new LinkedBlockingQueue<>());
  }

  @Override
  public void connected(String endpoint) {
    emit("connected", "endpoint", endpoint);
  }

  @Override
  public void disconnected(String endpoint, Status status) {
    emit("disconnected", "endpoint", endpoint, "reason", status.toString());
  }

  @Override
  public void redirected(String endpoint, String refusal) {
    emit("redirected", "endpoint", endpoint, "refused", refusal);
  }

  @Override
  public void stopping(Lease lease, String reason) {
    emit("told_to_stop", "task_id", taskId(lease), "attempt", lease.getAttempt(), "reason", reason);
  }

  /** Writes a fact; its fields alternate between name and value. */
  private static void emit(String fact, Object... fields) {
    var line = new LinkedHashMap<Object, Object>(Map.of("fact", fact));
    for (int i = 0; i < fields.length; i += 2) line.put(fields[i], fields[i + 1]);
    OUT.println(GSON.toJson(line));
  }

  private static String taskId(Lease lease) {
    return Long.toUnsignedString(lease.getTaskId());
  }

  private static String base64(ByteString bytes) {
    return Base64.getEncoder().encodeToString(bytes.toByteArray());
  }

  private static byte[] bytes(JsonObject object, String name) {
    return Base64.getDecoder().decode(text(object, name));
  }

  private static String text(JsonObject object, String name) {
    return object.has(name) ? object.get(name).getAsString() : "";
  }

  private static Double number(JsonObject object, String name) {
    return object.has(name) ? object.get(name).getAsDouble() : null;
  }

  private static boolean flag(JsonObject object, String name) {
    return object.has(name) && object.get(name).getAsBoolean();
  }
}
