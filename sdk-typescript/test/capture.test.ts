/** What capturing stores, and what the process still prints. */

import assert from "node:assert/strict";
import { it } from "node:test";

import { runProgram } from "./real-server.js";

/** Runs a handler's body in a process of its own; returns its output, errors and stored lines. */
async function captured(setUp: string, body: string): Promise<[string, string, string[]]> {
  const source = `
    import { captureConsole, logStream } from "./build/src/index.js";
    import { runHandler } from "./build/src/testing.js";
    ${setUp};
    const { logs } = await runHandler(() => { ${body} });
    process.stdout.write("\\0" + JSON.stringify(logs.map(({ text }) => text)));`;
  const ended = await runProgram(process.execPath, ["--input-type=module", "-e", source]);
  const [printed = "", stored = ""] = ended.stdout.split("\0");
  return [printed, ended.stderr, JSON.parse(stored) as string[]];
}

it("stores what a wrapper of the console has redacted", async () => {
  const redact = `
    const { log } = console;
    console.log = (text) => log(text.replace("hunter2", "***"))`;
  for (const setUp of [`${redact}; captureConsole()`, `captureConsole(); ${redact}`]) {
    const found = await captured(setUp, 'console.log("password hunter2")');
    assert.deepEqual(found, ["password ***\n", "", ["password ***"]]);
  }
});

it("passes pino's flushes and configuration on to the destination", async () => {
  const setUp = `
    const tell = (name) => (what) => console.log(name, what);
    const destination = { write() {}, flush: tell("flush"), flushSync: tell("sync"), emit: tell("emit") };
    const stream = logStream(destination)`;
  const [printed] = await captured(
    setUp,
    'stream.flush("a"); stream.flushSync("b"); stream.emit("message")',
  );
  assert.equal(printed, "flush a\nsync b\nemit message\n");
});

it("does not silence a logger that writes to logStream alone", async () => {
  const [info, error] = ['{"level":30}', '{"level":50}'];
  const body = `stream.write('${info}')`;
  const setUp = (argument: string): string =>
    `const stream = logStream(${argument}); stream.write('${error}')`;
  assert.deepEqual(await captured(setUp(""), body), ["", error, [info]]);
  assert.deepEqual(await captured(setUp("process.stdout"), body), [error + info, "", [info]]);
  assert.deepEqual(await captured(setUp("null"), body), ["", "", [info]]);
});

it("recognises upper-case, syslog and custom numeric levels", async () => {
  const lines = (...levels: unknown[]): string[] =>
    levels.map((level) => JSON.stringify({ level }));
  const severe = lines("ERROR", "WARN", "crit", "alert", "emerg", 45, 55);
  severe.push('{"level":50,"time":1,"level":12}');
  const all = JSON.stringify([...severe, ...lines("INFO", "notice", 35, 3, 200, null)]);
  const [, errors] = await captured(`for (const line of ${all}) logStream().write(line)`, "");
  assert.equal(errors, severe.join(""));
});

it("warns once of winston beside other transports, and keeps its line ending", async () => {
  // winston lifts the listener limit, and applies its `eol` only outside object mode.
  const setUp = "const stream = logStream(null).setMaxListeners(Infinity)";
  const write = `stream.write(stream.writableObjectMode ? {} : "a;");`;
  const [, errors, stored] = await captured(setUp, write.repeat(2));
  assert.deepEqual([errors.match(/winston/g)?.length, stored], [1, ["a;", "a;"]]);
  const unlimited = `(await import("node:events")).setMaxListeners(Infinity)`;
  const other = await captured(
    `${unlimited}; const stream = logStream(null)`,
    "stream.write(Uint8Array.of(97))",
  );
  assert.deepEqual(other, ["", "", ["a"]]);
});

/** Unlike `table`, Node's `dir` and `dirxml` do not call `console.log`. */
it("stores what the console prints of objects, once", async () => {
  const body = "console.dir({ a: { b: 1 } }, { depth: 0 }); console.dirxml([1]); console.table(2)";
  const [, , stored] = await captured("captureConsole()", body);
  assert.deepEqual(stored, ["{ a: [Object] }", "[ 1 ]", "2"]);
});

it("passes pino's metadata on, and outlives an error of the destination", async () => {
  const setUp = `
    const mark = Symbol.for("pino.metadata");
    const stream = logStream({ [mark]: true, write() { process.stdout.write(this.lastLevel.toFixed()) } })`;
  const body = 'stream.write("a"); if (stream[mark]) stream.lastLevel = 30; stream.write("b")';
  const [printed, errors, stored] = await captured(setUp, body);
  assert.deepEqual([printed, stored], ["30", ["a", "b"]]);
  assert.match(errors, /destination of logStream failed/);
});
