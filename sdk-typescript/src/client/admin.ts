/** The client's calls for operators: the `Admin` service. */

import { ClosedError, UnsupportedError } from "../errors.js";
import { AdminService, PageRequest, type RecurringRequest } from "../gen/cronoq/v1/admin.js";
import { needOfRecurringRequest } from "../gen/needs.js";
import { validated } from "../payloads/outgoing.js";
import type { Instant, ScheduleSpec } from "../spec.js";
import type { Method } from "../transport/channel.js";
import { instantOf, maybeInstant, taskIdOf, unixNs } from "../transport/convert.js";
import { lacksCall, tooOld } from "../transport/versions.js";
import { monotonicMs } from "../util/clock.js";
import { type AnyShape, checkAwaited, checkFields, copyFields } from "../util/fields.js";
import {
  readHeld,
  readPool,
  readResource,
  readSchedule,
  readScheduleDetail,
  readSnapshot,
  readWorker,
  SCHEDULE,
  writeSchedule,
} from "./admin-convert.js";
import { validatedInTime } from "./bounded.js";
import {
  BACKFILL_OPTIONS,
  type BackfillOptions,
  CALL_OPTIONS,
  type CallOptions,
  PAGE_QUERY,
  type PageQuery,
  PREVIEW_OPTIONS,
  type PreviewOptions,
  RESOURCE_SIZE,
  type ResourceSize,
  SCHEDULE_OPTIONS,
  type ScheduleCallOptions,
  SEQUENCE_OPTIONS,
  type SequenceCallOptions,
} from "./call-options.js";
import { type CallPlan, Caller } from "./calls.js";
import type {
  Backfill,
  Gathered,
  HeldSequence,
  PoolSnapshot,
  ResourceInfo,
  ScheduleDetail,
  ScheduleInfo,
  Snapshot,
  WorkerInfo,
} from "./operations.js";
import { gathered } from "./operations.js";
import { type NamedPage, Pages } from "./pages.js";

// The calls that older servers have in place of the final ones.
// oxlint-disable-next-line typescript/no-deprecated
const { addRecurring, listRecurring, listWorkers, putRecurring } = AdminService;

const PREVIEW_COUNT = 10;
/** The calls that put a schedule, newest first, and the highest version that may travel in each. */
const SAVING_CALLS: readonly [Method<RecurringRequest, { warnings?: string[] }>, number][] = [
  [AdminService.saveRecurring, Infinity],
  [putRecurring, 6],
  [addRecurring, 5],
];
const BY_NAME = { shape: SCHEDULE_OPTIONS };

/** The part of a client that operators use. */
export class AdminCalls {
  /** @internal */
  protected readonly caller: Caller;
  /** @internal */
  protected isClosed = false;

  protected constructor(caller: Caller) {
    this.caller = caller;
  }

  /** @internal */
  protected endsAt(callDeadlineMs: number | undefined): number {
    if (this.isClosed) {
      throw new ClosedError("the client is closed");
    }
    return monotonicMs() + (callDeadlineMs ?? this.caller.settings.deadlineMs);
  }

  /** @internal */
  protected call<Request, Response>(
    method: Method<Request, Response>,
    request: Request,
    options: CallOptions,
    { idempotent = true, shape = CALL_OPTIONS }: { idempotent?: boolean; shape?: AnyShape } = {},
  ): Promise<Response> {
    checkFields(options, shape);
    const plan: CallPlan = {
      idempotent,
      endsAt: this.endsAt(options.callDeadlineMs),
      signal: options.signal,
    };
    return this.caller.call(method, request, plan);
  }

  /** Returns pools, totals and resources at one moment. */
  async snapshot(options: CallOptions = {}): Promise<Snapshot> {
    return readSnapshot(await this.call(AdminService.snapshot, {}, options));
  }

