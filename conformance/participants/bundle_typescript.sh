#!/usr/bin/env bash
# Bundles the TypeScript participant with the SDK that build_typescript.sh has put into a directory,
# the first argument. One file starts in a third of the time that hundreds of modules take.
set -euo pipefail

sources=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/typescript" && pwd -P)
place=$1
participant=$place/conformance/participants/typescript

bundle() {
  "$place/sdk-typescript/node_modules/.bin/esbuild" --log-level=warning \
    --bundle --keep-names --platform=node "$@"
}

mkdir -p -- "$participant"
cp -- "$sources"/*.mjs "$participant/"
cp -- "$sources/launch.cjs" "$place/"
# The banner is for grpc-js.
bundle "$participant/busy.mjs" --outfile="$place/busy.mjs" --format=esm \
  --banner:js='import { createRequire } from "node:module"; const require = createRequire(import.meta.url);'
# A function for launch.cjs to call.
bundle "$participant/participant.mjs" --outfile="$place/participant.js" --format=cjs \
  --supported:dynamic-import=false --define:import.meta.url=bundleUrl \
  --banner:js='(function (require, bundleUrl) { "use strict";' --footer:js='})'
node "$place/launch.cjs" --write-cache </dev/null >/dev/null
