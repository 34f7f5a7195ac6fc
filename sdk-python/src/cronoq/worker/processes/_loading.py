"""Finds a worker or an app by its name, so that a child process can import it again."""

from __future__ import annotations

import functools
import importlib
import importlib.util
import sys
import tokenize
import types
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder, SourcelessFileLoader
from pathlib import Path
from typing import Any
from zipimport import zipimporter

_CHILD_MAIN = "__mp_main__"  # As in multiprocessing, which handlers may use.
_is_importing = False


class _Found(BaseException):
    """Ends an import at its call of `run_forever`; the argument is what was to run."""


def stop_if_importing(target: object) -> None:
    """Lets a module call `run_forever` at its top level, without a guard."""
    if _is_importing:
        raise _Found(target)


def _import(load: Callable[[], types.ModuleType], attribute: str) -> Any:
    global _is_importing
    before, _is_importing = _is_importing, True
    try:
        return functools.reduce(getattr, attribute.split("."), load())
    except _Found as found:
        return found.args[0]
    finally:
        _is_importing = before


def import_object(name: str) -> Any:
    """Returns what `package.module:attribute` names."""
    module, _, attribute = name.partition(":")
    return _import(functools.partial(importlib.import_module, module), attribute)


def _find_main(path: str, name: str) -> ModuleSpec | None:
    if name == "__main__":  # The program is a folder or an archive.
        return PathFinder.find_spec(name, [str(Path(path).parent)])
    return importlib.util.find_spec(name)


def _read_code(path: str, spec: ModuleSpec | None) -> types.CodeType | None:
    loader = getattr(spec, "loader", None)
    if spec is not None and isinstance(loader, zipimporter):
        return loader.get_code(spec.name)
    if path.endswith(".pyc"):
        return SourcelessFileLoader(_CHILD_MAIN, path).get_code(_CHILD_MAIN)
    with tokenize.open(path) as source:
        return compile(source.read(), path, "exec", dont_inherit=True)


def _import_main(path: str, name: str | None, attribute: str) -> Any:
    def load() -> types.ModuleType:
        module = sys.modules["__main__"] = sys.modules[_CHILD_MAIN] = types.ModuleType(_CHILD_MAIN)
        module.__file__ = path
        if name is not None and (spec := _find_main(path, name)) is not None:
            module.__spec__, module.__package__ = spec, spec.parent
        code = _read_code(path, module.__spec__)
        assert code is not None
        exec(code, vars(module))
        return module

    return _import(load, attribute)


def second_import_of(target: object) -> tuple[str, object]:
    """Returns the `module:attribute` and the copy of a global of a script that was also imported.

    The copy is None if there is none.
    """
    main = vars(sys.modules["__main__"]).copy()
    attribute = next((key for key, value in main.items() if value is target), None)
    if attribute is None or not (path := main.get("__file__")):
        return "", None
    name = spec.name if (spec := main.get("__spec__")) else Path(path).stem
    module = sys.modules.get(name)
    if Path(getattr(module, "__file__", None) or "").resolve() != Path(path).resolve():
        return "", None
    return f"{name}:{attribute}", getattr(module, attribute, None)


def loader_of(target: object) -> Callable[[], Any]:
    """Returns a picklable function that imports a module's global variable again.

    The main module goes first, since it imports everything that registers handlers.

    Raises:
        ValueError: No module that can be imported has it.
    """
    main = sys.modules["__main__"]
    for name, module in [("__main__", main), *sys.modules.copy().items()]:
        variables = vars(module) if issubclass(type(module), types.ModuleType) else {}
        attribute = next((key for key, value in variables.copy().items() if value is target), None)
        path = variables.get("__file__")
        if attribute is None or path is None or path.startswith("<"):
            continue
        if module is not main:
            return functools.partial(import_object, f"{name}:{attribute}")
        main_name = None if main.__spec__ is None else main.__spec__.name
        return functools.partial(_import_main, path, main_name, attribute)
    raise ValueError(
        f"processes: child processes import {target!r} again, so it must be a global variable of "
        "a module"
    )
