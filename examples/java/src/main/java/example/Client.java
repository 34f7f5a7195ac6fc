package example;

import io.github.cronoq.v1.*;
import io.grpc.ManagedChannel;
import java.io.IOException;
import java.util.concurrent.TimeUnit;

/** Submits tasks and reads their results. It repeats no call: errors reach the caller. */
public final class Client implements AutoCloseable {
  private final ManagedChannel channel;

  public Client(Options options) throws IOException {
    channel = Endpoint.of(options).open(options);
  }

  /** Returns the task's id, an unsigned number. */
  public long submit(String kind, Object payload) {
    var task = TaskSpec.newBuilder().setKind(kind).setPayload(Payloads.encode(payload));
    task.setContentType(Payloads.contentType(payload));
    return tasks(60).submit(SubmitRequest.newBuilder().setTask(task).build()).getId();
  }

  /** Waits for the task to succeed, and returns a {@code JsonElement} or a {@code byte[]}. */
  public Object result(long id, int timeoutSeconds) {
    var request = WaitRequest.newBuilder().setTask(TaskRef.newBuilder().setId(id));
    TaskResult result = tasks(timeoutSeconds + 5).wait(request.setTimeoutS(timeoutSeconds).build());
    if (result.getStatus() != TaskStatus.TASK_STATUS_SUCCEEDED || !result.getOutputAvailable()) {
      String message = result.getStatus() + ", no output: " + result.getMessage();
      throw new IllegalStateException(message);
    }
    return Payloads.decode(result.getOutput(), result.getContentType());
  }

  private TasksGrpc.TasksBlockingStub tasks(int seconds) {
    return TasksGrpc.newBlockingStub(channel).withDeadlineAfter(seconds, TimeUnit.SECONDS);
  }

  @Override
  public void close() {
    channel.shutdownNow();
  }
}