  /** Returns the connected workers. */
  async workers(options: CallOptions = {}): Promise<Gathered<WorkerInfo>> {
    const { listWorkersPage } = AdminService;
    return await this.#gather(listWorkers, listWorkersPage, options, (page) =>
      page.workers.map(readWorker),
    );
  }

  /** Fetches a whole listing. An older server has only the unpaged call. */
  async #gather<Page extends NamedPage, T>(
    unpaged: Method<object, Page>,
    next: Method<PageRequest, Page>,
    options: CallOptions,
    read: (page: Page) => T[],
  ): Promise<Gathered<T>> {
    let page = await this.call(next, PageRequest.create(), options).catch((error: unknown) => {
      if (!(error instanceof UnsupportedError)) {
        throw error;
      }
      return this.call(unpaged, {}, options);
    });
    const pages = [page];
    while (page.nextAfter !== "") {
      page = await this.call(next, { ...PageRequest.create(), after: page.nextAfter }, options);
      pages.push(page);
    }
    const unavailable = new Set(pages.flatMap((each) => each.unavailableShards));
    return gathered(pages.flatMap(read), [...unavailable]);
  }

  #pages<Page extends NamedPage, T>(
    method: Method<PageRequest, Page>,
    query: PageQuery,
    read: (page: Page) => T[],
  ): Pages<T> {
    checkFields(query, PAGE_QUERY);
    const request = { limit: query.pageSize ?? 0, pool: query.pool ?? "", text: query.text ?? "" };
    return new Pages(
      async (after) => {
        const page = await this.call(method, { ...request, after }, { signal: query.signal });
        return { ...page, entries: read(page) };
      },
      query.signal,
      this.caller.settings.logger,
    );
  }

  // --- schedules --------------------------------------------------------------------------------

  /**
   * Creates a schedule, or replaces the one of its name. Warnings about the expression go to the
   * client's logger, and stay in `ScheduleInfo.warnings`.
   *
   * @throws {CronInvalidError} The expression is malformed.
   * @throws {CronNeverFiresError} It has no occurrences.
   * @throws {ZoneUnknownError} The time zone is not known.
   * @throws {UnsupportedError} The server is too old for one of the fields.
   */
  async putSchedule(spec: ScheduleSpec, options: CallOptions = {}): Promise<void> {
    await this.#putSchedule(spec, options, {});
  }

  /**
   * Puts a worker's schedule: a restart must not resume one that a failure has stopped.
   *
   * @internal
   */
  async declareSchedule(
    spec: ScheduleSpec,
    workerPool: string,
    options: CallOptions,
  ): Promise<void> {
    await this.#putSchedule(spec, options, {
      keepBrokenChain: spec.overlap === "queue_on_success",
      declared: spec.template.pool === workerPool,
      pausedInCode: spec.paused ?? false,
    });
  }

  async #putSchedule(
    spec: ScheduleSpec,
    options: CallOptions,
    flags: Partial<RecurringRequest>,
  ): Promise<void> {
    const template = validated(
      (Object(spec) as ScheduleSpec).template,
      this.caller.settings.codec,
      true,
    );
    const request = this.#scheduleRequest(
      template instanceof Promise
        ? {
            ...copyFields(spec, SCHEDULE),
            template: await validatedInTime(
              template,
              this.endsAt(options.callDeadlineMs),
              options.signal,
            ),
          }
        : spec,
    );
    Object.assign(request, flags);
    const kindDefaults = spec.template.skipKindDefaults !== true;
    if (kindDefaults || request.declared !== undefined) {
      try {
        await this.#saveSchedule({ ...request, kindDefaults }, options);
        return;
      } catch (error) {
        // A server that refuses the flag has no defaults, and would refuse a worker's marks too.
        if (!(error instanceof UnsupportedError)) {
          throw error;
        }
      }
    }
    await this.#saveSchedule({ ...request, declared: undefined, pausedInCode: undefined }, options);
  }

  async #saveSchedule(request: RecurringRequest, options: CallOptions): Promise<void> {
    const need = needOfRecurringRequest(request);
    const calls = SAVING_CALLS.filter(([, knows]) => need.version <= knows);
    for (const [index, [method]] of calls.entries()) {
      try {
        const { warnings = [] } = await this.call(method, request, options);
        for (const warning of warnings) {
          this.caller.settings.logger.warn(`schedule '${request.name}': ${warning}`);
        }
        return;
      } catch (error) {
        if (!(error instanceof UnsupportedError) || index === calls.length - 1) {
          throw lacksCall(error) && need.version > 0 ? tooOld(need, error) : error;
        }
      }
    }
  }

  #scheduleRequest(spec: ScheduleSpec): RecurringRequest {
    return writeSchedule(spec, this.caller.settings.codec);
  }

  /** Removes a schedule; its tasks stay. True if it existed. */
  async removeSchedule(name: string, options: ScheduleCallOptions = {}): Promise<boolean> {
    const request = { name, pool: options.pool };
    return (await this.call(AdminService.removeRecurring, request, options, BY_NAME)).removed;
  }

  /** Returns all schedules. */
  async schedules(options: CallOptions = {}): Promise<Gathered<ScheduleInfo>> {
    const { listRecurringPage } = AdminService;
    return await this.#gather(listRecurring, listRecurringPage, options, (page) =>
      page.schedules.map(readSchedule),
    );
  }

  /** Lists the schedules that match, by name; iterate over it with `for await`. */
  listSchedules(query: PageQuery = {}): Pages<ScheduleInfo> {
    return this.#pages(AdminService.listRecurringPage, query, (page) =>
      page.schedules.map(readSchedule),
    );
  }

  /**
   * Returns all that is known about one schedule.
   *
   * @throws {ScheduleUnknownError} There is none of that name.
   */
  async schedule(name: string, options: ScheduleCallOptions = {}): Promise<ScheduleDetail> {
    const request = { name, pool: options.pool };
    return readScheduleDetail(
      await this.call(AdminService.getRecurring, request, options, BY_NAME),
    );
  }

  /** Pauses a schedule; idempotent. */
  async pauseSchedule(name: string, options: ScheduleCallOptions = {}): Promise<void> {
    const request = { name, paused: true, pool: options.pool, repairChain: false };
    await this.call(AdminService.pauseRecurring, request, options, BY_NAME);
  }

  /** Resumes a paused schedule. */
  async resumeSchedule(name: string, options: ScheduleCallOptions = {}): Promise<void> {
    const request = { name, paused: false, pool: options.pool, repairChain: false };
    await this.call(AdminService.pauseRecurring, request, options, BY_NAME);
  }

  /** Makes an occurrence now and returns its task's id. Not retried if its outcome is unknown. */
  async triggerSchedule(name: string, options: ScheduleCallOptions = {}): Promise<bigint> {
    const request = { name, pool: options.pool };
    return (
      await this.call(AdminService.triggerRecurring, request, options, {
        idempotent: false,
        shape: SCHEDULE_OPTIONS,
      })
    ).taskId;
  }

  /**
   * Makes the occurrences of a past range that have no task. Not retried if its outcome is unknown.
   */
  async backfillSchedule(
    name: string,
    start: Instant,
    end: Instant,
    options: BackfillOptions = {},
  ): Promise<Backfill> {
    checkAwaited(options, "options");
    const dryRun = options.dryRun ?? false;
    const request = {
      name,
      fromUnixNs: unixNs(start, "start"),
      toUnixNs: unixNs(end, "end"),
      pool: options.pool,
      dryRun,
    };
    const answer = await this.call(AdminService.backfillRecurring, request, options, {
      idempotent: dryRun,
      shape: BACKFILL_OPTIONS,
    });
    for (const warning of answer.warnings) {
      this.caller.settings.logger.warn(`schedule '${name}': ${warning}`);
    }
    return { created: Number(answer.created), nextAt: maybeInstant(answer.nextUnixNs) };
  }

  /** Returns the next instants of a schedule, given its name or a spec. */
  async previewSchedule(
    schedule: string | ScheduleSpec,
    options: PreviewOptions = {},
  ): Promise<Date[]> {
    const asked =
      typeof schedule === "string"
        ? { $case: "name" as const, value: schedule }
        : { $case: "spec" as const, value: this.#scheduleRequest(schedule) };
    const count = options.count ?? PREVIEW_COUNT;
    const request = { schedule: asked, count, pool: options.pool };
    const answer = await this.call(AdminService.previewRecurring, request, options, {
      shape: PREVIEW_OPTIONS,
    });
    return answer.atUnixNs.map(instantOf);
  }

  // --- sequences --------------------------------------------------------------------------------

  /** Lists the held sequences that match; iterate over it with `for await`. */
  listHeldSequences(query: PageQuery = {}): Pages<HeldSequence> {
    return this.#pages(AdminService.listHeldSequences, query, (page) =>
      page.sequences.map(readHeld),
    );
  }

  /**
   * Lets a held sequence continue without the task that failed; true if it was held. Not retried if
   * its outcome is unknown, since the next task may hold the sequence by then.
   */
  async releaseSequence(sequence: string, options: SequenceCallOptions = {}): Promise<boolean> {
    checkFields({ sequence }, { sequence: "string" });
    const request = {
      sequence,
      pool: options.pool ?? "",
      tenant: options.tenant ?? "",
      heldBy: options.heldBy === undefined ? 0n : taskIdOf(options.heldBy, "held_by"),
    };
    const how = { idempotent: false, shape: SEQUENCE_OPTIONS };
    return (await this.call(AdminService.releaseSequence, request, options, how)).released;
  }

  // --- pools and resources ----------------------------------------------------------------------

  /** Returns the pools at one moment. */
  async pools(options: CallOptions = {}): Promise<Gathered<PoolSnapshot>> {
    const answer = await this.call(AdminService.listPools, {}, options);
    return gathered(answer.pools.map(readPool), answer.unavailableShards);
  }

  /** Starts no more attempts in a pool; running ones continue. */
  async pausePool(pool: string, options: CallOptions = {}): Promise<void> {
    await this.call(AdminService.pausePool, { pool }, options);
  }

  /** Starts attempts in a pool again. */
  async resumePool(pool: string, options: CallOptions = {}): Promise<void> {
    await this.call(AdminService.resumePool, { pool }, options);
  }

  /** Returns the resources at one moment, with at most their 1000 busiest values per shard. */
  async resources(options: CallOptions = {}): Promise<Gathered<ResourceInfo>> {
    const answer = await this.call(AdminService.listResources, {}, options);
    const resources = gathered(answer.resources.map(readResource), answer.unavailableShards);
    return Object.assign(resources, { omitted: Number(answer.valuesOmitted) });
  }

  /** Changes the size of a resource, or of one `name:value`, until its configured size changes. */
  async setResource(
    name: string,
    size: ResourceSize,
    options: CallOptions = {},
  ): Promise<ResourceInfo> {
    checkFields(size, RESOURCE_SIZE);
    const { burst, permits, rate } = size;
    const request = { name, permits, rate, burst, restore: size.restore ?? false };
    return readResource(await this.call(AdminService.setResource, request, options));
  }
}
