"""A backend for Django's tasks: `django.tasks`, or the package `django-tasks` before Django 6.

Set `"BACKEND": "cronoq.django.Backend"` in `TASKS`. As an installed app, this package adds
`manage.py cronoq_worker`.
"""

from ._backend import Backend
from ._task_options import task_options

__all__ = ["Backend", "task_options"]
