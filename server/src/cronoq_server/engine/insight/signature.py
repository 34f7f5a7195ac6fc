"""Reduces a failure's message to what it has in common with others of the same cause."""

from __future__ import annotations

import re

from cronoq_server.engine.insight.masks import LETTER, without_addresses, without_random_ids

HEADLINE_MAX = 200
NO_MESSAGE = "(no message)"

_TRACEBACK = "Traceback (most recent call last):"
_UNINDENTED = re.compile(r"\n(\S.*)")
_VARIABLE = re.compile(
    rf"""
      (?P<kept>  # status codes and exception classes distinguish causes
        (?<!{LETTER})
        (?:(?:smtp|status|code|error)[ :=]{{1,3}})?  # or the word would take the first number
        [45]\d\d[ -][45]\.\d{{1,3}}\.\d{{1,3}}(?!\.?{LETTER})  # an SMTP reply
        | (?<=\()[45]\d\d(?=,\ b['"])  # smtplib
        | (?<!{LETTER})(?:http|smtp|status|code|errno)[ :=]{{1,3}}\d{{1,3}}(?!{LETTER})
        | \berror[ :=]{{1,3}}\d{{1,3}}\b  # before a letter of any script, it is a count
        | ^[\w.]+(?:error|exception)\b
        | (?<=\berror\ ')[45]\d\d(?=\ )  # httpx
        | (?<=:\ )[45]\d\d(?=,\ message=)  # aiohttp
      )
    | (?<![a-z0-9])[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}(?![a-z0-9])
    | (?<![a-z0-9])[a-z]*\d[a-z\d]*(?:[.,:\u066b\u066c]\d+)*  # of any script
    """,
    re.IGNORECASE | re.VERBOSE,
)
_QUOTED = re.compile(
    rf"""
      (?:(?<!{LETTER})(?<!['"`]) | (?<=[\w,=]\ N)(?=') | (?<=[=(]N)(?='))  # SQL Server's
      (?:(['"`]).*?\1|\u201c.*?\u201d|\u2018.*?\u2019|\u201e.*?[\u201c\u201d])
      (?!{LETTER}|['"`])
    | \u00ab.*?\u00bb | \u00bb\S.*?\u00ab | \u300c.*?\u300d
    """,
    re.VERBOSE,
)
_CUT_URL = re.compile(r"(?<=\burl[ =]')[^'\s]+$")  # `headline` has dropped its closing quote
_JSON = re.compile(r"""\{\s*['"]""")
_CLASS = re.compile(r"[\w.]+: ")
_PASSED_ON = re.compile(r"""(?:step|subtask) (['"])[^'"]*\1 \w+: """)
"""The SDKs put this before the error of a step or subtask."""
_ABOUT_CODE = re.compile(r"(?:Attribute|Import|ModuleNotFound|Name|Reference|Type)Error\b")
"""These errors quote names in the program, which tell causes apart."""
_BEFORE_NAME = re.compile(r"\b(?:step|subtask|compensation|wait|signal|kind|pool)(?: name)? $")
"""So does a quotation that follows one of these words."""
_BEFORE_ENTRY, _AFTER_ENTRY = ("the signal for ", "the result of "), " is not decodable: "
"""The SDKs name a journal entry between these. Either half alone may be about a user's data."""
_BEFORE_FIELD = (
    "': argument ",
    "': unknown argument ",
    "missing field ",
    "required field ",
    "unknown field ",
    " - at ",
)
"""Decoders name the part of a payload that does not fit after these."""
_AFTER_KIND = (": argument", ": unknown argument ", ": no object of arguments")
"""Python's `App` names a kind between `task` and these."""


def headline(message: str) -> str:
    """The line that names the error: the first, or the one that ends a Python traceback."""
    message = message.lstrip()
    if message.startswith(_TRACEBACK):
        found = _UNINDENTED.search(message, message.rindex(_TRACEBACK))
        if found is not None:
            message = found[1]
    return message[:HEADLINE_MAX].partition("\n")[0].rstrip() or NO_MESSAGE


def signature(message: str) -> str:
    """The headline with numbers, ids, mail addresses and quoted values replaced by `#`."""
    if not message:  # nearly every live task that a search passes
        return NO_MESSAGE
    return _without_values(_without_ids(message))


def has_signature(message: str, wanted: str) -> bool:
    """Whether a message has a signature, which may also spell out the quoted values.

    It may be copied from a terminal, which shows control characters as escapes.
    """
    line = _without_ids(message) if message else NO_MESSAGE
    if "\\" in wanted and not line.isprintable():
        return _escaped(wanted) in (_escaped(line), _escaped(_without_values(line)))
    return line == wanted or _without_values(line) == wanted


def _escaped(text: str) -> str:
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _without_ids(message: str) -> str:
    line = without_random_ids(without_addresses(headline(message)))
    return _VARIABLE.sub(lambda found: found["kept"] or "#", line)


def _without_values(line: str) -> str:
    """Empties quotes, except for names, in JSON and where they hold all that the error says.

    `no product 'lamp'` becomes `no product '#'`, `KeyError: 'email'` stays, and
    `KeyError: "no product 'lamp'"` becomes `KeyError: "no product '#'"`.
    """
    if prefix := _PASSED_ON.match(line):
        return prefix[0] + _without_values(line[prefix.end() :])
    if "url" in line:
        line = _CUT_URL.sub("#'", line)
    first = _QUOTED.search(line)
    if first is None or _ABOUT_CODE.match(line):
        return line
    head = line[: first.start()]
    if first.end() == len(line) and (not head or _CLASS.fullmatch(head)):
        return f"{head}{first[0][0]}{_without_values(first[0][1:-1])}{line[-1]}"
    json = _JSON.search(line)
    end = len(line) if json is None else json.start()
    return _QUOTED.sub(_emptied, line[:end]) + line[end:]


def _emptied(quoted: re.Match[str]) -> str:
    before, after = quoted.string[: quoted.start()], quoted.string[quoted.end() :]
    is_entry = before.endswith(_BEFORE_ENTRY) and after.startswith(_AFTER_ENTRY)
    is_kind = before.endswith("task ") and after.startswith(_AFTER_KIND)
    is_name = is_entry or is_kind or before.endswith(_BEFORE_FIELD) or _BEFORE_NAME.search(before)
    is_status = before.endswith(" error ") and quoted[0][1:4].isdecimal()  # kept by `_VARIABLE`
    return quoted[0] if is_name or is_status else f"{quoted[0][0]}#{quoted[0][-1]}"
