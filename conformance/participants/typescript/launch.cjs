// Runs the bundled participant from V8's code cache, which halves the cost of a start.
// The build passes --write-cache. With `module.enableCompileCache` a start costs a sixth more.

const { readFileSync, renameSync, writeFileSync } = require("node:fs");
const { pathToFileURL } = require("node:url");
const { Script } = require("node:vm");

const filename = `${__dirname}/participant.js`;
const cache = `${filename}.cache`;
const writesCache = process.argv.includes("--write-cache");

const cachedData = writesCache ? undefined : readFileSync(cache);
const script = new Script(readFileSync(filename, "utf8"), { filename, cachedData });
if (writesCache) {
    process.on("exit", () => {
        // Another run may be reading the cache.
        writeFileSync(`${cache}.${process.pid}`, script.createCachedData());
        renameSync(`${cache}.${process.pid}`, cache);
    });
}
script.runInThisContext()(require, pathToFileURL(filename).href);
