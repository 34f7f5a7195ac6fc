"""The modules of the Rust SDK form no cycle, neither as files nor as folders.

Rust allows cycles, so the compiler does not check this. A module depends on every module that it
names outside comments and tests, re-exports included.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[2] / "sdk-rust/src"

Module = tuple[str, ...]

COMMENT_OR_LITERAL = re.compile(r"//[^\n]*|'\\?\"'|\"(?:\\.|[^\"\\])*\"", re.S)
NOT_IN_THE_BUILD = re.compile(
    r"^#\[cfg\((?:test|doc)\)\]\n(?:#.*\n)*(?:mod \w+ \{\n(?s:.*?)^\}|[^;]*;)", re.M
)
# The innermost group of a `use`, with the path before it.
GROUP = re.compile(r"((?:\w+::)+)\{([^{}]*)\}")
PATH = re.compile(r"(?<![\w:])\w+(?:::\w+)+")


def paths_in(source: str) -> Iterator[list[str]]:
    """Yield the segments of every path that the code names."""
    code = NOT_IN_THE_BUILD.sub("", COMMENT_OR_LITERAL.sub("", source))
    while GROUP.search(code):
        code = GROUP.sub(lambda m: ",".join(m[1] + name.strip() for name in m[2].split(",")), code)
    for path in PATH.findall(code):
        yield path.split("::")


def dependencies(folder: Path) -> dict[Module, set[Module]]:
    """Return the modules that each module of a crate names."""
    files: dict[Module, Path] = {}
    for file in folder.rglob("*.rs"):
        parts = file.relative_to(folder).with_suffix("").parts
        if parts[0] != "gen" and not any(part.endswith("tests") for part in parts):
            files[parts[:-1] if parts[-1] in {"lib", "mod"} else parts] = file
    graph: dict[Module, set[Module]] = {module: set() for module in files}
    for module, file in files.items():
        for path in paths_in(file.read_text(encoding="utf-8")):
            target = () if path[0] == "crate" else module
            for segment in path:
                if segment == "super":
                    target = target[:-1]
                elif (*target, segment) in files:
                    target = (*target, segment)
                elif segment not in {"crate", "self"}:
                    break
            # `proto` is declared in lib.rs, and names nothing of the crate.
            if target != module and path[:2] != ["crate", "proto"]:
                graph[module].add(target)
    return graph


def check(graph: dict[Module, set[Module]]) -> None:
    """Raise `CycleError`, which names the cycle, if files or sibling folders form one."""
    TopologicalSorter(graph).prepare()
    siblings: dict[Module, set[Module]] = defaultdict(set)
    for module, targets in graph.items():
        for target in targets:
            for depth in range(1, min(len(module), len(target)) + 1):
                if module[:depth] != target[:depth]:
                    siblings[module[:depth]].add(target[:depth])
                    break
    TopologicalSorter(siblings).prepare()


def test_the_sdk_has_no_module_cycle() -> None:
    """A type that two modules need belongs below both."""
    graph = dependencies(SOURCE)
    assert ("transport", "calls") in graph["client",]
    check(graph)


@pytest.mark.parametrize(
    "files",
    [
        {"a.rs": "use crate::b::B;", "b.rs": "fn f() { crate::a::g() }"},
        {"a.rs": "use crate::{c, b::{B, C}};", "b.rs": "use super::a::A;"},
        {"lib.rs": "pub use a::A;", "a.rs": "use crate::B;"},
        {"a/mod.rs": "use x::X;", "a/x.rs": "use super::A;"},
        {"a/mod.rs": "", "a/x.rs": "use crate::b::B;", "b.rs": "use crate::a::A;"},
    ],
    ids=["inline path", "groups", "re-export", "parent and child", "folders"],
)
def test_a_cycle_is_found(files: dict[str, str], tmp_path: Path) -> None:
    """However it is spelled."""
    (tmp_path / "a").mkdir()
    for name, source in ({"lib.rs": ""} | files).items():
        (tmp_path / name).write_text(source)
    with pytest.raises(CycleError):
        check(dependencies(tmp_path))
