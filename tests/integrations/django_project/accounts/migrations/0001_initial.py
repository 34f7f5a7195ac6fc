"""A data migration that enqueues."""

import sys

from django.db import migrations
from shop import tasks


def _enqueue(_, editor):
    tasks.echo.enqueue()
    with editor.connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM cronoq_outbox.tasks")
        sys.stdout.write(f"{cursor.fetchone()[0]} in the outbox")


class Migration(migrations.Migration):
    """Depends on nothing."""

    operations = (migrations.RunPython(_enqueue),)
