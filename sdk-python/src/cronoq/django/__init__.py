"""A backend for Django's tasks: `django.tasks`, or the package `django-tasks` before Django 6.

Set `"BACKEND": "cronoq.django.Backend"` in `TASKS`. As an installed app, this package adds
`manage.py cronoq_worker`.
"""

from ._backend import Backend

__all__ = ["Backend"]
