// The `script` behaviour: journal and feed calls.

import { inspect } from "node:util";

import { logStream, Suspended } from "../../../sdk-typescript/dist/esm/index.js";
import { ms, snake, toSpec, toValue } from "./values.mjs";

const NAMED_ERRORS = /^(StepFailed|ReceiveTimeout|SubtaskFailed|Unsupported)Error$/;
const stream = logStream(null);

/** Makes the calls of one script. */
export class Script {
    #attempt;
    #act;
    #emit;

    constructor(attempt, act, emit) {
        this.#attempt = attempt;
        this.#act = act;
        this.#emit = emit;
    }

    /** Returns the results of the calls. */
    async run({ calls, cleanup }) {
        if (cleanup !== undefined) {
            await this.run({ calls }).catch(() => undefined);
            await this.run({ calls: cleanup }).catch(() => undefined);
            return "swallowed";
        }
        const results = [];
        for (const call of calls) {
            results.push(await this.#caught(call));
        }
        return results;
    }

    async #caught(call) {
        try {
            return await this.#call(call);
        } catch (error) {
            if (!call.catch || error instanceof Suspended) {
                throw error;
            }
            const name = snake(NAMED_ERRORS.exec(error.name)?.[1] ?? "other");
            return { error: name, message: error.message, status: error.status };
        }
    }

    async #call(call) {
        switch (call.op) {
            case "step": {
                const value = await this.#attempt.step(call.name, () => this.#step(call));
                return call.describe ? inspect(value) : value;
            }
            case "all":
                return await this.#attempt.all(call.calls.map((each) => this.#wait(each)));
            case "together":
                return await Promise.all(call.calls.map((each) => this.#caught(each)));
            case "do":
                return await this.#act(call.does);
            case "log":
            case "emit":
                for (let n = 0; n < (call.count ?? 1); n += 1) {
                    await this.#write(call);
                }
                return null;
            default:
                return await this.#wait(call);
        }
    }

    #step({ does = { act: "complete" }, name }) {
        const { number, taskId } = this.#attempt;
        this.#emit("step_ran", { task_id: String(taskId), attempt: number, name });
        return this.#act(does);
    }

    #wait({ name, op, seconds, signal, task, timeout }) {
        if (op === "sleep") {
            return this.#attempt.sleep(name, ms(seconds));
        }
        if (op === "receive") {
            return this.#attempt.receive(signal, { name, timeoutMs: ms(timeout) });
        }
        const { kind, payload, ...options } = toSpec(task);
        return this.#attempt.subtask(kind, payload, { ...options, name });
    }

    #write(call) {
        if (call.op === "emit") {
            return this.#attempt.emit(toValue(call, "value"));
        }
        const { captured, level, repeat = 1 } = call;
        const text = call.text.repeat(repeat);
        // Not the console: standard output carries the facts.
        return captured
            ? stream.write(`${JSON.stringify({ level, msg: text })}\n`)
            : this.#attempt.log(text, level);
    }
}
