package example;

import com.google.gson.JsonElement;
import java.util.Map;

/** Starts a worker, submits a task to it, and prints the result. */
public final class Main {
  public static void main(String[] args) throws Exception {
    // docs: main
    var options = new Options();
    options.endpoint = System.getenv().getOrDefault("CRONOQ_ENDPOINT", "127.0.0.1:7070");
    options.token = System.getenv("CRONOQ_TOKEN");

    Attempt.Handler greet = (attempt, name) -> "Hello, " + ((JsonElement) name).getAsString();
    var worker = new Worker(options, Map.of("greet", greet), new Worker.Events() {});
    try (var client = new Client(options)) {
      System.out.println(client.result(client.submit("greet", "Java"), 60));
    } finally {
      worker.stop(options.drainTimeout).join();
    }
    // docs: end
  }
}
