# Every command that a person or CI runs. Call it through ./justw, which sets the tools up first.

set positional-arguments
set shell := ["bash", "-euo", "pipefail", "-c"]

python_sources := "server/src sdk-python conformance demo examples proto tests tools"

# Checkouts share compiled dependencies. Cargo decides by modification time whether a crate is
# fresh, so the other two variables make it tell one checkout's crates from another's.
export CARGO_BUILD_BUILD_DIR := env("CRONOQ_CACHE") / "rust-target"
export RUSTC_WORKSPACE_WRAPPER := justfile_directory() / "tools/rustc-wrapper"
export CLIPPY_CONF_DIR := justfile_directory() / "sdk-rust"

# Tests spend more time compiling than running what they compile.
quick_builds := "CARGO_INCREMENTAL=0 GOGC=400 GOFLAGS=\"${GOFLAGS:-} '-gcflags=all=-l -dwarf=false' -ldflags=-s\""
with_clippy := "RUSTC_WORKSPACE_WRAPPER=" + quote(justfile_directory() / "tools/clippy-wrapper")

[private]
default:
    @just --list --unsorted

# Install the programs that the tests need (as root on Debian), or list the missing ones
[no-exit-message]
setup:
    @python -m tools.prerequisites

# Run a server and a worker with sample tasks (--path DIR for another folder)
[no-exit-message]
demo *args:
    @python -m demo.main "$@"

# Generate the code of all languages from proto/, and the blocking Python client
gen:
    python proto/gen.py
    python sdk-python/tools/gen_blocking.py

# Generate stubs for a client of your own: stubs LANGUAGE FOLDER (--help lists the languages)
[no-exit-message]
stubs *args:
    @python proto/stubs.py "$@"

# Generate the code elsewhere, and compare it with the committed code
[no-exit-message]
gen-check:
    python proto/gen.py --check

# Check that neither the generated code nor its inputs have changed since the last `gen`
[no-exit-message]
gen-verify:
    python proto/gen.py --verify

# Lint the protos
[no-exit-message]
proto-lint:
    python proto/gen.py --lint

# Check the protos for breaking changes
[no-exit-message]
proto-breaking:
    python proto/gen.py --breaking

# Format the Python code (--check changes nothing)
[no-exit-message]
fmt *args:
    ruff format "$@" {{python_sources}}

# Lint the Python code (--fix applies fixes), and check the spelling of all files
[no-exit-message]
lint *args:
    ruff check "$@" {{python_sources}}
    typos --format brief

# Type-check the server and the Python SDK
[no-exit-message]
types:
    mypy server/src sdk-python/src

# Check the import contracts
[no-exit-message]
layers:
    lint-imports --no-logo --cache-dir .import_linter_cache

