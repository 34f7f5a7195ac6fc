"""Generates gRPC stubs for a client of your own.

    python3 proto/stubs.py java ~/shop/src/main/java
    python3 proto/stubs.py go ~/shop/cronoqpb --go-package example.com/shop/cronoqpb

The pinned generators of the one language are installed into the user's cache on first use. Files
that are already in the folder stay, unless a stub has the same name.
"""

from __future__ import annotations

import argparse
import json
import platform
import re
import shlex
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import gen

MAVEN_COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy"
PROTOBUF = "4.37.1"
GRPC_JAVA = "io.grpc:protoc-gen-grpc-java:1.84.0"
GRPC_KOTLIN = "io.grpc:protoc-gen-grpc-kotlin:1.5.0"
LIBGRPC = "libgrpc=1.83.1"
"""The conda-forge package with protoc and gRPC's plugins for C# and Ruby."""

_JAVA = "io.grpc:grpc-protobuf, grpc-stub and grpc-netty-shaded 1.84, protobuf-java 4.37"
RUNTIMES = {
    "python": "grpcio 1.86, protobuf 7, googleapis-common-protos",
    "go": "google.golang.org/grpc, google.golang.org/protobuf (run `go mod tidy`)",
    "typescript": "@grpc/grpc-js, @bufbuild/protobuf 2",
    "rust": "prost, tonic, tonic-prost and tonic-types 0.14",
    "java": _JAVA,
    "kotlin": f"{_JAVA}, protobuf-kotlin 4.37, grpc-kotlin-stub 1.5, kotlinx-coroutines-core",
    "csharp": "Google.Protobuf, Grpc.Net.Client, Google.Api.CommonProtos",
    "ruby": "the grpc gem",
}
"""The libraries that each language's stubs depend on; versions are lower bounds."""


def main() -> int:
    """Runs the command line and returns the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("language", choices=RUNTIMES)
    parser.add_argument("folder", type=Path, help="where the stubs go; created if missing")
    parser.add_argument("--go-package", metavar="PATH", help="Go's import path of the folder")
    args = parser.parse_args()
    if (args.language == "go") != bool(args.go_package):
        parser.error("--go-package is required for go, and applies to no other language")
    generators: dict[str, Callable[[Path], None]] = {
        "python": python,
        "go": lambda out: go(out, args.go_package),
        "typescript": typescript,
        "rust": rust,
        "java": java,
        "kotlin": kotlin,
        "csharp": lambda out: with_grpc_plugin(out, "csharp"),
        "ruby": lambda out: with_grpc_plugin(out, "ruby"),
    }
    try:
        args.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as made:
            out = Path(made, "stubs")
            out.mkdir()
            generators[args.language](out)
            files = [path.relative_to(out) for path in out.rglob("*") if path.is_file()]
            for file in files:
                (args.folder / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(out / file, args.folder / file)
    except (gen.ToolError, OSError) as error:
        print(f"proto/stubs.py: {error}", file=sys.stderr)
        return 1
    print(f"wrote {len(files)} files to {args.folder}\nthey need: {RUNTIMES[args.language]}")
    return 0


def python(out: Path) -> None:
    """Generates the package `cronoq_v1`; protoc's own `cronoq.v1` would clash with the SDK."""
    with tempfile.TemporaryDirectory() as made:
        outputs = [f"--{kind}_out={made}" for kind in ("python", "pyi", "grpc_python")]
        gen.protoc([gen.python_tools(), "-m", "grpc_tools.protoc"], outputs)
        gen.flatten_python(Path(made), out / "cronoq_v1", "cronoq_v1")


def go(out: Path, package: str) -> None:
    """Generates one Go package with the given import path."""
    name = re.sub(r"\W", "_", package.rpartition("/")[2])
    mappings = [f"M{file}={package};{name}" for file in gen.contract_files()]
    options = [f"module={package}", *mappings]
    plugins = [{"local": f"protoc-gen-{kind}", "opt": options} for kind in ("go", "go-grpc")]
    _buf(out, gen.go_tools(), plugins)


