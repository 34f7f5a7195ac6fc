// Builds both forms of the package: ES modules in dist/esm, CommonJS in dist/cjs.

import { execFileSync, execSync } from "node:child_process";
import { existsSync, rmSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

const root = fileURLToPath(new URL("..", import.meta.url));
// TypeScript 7 compiles many times faster; version 6 stays for the tests of programs that use it.
const tsc = fileURLToPath(new URL("../node_modules/typescript-7/bin/tsc", import.meta.url));

function compile(...args) {
    execFileSync(process.execPath, [tsc, ...args], { cwd: root, stdio: "inherit" });
}

if (!existsSync(tsc)) {
    // `npm pack` in a fresh clone. It hands its own flags down, and its stdout is the file's name.
    execSync("npm ci --include=dev --no-dry-run --no-audit --no-fund", {
        cwd: root,
        stdio: ["ignore", 2, 2],
    });
}
rmSync(`${root}/dist`, { recursive: true, force: true });
compile("-p", "tsconfig.json");
// The same source, checked already.
compile("-p", "tsconfig.cjs.json", "--noCheck");
writeFileSync(`${root}/dist/cjs/package.json`, '{ "type": "commonjs" }\n');