# Run everything in CI order, or only the named parts; ends with "N passed, N failed"
[no-exit-message]
test *parts:
    @just setup || [ $# -gt 0 ]  # named parts may not need what is missing
    @MYPY_CACHE_DIR="$CRONOQ_CACHE/mypy" {{quick_builds}} {{with_clippy}} python -m tools.run_all "$@"

# Run Python tests, all or those under a path
[no-exit-message]
test-py *args:
    python -m pytest "$@"

# Run Python tests with the lowest versions that the packages allow (default: a representative subset)
[no-exit-message]
test-lowest *args:
    @python -m tools.lowest "$@"

# Check and test the Go SDK
[no-exit-message]
sdk-go:
    @cd sdk-go && unformatted=$(gofmt -l .) && { [ -z "$unformatted" ] || { echo "gofmt: $unformatted"; exit 1; }; }
    cd sdk-go && go vet ./... && go test -vet=off -timeout 300s ./...
    cd sdk-go/cronoqotel && go vet ./... && go test -vet=off -timeout 300s ./...
    cd conformance/participants/go && go vet ./...

# Lint and test the history checker
[no-exit-message]
history:
    @cd tests/campaigns/history && unformatted=$(gofmt -l .) && { [ -z "$unformatted" ] || { echo "gofmt: $unformatted"; exit 1; }; }
    cd tests/campaigns/history && go vet ./... && go test -timeout 300s ./...

# Check, build and test the TypeScript SDK (its tests are compiled, which checks all types)
[no-exit-message]
sdk-typescript:
    cd sdk-typescript && npm ci --prefer-offline --no-audit --no-fund
    cd sdk-typescript && npm run --silent lint
    cd sdk-typescript && npm run --silent build && npm run --silent test

# Check and test the Rust SDK (clippy compiles it)
[no-exit-message]
sdk-rust:
    cd sdk-rust && cargo fmt --check
    cd sdk-rust && {{with_clippy}} cargo build --quiet --locked --all-features --examples
    cd sdk-rust && {{with_clippy}} cargo test --quiet --locked --all-features --tests

# Build the Rust SDK's reference, check its links, and run its examples
[no-exit-message]
sdk-rust-doc:
    cd sdk-rust && RUSTDOCFLAGS="-D warnings" cargo doc --quiet --locked --no-deps --all-features
    cd sdk-rust && {{with_clippy}} cargo test --quiet --locked --all-features --doc

# Simulate whole replicas on virtual time (--seeds N, --seed S, --processes P, --mutants)
[no-exit-message]
sim *args:
    @python -m tests.sim "$@"

# Run a long test campaign; without a name, list them
[no-exit-message]
campaign *args:
    @PYTHONPATH=conformance/runner python -m tests.campaigns "$@"

# Run the conformance scenarios against all SDKs (run, list, explain RULE)
[no-exit-message]
conformance *args:
    @PYTHONPATH=conformance/runner python -m cronoq_conformance "$@"

# Run a benchmark; without a name, list them
[no-exit-message]
bench *args:
    @PYTHONPATH=conformance/runner python -m tests.bench "$@"

# Build the wheels, the Go archive, the npm tarball and the crate into dist (python, go, npm, crate)
[no-exit-message]
package *args:
    @python -m tools.release package "$@"

# Install each package outside the checkout, and follow the tutorial (python, go, npm, crate)
[no-exit-message]
install-check *args:
    @python -m tools.release install "$@"

# Build all packages, install each in a clean place, follow the tutorial; SBOMs go into dist (--write, PART …)
[no-exit-message]
release-check *args:
    python -m tools.release check "$@"

# Write the generated pages, build the site and llms.txt into build/site, check it: links resolve, examples run
[no-exit-message]
docs:
    python -m tools.render_docs
    NO_MKDOCS_2_WARNING=1 mkdocs build --strict --quiet
    python -m pytest tests/tidy/test_docs.py tests/tidy/test_doc_blocks.py tests/docs

# Take the manual's screenshots of the console (--all FOLDER: every page, in each theme and size)
[no-exit-message]
screenshots *args:
    @python -m tools.screenshots "$@"

# Regenerate the lock files from the pyproject files (--upgrade: to the newest versions)
lock *args: && (lock-frameworks "newest" "--extra cli --extra pydantic-ai --constraint requirements/dev.txt" args) (lock-frameworks "oldest" "--extra cli" args)
    uv pip compile --quiet --system-certs --universal --python-version 3.15 --generate-hashes \
      --no-header --no-emit-index-url --no-emit-find-links --output-file requirements/dev.txt \
      --group pyproject.toml:dev --extra cli --extra otel --extra pydantic "$@" server/pyproject.toml sdk-python/pyproject.toml

[private]
lock-frameworks age *args:
    uv pip compile --quiet --system-certs --universal --python-version 3.15 --generate-hashes \
      --no-header --no-emit-index-url --no-emit-find-links --no-annotate \
      --output-file requirements/frameworks-{{age}}.txt --group pyproject.toml:frameworks-{{age}} {{args}} sdk-python/pyproject.toml
