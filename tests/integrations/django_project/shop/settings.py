"""A backend with an outbox, one without, and one whose outbox is no PostgreSQL."""

import django

SECRET_KEY = "test"
DEBUG = USE_TZ = True
TIME_ZONE = "Asia/Tokyo"
FORCE_SCRIPT_NAME = "/shop"
INSTALLED_APPS = ["cronoq.django", "cronoq.django.outbox"]
if django.VERSION < (6,):
    INSTALLED_APPS.append("django_tasks")
_POSTGRES = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "cronoq"}
DATABASES = {
    "default": {**_POSTGRES, "NAME": "postgres", "CONN_MAX_AGE": None},
    "fresh": {**_POSTGRES, "NAME": "template1"},
    "lite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    "manual": {**_POSTGRES, "NAME": "postgres", "AUTOCOMMIT": False, "CONN_MAX_AGE": None},
}
if django.VERSION >= (5, 1):
    _POOLED = {"pool": True, "application_name": "pooled"}
    DATABASES["pooled"] = {**_POSTGRES, "NAME": "postgres", "OPTIONS": _POOLED}
    _CHECKED = {"pool": {"min_size": 10}, "application_name": "checked"}
    DATABASES["checked"] = {**DATABASES["pooled"], "OPTIONS": _CHECKED, "CONN_HEALTH_CHECKS": True}
    DATABASES["single"] = {**DATABASES["pooled"], "OPTIONS": {"pool": {"min_size": 1}}}
_BACKEND = {"BACKEND": "cronoq.django.Backend", "QUEUES": ["default", "idle", "missing"]}
TASKS = {
    "default": {**_BACKEND, "OPTIONS": {"OUTBOX": "default"}},
    "direct": _BACKEND,
    "retrying": {**_BACKEND, "OPTIONS": {"OUTBOX": "lite", "RETRIES": 3, "IMPORT_TIMEOUT": 0.1}},
}
CACHES = {"default": {"BACKEND": "shop.caches.Connected"}}
