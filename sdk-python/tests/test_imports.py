"""The package's import graph, including imports in functions and under TYPE_CHECKING."""

from __future__ import annotations

import graphlib
import importlib

import grimp
import pytest

# Each package imports only from those after it, and from the modules that are in no package.
LAYERS = [
    "cli",
    "testing",
    "app",
    "worker",
    "attempt",
    "steps",
    "blocking",
    "client",
    "feeds",
    "transport",
]


@pytest.fixture(scope="module")
def graph() -> grimp.ImportGraph:
    """Built from the source."""
    return grimp.build_graph("cronoq", cache_dir=None)


def test_no_module_is_in_an_import_cycle(graph):
    """The error names the cycle."""
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    graphlib.TopologicalSorter(imports).prepare()


def test_packages_import_downwards_only(graph):
    """A cycle of packages need not be a cycle of modules."""
    layers = [f"cronoq.{name}" for name in [*LAYERS, "_codec"]]
    assert graph.find_illegal_dependencies_for_layers(layers) == set()


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("app", "App AppHandle BlockingApp Cron TaskFunction DEFAULT_ENDPOINT"),
        ("client", "Client TaskHandle TaskOptions"),
        ("options", "FOREVER_S Seconds checked_seconds seconds"),
        ("steps", "JournalCalls Wait"),
        ("testing", "TestServer run_handler start_test_server"),
        ("worker", "Worker"),
    ],
)
def test_released_names_keep_their_module(module, names):
    """These are defined elsewhere, and imported into their public module."""
    assert set(names.split()) <= set(vars(importlib.import_module(f"cronoq.{module}")))
