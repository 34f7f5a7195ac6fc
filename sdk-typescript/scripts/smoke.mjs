// Runs an example under Bun and Deno against a real server. Not part of `npm test`: the two runtimes
// are a download of about 100 MB.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { startTestServer } from "../dist/esm/testing.js";

const root = fileURLToPath(new URL("..", import.meta.url));
const command = process.env.CRONOQ_SERVER ?? `${root}../.venv/bin/cronoq-server`;
const RUNTIMES = [["bun@1.5.0"], ["deno@2.9.10", "run", "--allow-all"]];

const server = await startTestServer({ command });
try {
    for (const runtime of RUNTIMES) {
        const args = ["--yes", ...runtime, "examples/trip.ts", server.endpoint];
        const { stdout } = await promisify(execFile)("npx", args, { cwd: root, timeout: 300_000 });
        assert.match(stdout, /released 12A\n[^]*12A for sales\n$/);
        const rejecting = ["--yes", ...runtime, "scripts/smoke-rejections.mjs"];
        await assert.rejects(promisify(execFile)("npx", rejecting, { cwd: root }), {
            stdout: /^survived\n/,
            stderr: /the program's own/,
        });
        console.log(`${runtime[0]}: ok`);
    }
} finally {
    await server.stop();
}
