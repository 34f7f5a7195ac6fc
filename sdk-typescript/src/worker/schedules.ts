/** The schedules that a worker declares at its handlers, and puts when it starts. */

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { SCHEDULE, writeSchedule } from "../client/admin-convert.js";
import { Client } from "../client/client.js";
import type { TaskDefinition } from "../definition.js";
import { DeadlineError, UnavailableError } from "../errors.js";
import type { RecurringRequest } from "../gen/cronoq/v1/admin.js";
import type { WorkerOptions, WorkerSettings } from "../options.js";
import { JsonCodec } from "../payloads/codecs.js";
import { validated, withSnapshot } from "../payloads/outgoing.js";
import type { ScheduleSpec } from "../spec.js";
import { hasValidDurations } from "../transport/inherited.js";
import { checkFields, copyFields } from "../util/fields.js";
import { textOf } from "../util/thrown.js";

/** A schedule of a handler's kind. Its tasks go to the worker's pool, unless the definition names one. */
export type HandlerSchedule<Input = unknown> = Omit<ScheduleSpec, "name" | "template"> & {
  /** The kind if not given. */
  readonly name?: string | undefined;
} & (undefined extends Input ? { readonly payload?: Input } : { readonly payload: Input });

/** Options of `Worker.handler`. */
export interface HandlerOptions<Input = unknown> {
  /**
   * A schedule, or just its cron expression. The worker puts it each time it starts, which replaces the
   * stored one except for a pause or a broken chain, and needs the role `admin`.
   */
  readonly schedule?:
    HandlerSchedule<Input> | (undefined extends Input ? string : never) | undefined;
}

/** Returns the schedule in a handler's options, if any; throws if it is malformed. */
export function scheduleOf(
  task: TaskDefinition | string,
  options: HandlerOptions,
  { codec, pool }: WorkerSettings,
): ScheduleSpec | undefined {
  checkFields(options, { schedule: "any" }, RangeError);
  const { schedule } = options;
  if (schedule === undefined) {
    return undefined;
  }
  const given: HandlerSchedule = typeof schedule === "string" ? { cron: schedule } : schedule;
  const { name, payload, ...timing } = copyFields(
    given,
    { ...SCHEDULE, payload: "any" },
    (field, others) => "payload" in field || isValidTiming(field, others),
  );
  if ("template" in timing && timing.template !== undefined) {
    throw new RangeError(
      "schedule: takes no template; give it a payload, and put task options in the definition",
    );
  }
  const template = typeof task === "string" ? { kind: task, payload } : task.spec(payload);
  const spec = { ...timing, name: name ?? template.kind, template: { pool, ...template } };
  writeSchedule(spec, codec);
  // It is put only at the start, by when the caller may have reused its payload or dates.
  const bounds = structuredClone({ startAt: spec.startAt, endAt: spec.endAt });
  return { ...spec, ...bounds, template: withSnapshot(spec.template, codec) };
}

/** The `FieldCheck` of a handler's schedule. */
function isValidTiming(field: Partial<ScheduleSpec>, others: Partial<ScheduleSpec>): boolean {
  writeSchedule({ name: "", cron: "", template: {}, ...field }, new JsonCodec());
  if (field.tz) {
    Intl.DateTimeFormat("en", { timeZone: field.tz }); // Throws for an unknown zone.
  }
  const rival = field.cron ? others.everyMs : field.everyMs && others.cron;
  return !rival && !field.template && hasValidDurations(field);
}

/** Returns a schedule as it will be put, or nothing if its schema is asynchronous or refuses it. */
export function declarationsOf(spec: ScheduleSpec, { codec }: WorkerSettings): RecurringRequest[] {
  try {
    const template = validated(spec.template, codec, true);
    if (!(template instanceof Promise)) {
      const kindDefaults = template.skipKindDefaults !== true;
      return [{ ...writeSchedule({ ...spec, template }, codec), kindDefaults }];
    }
    template.catch(() => undefined);
  } catch {
    // The put reports it.
  }
  return [];
}

/** Puts schedules. Those for another shard that is down follow in the background. */
export async function putSchedules(
  specs: readonly ScheduleSpec[],
  options: WorkerOptions,
  { backoff, logger, pool }: WorkerSettings,
  signal: AbortSignal,
): Promise<void> {
  const client = new Client(options);

  /** Waits for a server however long that takes, as the worker itself does. */
  async function untilAvailable<T>(call: () => Promise<T>): Promise<T> {
    for (;;) {
      try {
        return await call();
      } catch (error) {
        if (!(error instanceof UnavailableError || error instanceof DeadlineError)) {
          throw error;
        }
      }
      await sleep(backoff.maximumMs, undefined, { signal });
    }
  }

  async function isCutOff(wanted: string): Promise<boolean> {
    try {
      const found = await untilAvailable(() => client.pools({ signal }));
      return found.unavailableShards.length > 0 && !found.some(({ name }) => name === wanted);
    } catch {
      return false; // A put does not depend on this call.
    }
  }

  async function put(spec: ScheduleSpec): Promise<void> {
    try {
      await untilAvailable(() => client.declareSchedule(spec, pool, { signal }));
    } catch (cause) {
      throw new Error(`schedule '${spec.name}': ${textOf(cause)}`, { cause });
    }
  }

  function logRefusal(error: unknown): void {
    if (!signal.aborted) {
      logger.error(`not saved: ${textOf(error)}`);
    }
  }

  const late: Promise<void>[] = [];
  setMaxListeners(0, signal); // Each late put listens.
  try {
    for (const spec of specs) {
      const wanted = spec.template.pool ?? pool;
      if (wanted !== pool && (await isCutOff(wanted))) {
        logger.warn(`schedule '${spec.name}' is saved once pool '${wanted}' is available`);
        late.push(put(spec).catch(logRefusal));
      } else {
        await put(spec);
      }
    }
  } catch (error) {
    client.close();
    throw error;
  }
  void Promise.allSettled(late).then(() => {
    client.close();
  });
}
