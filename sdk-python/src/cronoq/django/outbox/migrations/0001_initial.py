"""Installs the outbox."""

from django.db import migrations

from cronoq.django.outbox import _schema


class Migration(migrations.Migration):
    """Keeps an outbox that is already installed."""

    operations = (
        migrations.RunPython(
            lambda _, editor: _schema.install(editor.connection),
            lambda _, editor: _schema.remove(editor.connection),
        ),
    )