def typescript(out: Path) -> None:
    """Generates ts-proto modules for grpc-js, with 64-bit numbers as `bigint`."""
    options = [
        "esModuleInterop=true",
        "importSuffix=.js",
        "outputServices=grpc-js",
        "forceLong=bigint",
        "oneof=unions-value",
        "useMapType=true",
        "unrecognizedEnum=false",
        "useExactTypes=false",
    ]
    imports = {"include_imports": True, "include_wkt": True}
    _buf(out, gen.node_tools(), [{"local": "protoc-gen-ts_proto", "opt": options, **imports}])


def rust(out: Path) -> None:
    """Generates `cronoq.v1.rs`, to be included in a module, and the services that it includes."""
    options = ["flat_output_dir", "extern_path=.google.rpc=::tonic_types::pb"]
    _buf(out, gen.rust_tools(), [{"local": name, "opt": options} for name in gen.RUST_PLUGINS])


def _buf(out: Path, tools: Path, plugins: list[dict[str, object]]) -> None:
    template = {"version": "v2", "plugins": [{**plugin, "out": "."} for plugin in plugins]}
    options: gen.Command = ["--template", json.dumps(template), "--path", "cronoq", "--output", out]
    gen.run(["buf", "generate", *options], path=[gen.node_tools(), tools])


def java(out: Path) -> None:
    """Generates the Java package `io.github.cronoq.v1`."""
    plugin = f"--plugin=protoc-gen-grpc={_maven_program(GRPC_JAVA)}"
    gen.protoc(_maven_protoc(out), [plugin, f"--java_out={out}", f"--grpc_out={out}"])


def kotlin(out: Path) -> None:
    """Generates Kotlin builders and coroutine stubs, and the Java classes that they extend."""
    java(out)
    jar = _maven_file(f"{GRPC_KOTLIN}:jar:jdk8")
    launcher = out.with_name("protoc-gen-grpc")
    launcher.write_text(f"#!/bin/sh\nexec {shlex.join([gen.need('java'), '-jar', str(jar)])}\n")
    launcher.chmod(0o755)
    options = [f"--plugin={launcher}", f"--kotlin_out={out}", f"--grpc_out={out}"]
    gen.protoc(_maven_protoc(out), options)


def _maven_protoc(out: Path) -> gen.Command:
    """Maven's protoc comes without the well-known types; they are in the runtime's jar."""
    include = out.with_name("include")
    with zipfile.ZipFile(_maven_file(f"com.google.protobuf:protobuf-java:{PROTOBUF}")) as jar:
        jar.extractall(include, [f"google/protobuf/{name}.proto" for name in ("any", "descriptor")])
    return [_maven_program(f"com.google.protobuf:protoc:{PROTOBUF}"), f"-I{include}"]


def _maven_program(artifact: str) -> Path:
    system = {"Darwin": "osx"}.get(platform.system(), platform.system().lower())
    machine = {"arm64": "aarch_64", "aarch64": "aarch_64"}.get(platform.machine())
    return _maven_file(f"{artifact}:exe:{system}-{machine or platform.machine()}")


def _maven_file(artifact: str) -> Path:
    def install(root: Path) -> None:
        options = [f"-Dartifact={artifact}", f"-DoutputDirectory={root}"]
        gen.run([gen.need("mvn"), "--batch-mode", "--quiet", MAVEN_COPY, *options], cwd=root)
        for path in root.iterdir():
            path.chmod(0o755)

    return next(gen.installed("maven", artifact, install).glob("proto*"))


def with_grpc_plugin(out: Path, language: str) -> None:
    """Generates C# or Ruby, with the tools on the path or else those of conda-forge."""
    names = ("protoc", f"grpc_{language}_plugin")
    protoc, plugin = map(shutil.which, names)
    if protoc is None or plugin is None:
        protoc, plugin = (str(_conda_tools() / name) for name in names)
    options = [f"--plugin=protoc-gen-grpc={plugin}", f"--{language}_out={out}", f"--grpc_out={out}"]
    gen.protoc([protoc], options)


def _conda_tools() -> Path:
    def install(root: Path) -> None:
        options: gen.Command = [
            "--prefix",
            root / "env",
            "--override-channels",
            "-c",
            "conda-forge",
        ]
        gen.run([gen.need("micromamba"), "create", "--quiet", "--yes", *options, LIBGRPC])

    return gen.installed("conda", LIBGRPC, install) / "env" / "bin"


if __name__ == "__main__":
    sys.exit(main())
