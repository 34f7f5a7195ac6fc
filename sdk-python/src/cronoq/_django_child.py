"""Sets Django up in a spawned child; `cronoq.django` cannot be imported before that."""

from __future__ import annotations

import contextlib
import functools
import importlib
import pickle
import sys
from collections.abc import Callable
from typing import Any, NamedTuple


class _TestSettings(NamedTuple):
    """A test run changes settings in memory only, so a child would use the real database."""

    pickled: dict[str, bytes]
    database_names: dict[str, Any]  # in case `DATABASES` cannot be pickled

    @classmethod
    def of(cls, settings: Any) -> _TestSettings:
        pickled = {}
        for name in filter(str.isupper, set(dir(settings)) - {"SETTINGS_MODULE"}):
            with contextlib.suppress(Exception):  # The child keeps its own.
                pickled[name] = pickle.dumps(getattr(settings._wrapped, name))
        return cls(pickled, {alias: one.get("NAME") for alias, one in settings.DATABASES.items()})

    def apply(self, settings: Any) -> None:
        dir(settings)  # loads the settings module
        for name, value in self.pickled.items():
            with contextlib.suppress(Exception):  # such as a model, which needs `django.setup()`
                setattr(settings._wrapped, name, pickle.loads(value))
                vars(settings).pop(name, None)
        for alias, database in settings.DATABASES.items():
            database["NAME"] = self.database_names.get(alias, database.get("NAME"))


def after_setup(load: Callable[[], Any]) -> Callable[[], Any]:
    """Wraps a picklable function so that its module is imported only after `django.setup()`."""
    # `setup_test_environment` creates this attribute, under Django's runner and pytest-django.
    is_test = hasattr(sys.modules.get("django.core.mail"), "outbox")
    of_test = _TestSettings.of(_settings()) if is_test else None
    return functools.partial(_set_up_and_call, pickle.dumps(load), of_test)


def _settings() -> Any:
    return importlib.import_module("django.conf").settings


def _set_up_and_call(pickled: bytes, of_test: _TestSettings | None) -> Any:
    if of_test is not None:
        of_test.apply(_settings())
    importlib.import_module("django").setup()
    # The checks have imported the views in the parent, and with them any signal receivers there.
    if getattr(_settings(), "ROOT_URLCONF", None):
        _ = importlib.import_module("django.urls").get_resolver().url_patterns
    return pickle.loads(pickled)()
