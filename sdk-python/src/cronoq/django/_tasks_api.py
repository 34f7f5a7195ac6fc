"""The task interface that the project uses: Django's own, or the package `django-tasks`."""

import django
from django.conf import settings

if django.VERSION < (6,) or (settings.configured and "django_tasks" in settings.INSTALLED_APPS):
    from django_tasks import base, exceptions, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.exceptions import InvalidTaskError as InvalidTask
    from django_tasks.utils import normalize_json
else:
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import InvalidTask
    from django.utils.json import normalize_json

__all__ = [
    "BaseTaskBackend",
    "InvalidTask",
    "base",
    "exceptions",
    "normalize_json",
    "signals",
    "task_backends",
]
