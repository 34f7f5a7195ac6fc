"""A Django project with Celery and Sentry, laid out as their manuals describe."""

from .celery import app as celery_app

__all__ = ["celery_app"]
