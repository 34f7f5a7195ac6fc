"""The SQL that installs or removes an outbox. The server prints it and never runs it."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.resources import files
from typing import Final

VERSION: Final = 1
"""What `cronoq_outbox.version()` returns."""

_APP_GRANTS: Final = """
GRANT USAGE ON SCHEMA cronoq_outbox TO {0};
GRANT EXECUTE ON FUNCTION cronoq_outbox.submit, cronoq_outbox.find TO {0};
"""
_RELAY_GRANTS: Final = """
GRANT USAGE ON SCHEMA cronoq_outbox TO {0};
GRANT EXECUTE ON FUNCTION cronoq_outbox.version TO {0};
GRANT SELECT ON SEQUENCE cronoq_outbox.ids TO {0};
GRANT SELECT, INSERT, DELETE ON cronoq_outbox.tasks, cronoq_outbox.refused TO {0};
"""
_PINS: Final = """\
CREATE TABLE IF NOT EXISTS cronoq_outbox.pins (shard integer PRIMARY KEY, store text NOT NULL);
REVOKE ALL ON cronoq_outbox.pins FROM PUBLIC;
"""


def install_sql(apps: Sequence[str] = (), relays: Sequence[str] = ()) -> str:
    """The schema, with grants for the roles of applications and of servers."""
    grants = [
        template.format(_quoted(role))
        for template, roles in ((_APP_GRANTS, apps), (_RELAY_GRANTS, relays))
        for role in roles
    ]
    return _read("schema.sql") + "".join(grants)


def pin_sql(relays: Sequence[str] = ()) -> str:
    """An addition to an installed outbox, which keeps its version; see `pins`."""
    grants = [f"GRANT SELECT, INSERT ON cronoq_outbox.pins TO {_quoted(one)};\n" for one in relays]
    return _PINS + "".join(grants)


def remove_sql() -> str:
    """Drops the schema unless it still has rows."""
    return _read("remove.sql")


def _quoted(role: str) -> str:
    return '"' + role.replace('"', '""') + '"'


def _read(name: str) -> str:
    return files("cronoq_server.outbox").joinpath(name).read_text(encoding="utf-8")
