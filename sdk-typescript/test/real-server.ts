/** Starts programs for tests: a real server, examples. */

import { spawn } from "node:child_process";
import { fileURLToPath } from "node:url";

import { soon } from "./scripted-server.js";

export const ROOT = fileURLToPath(new URL("../../", import.meta.url));

/** What a program said, and how it ended. */
export interface Ended {
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

/** Runs a program to its end, as long as patience lasts. */
export async function runProgram(
  command: string,
  args: readonly string[],
  options: { readonly cwd?: string; readonly patience?: number } = {},
): Promise<Ended> {
  const child = spawn(command, args, {
    cwd: options.cwd ?? ROOT,
    stdio: ["ignore", "pipe", "pipe"],
  });
  const output = { stdout: "", stderr: "" };
  child.stdout.setEncoding("utf8").on("data", (text: string) => (output.stdout += text));
  child.stderr.setEncoding("utf8").on("data", (text: string) => (output.stderr += text));
  const ended = new Promise<Ended>((resolve, reject) => {
    child.once("error", reject);
    child.once("close", (code) => {
      resolve({ code, ...output });
    });
  });
  try {
    return await soon(ended, `the end of ${command} ${args.join(" ")}`, options.patience);
  } catch (error) {
    child.kill("SIGKILL");
    throw new Error(`${output.stdout}\n${output.stderr}`, { cause: error });
  }
}
