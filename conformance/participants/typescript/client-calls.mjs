// Which call of the client each command of the participant protocol makes.

import { Client, TaskHandle } from "../../../sdk-typescript/dist/esm/index.js";
import { kindCommands } from "./kind-calls.mjs";
import {
    ms,
    sized,
    toJson,
    errorToJson,
    toOptions,
    toSchedule,
    toSpec,
    toTarget,
    toValue,
} from "./values.mjs";

const bounds = (fields) => ({ callDeadlineMs: ms(fields.call_deadline) });
const patience = (fields) => ({ timeoutMs: ms(fields.timeout) });
const redriving = (fields) => ({
    ...bounds(fields),
    from: fields.from_entry,
    fromStart: fields.from_start,
    dryRun: fields.dry_run,
});
const outcome = (handle) =>
    handle instanceof TaskHandle
        ? { task_id: String(handle.id), duplicate: handle.duplicate }
        : errorToJson(handle);

function copies(task, count) {
    return Array.from({ length: count }, (_, n) =>
        task.key === undefined ? task : { ...task, key: `${task.key}-${n + 1}` },
    );
}

async function collect(entries) {
    const found = [];
    for await (const entry of entries) {
        found.push({ ...toJson(entry), value: entry.value });
    }
    return found;
}

/** The commands for clients, by name. */
export function clientCommands(emit) {
    let client;
    let watching = new AbortController();
    return {
        ...kindCommands(() => client),
        start_client: ({ options }) => {
            client = new Client(toOptions(options));
        },
        close_client: () => client.close(),
        submit: async (fields) => outcome(await client.submit(toSpec(fields.task), bounds(fields))),
        submit_together: async (fields) => {
            const tasks = fields.tasks ?? copies(fields.task, fields.count);
            const calls = tasks.map((task) => client.submit(toSpec(task), bounds(fields)));
            const ends = await Promise.allSettled(calls);
            return { outcomes: ends.map((end) => outcome(end.value ?? end.reason)) };
        },
        submit_many: async (fields) => {
            const ends = await client.submitMany(fields.tasks.map(toSpec), bounds(fields));
            return { outcomes: ends.map(outcome) };
        },
        submit_batch: async (fields) => {
            const ends = await client.submitBatch(fields.tasks.map(toSpec), bounds(fields));
            return { outcomes: ends.map(outcome) };
        },
        get: async (f) => ({ task: toJson(await client.get(toTarget(f.target), bounds(f))) }),
        detail: async (f) => toJson(await client.detail(toTarget(f.target), bounds(f))),
        wait: async (f) => ({ result: toJson(await client.wait(toTarget(f.target), patience(f))) }),
        wait_many: async (f) => ({
            results: toJson(await client.waitMany(f.targets.map(BigInt), patience(f))),
        }),
        result: async (f) => {
            const value = await client.result(toTarget(f.target), patience(f));
            return value instanceof Uint8Array ? sized("output", value) : { output: value };
        },
        signal: async (f) => {
            const options = { ...bounds(f), id: f.signal_id };
            const payload = toValue(f, "payload");
            const isNew = await client.signal(toTarget(f.target), f.name, payload, options);
            return { duplicate: !isNew };
        },
        follow: async ({ after, target }) => ({
            chunks: await collect(client.follow(toTarget(target), { after })),
        }),
        logs: async ({ after, follow, target }) => ({
            lines: await collect(client.logs(toTarget(target), { after, follow })),
        }),
        cancel: async (f) => ({ changed: await client.cancel(toTarget(f.target), bounds(f)) }),
        retry: async (f) => ({ changed: await client.retry(toTarget(f.target), bounds(f)) }),
        delete: async (f) => ({ changed: await client.delete(toTarget(f.target), bounds(f)) }),
        cancel_with: async (f) =>
            await client.requestCancel(toTarget(f.target), {
                ...bounds(f),
                force: f.force,
                release: f.release,
            }),
        redrive: async (f) => toJson(await client.redrive(toTarget(f.target), redriving(f))),
        redrive_many: async (f) => toJson(await client.redriveMany(f.filter, redriving(f))),
        reschedule: async (f) =>
            toJson(await client.reschedule(toTarget(f.target), rescheduling(f))),
        reschedule_many: async (f) =>
            toJson(await client.rescheduleMany(f.filter, rescheduling(f))),
        bulk: async ({ action, dry_run: dryRun, filter, force, limit }) =>
            toJson(await client.bulk(action, filter, { limit, dryRun, force })),
        list: async ({
            filter,
            newest_first: newestFirst,
            page_size: pageSize,
            sequence,
            starter,
        }) => {
            const wanted = { ...filter, sequence, starter: starter && BigInt(starter) };
            const pages = client.list(wanted, { pageSize, newestFirst });
            const tasks = [];
            for await (const task of pages) {
                tasks.push(toJson(task));
            }
            return { tasks, unavailable_shards: [...pages.unavailableShards].sort() };
        },
        watch: async ({ all_transitions: allTransitions, ids = [], keys, pools }) => {
            watching = new AbortController();
            const { signal } = watching;
            const wanted = { pools, keys, ids: ids.map(BigInt), allTransitions, signal };
            try {
                for await (const event of client.watch(wanted)) {
                    emit("event", toJson(event));
                }
            } catch (error) {
                if (!signal.aborted) {
                    throw error;
                }
            }
        },
        stop_watch: () => watching.abort(),
        put_schedule: async ({ schedule }) => await client.putSchedule(toSchedule(schedule)),
        put_schedule_back: async ({ name }) => {
            await client.putSchedule((await client.schedule(name)).spec);
            return {};
        },
        get_schedule: async ({ name }) => toJson(await client.schedule(name)),
        held_sequences: async ({ page_size: pageSize, pool }) => ({
            sequences: await collect(client.listHeldSequences({ pool, pageSize })),
        }),
        release_sequence: async ({ held_by, pool, sequence, tenant }) => ({
            changed: await client.releaseSequence(sequence, {
                pool,
                tenant,
                heldBy: held_by === undefined ? undefined : BigInt(held_by),
            }),
        }),
        remove_schedule: async ({ name }) => ({ changed: await client.removeSchedule(name) }),
    };
}

function rescheduling({ delay, priority, dry_run: dryRun }) {
    return { delayMs: delay === undefined ? undefined : delay * 1000, priority, dryRun };
}
