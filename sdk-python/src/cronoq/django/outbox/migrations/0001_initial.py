"""Installs the SQL of `cronoq-server outbox-sql`; does nothing on other databases."""

from functools import partial
from importlib.resources import files
from typing import Any

from django.db import migrations


def _run(file: str, _apps: Any, editor: Any, *, if_installed: bool) -> None:
    if editor.connection.vendor != "postgresql":
        return
    with editor.connection.cursor() as cursor:
        cursor.execute("SELECT to_regnamespace('cronoq_outbox') IS NOT NULL")
        if cursor.fetchone()[0] == if_installed:
            cursor.execute(files("cronoq.django.outbox").joinpath(file).read_text("utf-8"))


class Migration(migrations.Migration):
    """Keeps an outbox that was installed by hand."""

    operations = (
        migrations.RunPython(
            partial(_run, "schema.sql", if_installed=False),
            partial(_run, "remove.sql", if_installed=True),
        ),
    )
