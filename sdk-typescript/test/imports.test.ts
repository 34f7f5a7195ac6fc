/** Checks the structure of the source. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { it } from "node:test";

import { ROOT } from "./real-server.js";

const SOURCE = join(ROOT, "src");

function importsOf(file: string): string[] {
  const text = readFileSync(join(SOURCE, file), "utf8");
  return [...text.matchAll(/(?:from |import ?\(?)"(\.[^"]+)\.js"/g)].map(([, path = ""]) =>
    join(dirname(file), `${path}.ts`),
  );
}

it("no module imports itself through others, not even for types", () => {
  const checked = new Set<string>();
  const visit = (file: string, chain: readonly string[]): void => {
    assert.ok(!chain.includes(file), `import cycle: ${[...chain, file].join(" -> ")}`);
    if (!checked.has(file)) {
      for (const imported of importsOf(file)) {
        visit(imported, [...chain, file]);
      }
      checked.add(file);
    }
  };
  for (const file of readdirSync(SOURCE, { recursive: true, encoding: "utf8" })) {
    if (file.endsWith(".ts")) {
      visit(file, []);
    }
  }
  assert.notDeepEqual(importsOf("index.ts"), []);
});
