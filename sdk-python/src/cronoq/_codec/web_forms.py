"""Finds the forms of Flask and Django, which msgspec writes differently from how they behave.

They are dicts that store a list for each key and show one value, or views that store nothing.
"""

from __future__ import annotations

import sys
from typing import Any

from .leaves import by_class, is_plain

_EMPTY_PACKED = 0x80


def _is_form(cls: type) -> bool:
    return issubclass(cls, dict) and hasattr(cls, "getlist")


def web_form_in(value: Any, encoded: bytes, *, is_json: bool) -> str | None:
    """The class of a form that is an encoded value, or one of its arguments.

    Raises:
        TypeError: A view of forms, at any depth, has been written as empty.
    """
    if "werkzeug.datastructures" in sys.modules:
        if (b"{}" in encoded if is_json else _EMPTY_PACKED in encoded) and not is_plain(value):
            for cls, found in by_class(value):
                if _is_form(cls) and any(len(form) > dict.__len__(form) for form in found):
                    raise TypeError(f"a {cls.__name__} would arrive empty; send a plain dict")
    elif "django.http" not in sys.modules:
        return None
    classes = {type(value), *map(type, dict.values(value))} if isinstance(value, dict) else ()
    return next((cls.__name__ for cls in classes if _is_form(cls)), None)
