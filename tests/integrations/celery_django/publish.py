"""Publishes as a view would."""

import os

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
django.setup()

from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from shop import tasks  # noqa: E402

call_command("migrate", verbosity=0)
with transaction.atomic():
    tasks.count_models.delay_on_commit()
tasks.charge.delay("order 7")
tasks.hang.delay()
