/** What a submit returns. */

import type { WithSchema } from "../payloads/schema.js";
import type { HasId } from "../spec.js";
import { brand } from "../util/shared.js";
import type { TaskResult } from "../views.js";
import type { CancelOptions, ResultOptions, WaitOptions } from "./call-options.js";

/** The calls of a client that a handle makes. */
interface TaskCalls {
  result<T>(id: bigint, options: WithSchema<ResultOptions<T>, T>): Promise<T>;
  wait(id: bigint, options: WaitOptions): Promise<TaskResult>;
  cancel(id: bigint, options: CancelOptions): Promise<boolean>;
}

/** A submitted task. */
export class TaskHandle implements HasId {
  readonly #client: TaskCalls;

  /** Made by `Client.submit` and its like. */
  constructor(
    client: TaskCalls,
    readonly id: bigint,
    /** Its key, empty if it has none. */
    readonly key: string,
    /** True if the key was known and this submission changed nothing. */
    readonly duplicate: boolean,
  ) {
    this.#client = client;
  }

  /** Waits for success and returns the decoded output; see `Client.result`. */
  result<T = unknown>(options: WithSchema<ResultOptions<T>, T> = {}): Promise<T> {
    return this.#client.result(this.id, options);
  }

  /** Waits until the task has ended with any status; see `Client.wait`. */
  wait(options: WaitOptions = {}): Promise<TaskResult> {
    return this.#client.wait(this.id, options);
  }

  /** Cancels the task; see `Client.cancel`. */
  cancel(options: CancelOptions = {}): Promise<boolean> {
    return this.#client.cancel(this.id, options);
  }

  /** For `JSON.stringify`, with the id in decimal. A client takes this form in place of a handle. */
  toJSON(): { id: string; key: string; duplicate: boolean } {
    return { id: String(this.id), key: this.key, duplicate: this.duplicate };
  }
}

/** A submitted task of a definition. */
export class TypedTaskHandle<Result> extends TaskHandle {
  readonly #read: (options: WaitOptions) => Promise<Result>;

  /** Made by `Client.submit`. */
  constructor(
    client: TaskCalls,
    { duplicate, id, key }: TaskHandle,
    read: (options: WaitOptions) => Promise<Result>,
  ) {
    super(client, id, key, duplicate);
    this.#read = read;
  }

  /** Waits for success and returns the result, validated by the definition's schema or by `as`. */
  override result(options?: WaitOptions & { readonly as?: undefined }): Promise<Result>;
  override result<T>(options: WithSchema<ResultOptions<T>, T>): Promise<T>;
  override result(options: WithSchema<ResultOptions<unknown>, unknown> = {}): Promise<unknown> {
    return options.as === undefined ? this.#read(options) : super.result(options);
  }
}

brand({ TaskHandle, TypedTaskHandle });
