"""Tasks that succeed, fail and hang."""

import time
from pathlib import Path

from celery import shared_task
from django.contrib.contenttypes.models import ContentType


@shared_task
def count_models():
    """Uses the database."""
    Path("count").write_text(str(ContentType.objects.count()))


@shared_task(autoretry_for=[LookupError], max_retries=1, default_retry_delay=0)
def charge(order):
    """Fails in both of its tries."""
    raise LookupError(order)


@shared_task(time_limit=0.2)
def hang():
    """Is killed."""
    time.sleep(600)
