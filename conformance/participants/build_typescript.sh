#!/usr/bin/env bash
# Builds the TypeScript SDK into a directory of its own, the first argument: the SDK's own dist is
# deleted and rebuilt by its tests, which may run beside this suite.
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd -P)
place=$1
sdk=$place/sdk-typescript

cd -- "$root/sdk-typescript"
[[ -d node_modules/typescript-7 ]] || npm ci --no-audit --no-fund
mkdir -p -- "$sdk"
node node_modules/typescript-7/bin/tsc -p tsconfig.json --outDir "$sdk/dist/esm"
cp -- package.json "$sdk/"
ln -sfn -- "$root/sdk-typescript/node_modules" "$sdk/node_modules"
