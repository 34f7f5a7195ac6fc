"""Sets Django up in a spawned child; `cronoq.django` cannot be imported before that."""

from __future__ import annotations

import functools
import importlib
import pickle
import sys
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from cronoq._safe_logger import SafeLogger

logger = SafeLogger("cronoq.worker")


class _TestSettings(NamedTuple):
    """A test run changes settings in memory only, so a child would use the real database."""

    pickled: dict[str, bytes]
    lost_overrides: list[str]
    database_names: dict[str, Any]  # in case `DATABASES` cannot be pickled

    @classmethod
    def of(cls, settings: Any) -> _TestSettings:
        pickled, lost = {}, []
        for name in filter(str.isupper, set(dir(settings)) - {"SETTINGS_MODULE"}):
            try:
                pickled[name] = pickle.dumps(getattr(settings._wrapped, name))
            except Exception:  # noqa: BLE001 - pickling runs the value's own code
                if _is_overridden(settings._wrapped, name):
                    lost.append(name)
        names = {alias: one.get("NAME") for alias, one in settings.DATABASES.items()}
        return cls(pickled, lost, names)

    def set_up(self, settings: Any, setup: Callable[[], None]) -> None:
        """Databases come first: reading another setting may import code that uses them."""
        dir(settings)  # loads the settings module
        self._apply(settings, self.pickled.keys() & {"DATABASES"})
        for alias, database in settings.DATABASES.items():
            database["NAME"] = self.database_names.get(alias, database.get("NAME"))
        needing_apps = self._apply(settings, self.pickled.keys() - {"DATABASES"})
        setup()
        if lost := self.lost_overrides + self._apply(settings, needing_apps):
            logger.warning(
                "a spawned child cannot get the test's %s, and uses the project's; use threads",
                ", ".join(sorted(lost)),
            )

    def _apply(self, settings: Any, names: Iterable[str]) -> list[str]:
        """Returns the names that cannot be read."""
        failed = []
        for name in sorted(names):
            try:
                setattr(settings._wrapped, name, pickle.loads(self.pickled[name]))
            except Exception:  # noqa: BLE001 - unpickling imports the project's code
                failed.append(name)
            vars(settings).pop(name, None)
        return failed


def _is_overridden(holder: Any, name: str) -> bool:
    """Each `override_settings` wraps the settings before it."""
    inner = vars(holder).get("default_settings")
    return inner is not None and (name in vars(holder) or _is_overridden(inner, name))


def after_setup(load: Callable[[], Any]) -> Callable[[], Any]:
    """Wraps a picklable function so that its module is imported only after `django.setup()`."""
    # `setup_test_environment` creates this attribute, under Django's runner and pytest-django.
    is_test = hasattr(sys.modules.get("django.core.mail"), "outbox")
    of_test = _TestSettings.of(_settings()) if is_test else None
    return functools.partial(_set_up_and_call, pickle.dumps(load), of_test)


def _settings() -> Any:
    return importlib.import_module("django.conf").settings


def _set_up_and_call(pickled: bytes, of_test: _TestSettings | None) -> Any:
    setup = importlib.import_module("django").setup
    if of_test is None:
        setup()
    else:
        of_test.set_up(_settings(), setup)
    _import_views()
    return pickle.loads(pickled)()


def _import_views() -> None:
    """The checks have imported them in the parent, and with them any signal receivers there."""
    try:
        if getattr(_settings(), "ROOT_URLCONF", None):
            _ = importlib.import_module("django.urls").get_resolver().url_patterns
    except Exception as error:  # noqa: BLE001 - such as a port that the parent's import has taken
        logger.warning("a child cannot import the URLconf, so it lacks receivers there: %r", error)
