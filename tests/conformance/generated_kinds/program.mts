// Handles the kinds of pool "typescript", or with "call" calls the other pools' through definitions.

import { deepStrictEqual } from "node:assert";

import { Client, defineTask, Worker } from "cronoq";
import * as z from "zod";

import * as awkward from "./awkward_kinds.js";
import * as go from "./go_kinds.js";
import * as python from "./python_kinds.js";
import * as rust from "./rust_kinds.js";

const pool = "typescript";
const endpoint = process.env["CRONOQ_ENDPOINT"] ?? "";

const status = z.enum(["open", "paid"]).meta({ id: "Status" });
const lines = z.array(
    z.object({ sku: z.string(), note: z.string().optional() }).meta({ id: "Line" }),
);
const seal = z.instanceof(Uint8Array);
const address = z.object({ city: z.string() }).meta({ id: "Address" });
const coupon = z.string().optional();
const ship = defineTask("ship", {
    pool,
    payload: z
        .object({ id: z.bigint(), at: z.date(), status, address, lines, seal, coupon })
        .meta({ title: "Order" }),
    result: z
        .object({ next_id: z.bigint(), due: z.date(), status, city: z.string(), lines, seal })
        .meta({ title: "Receipt" }),
});

const Drawing = z.object({
    shape: z.discriminatedUnion("type", [
        z.object({ type: z.literal("circle"), radius: z.number() }),
        z.object({ type: z.literal("square"), side: z.number() }),
    ]),
    anchor: z.tuple([z.int(), z.string()]),
    counts: z.record(z.string(), z.int()),
    get parts() {
        return z.array(Drawing);
    },
});
const draw = defineTask("draw", {
    pool,
    payload: z.object({ drawing: Drawing }).meta({ title: "Draw" }),
    result: Drawing,
});

async function work(): Promise<void> {
    const worker = new Worker({ endpoint, pool });
    worker.handler(ship, ({ id, at, address, coupon, ...rest }) => ({
        ...rest,
        next_id: id + 1n,
        due: new Date(at.getTime() + 3_600_000),
        city: coupon ?? address.city,
    }));
    worker.handler(draw, ({ drawing }) => drawing);
    await worker.runForever();
}

/** Handles a kind of another language through its generated definition. */
async function takeOver(): Promise<void> {
    const worker = new Worker({ endpoint, pool: "go" });
    worker.handler(go.draw, ({ drawing }) => drawing);
    await worker.runForever();
}

function report(receipt: python.Receipt | go.Receipt | rust.Receipt): void {
    const lines = receipt.lines.map((line) => `${line.sku}:${line.note ?? "-"}`).join(",");
    const seal = Buffer.from(receipt.seal).toString("hex");
    const { next_id: id, due, status, city } = receipt;
    console.log(`${id} ${due.getTime()} ${status} ${city} ${lines} ${seal}`);
}

async function call(sample: unknown): Promise<void> {
    const client = new Client({ endpoint });
    const order = {
        id: 9_007_199_254_740_993n,
        at: new Date(1_772_368_245_123),
        status: "paid" as const,
        address: { city: "Köln" },
        lines: [{ sku: "a", note: "gift" }, { sku: "b" }],
        seal: new Uint8Array([0, 255]),
    };
    report(await (await client.submit(python.ship, order)).result());
    report(await (await client.submit(go.ship, order)).result());
    report(await (await client.submit(rust.ship, order)).result());
    for (const handle of [
        await client.submit(python.draw, python.DrawArguments.parse(sample)),
        await client.submit(go.draw, go.Draw.parse(sample)),
        await client.submit(rust.draw, rust.Draw.parse(sample)),
    ]) {
        console.log(JSON.stringify(await handle.result()));
    }
    client.close();
    const ranks = [-1, 2n ** 53n + 1n, 1, 2n ** 53n];
    const known = ranks.map((rank) => awkward.RankedPayload.safeParse({ rank }).success);
    deepStrictEqual(known, [true, true, false, false]);
}

/** Never runs: the compiler must refuse each marked line. */
export function wrong(order: go.Order): void {
    go.ship.spec(order);
    // @ts-expect-error -- A number cannot hold each id.
    go.ship.spec({ ...order, id: 7 });
    // @ts-expect-error -- There is no such status.
    go.ship.spec({ ...order, status: "lost" });
    // @ts-expect-error -- The city is missing.
    go.ship.spec({ ...order, address: {} });
}

const [mode, sample = ""] = process.argv.slice(2);
await (mode === "call" ? call(JSON.parse(sample)) : mode === "work" ? work() : takeOver());
