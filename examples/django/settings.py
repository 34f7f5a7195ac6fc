import os
from pathlib import Path

QUEUE_ADDRESS = os.getenv("QUEUE_ADDRESS", "127.0.0.1:7070")
CONSOLE_ADDRESS = os.getenv("CONSOLE_ADDRESS", "127.0.0.1:7071")
TASKS = {"default": {"BACKEND": "cronoq.django.Backend", "OPTIONS": {"ENDPOINT": QUEUE_ADDRESS}}}
INSTALLED_APPS = [
    "cronoq.django",
    "reports",
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
]

# The rest is what any Django project with an admin needs.
BASE_DIR = Path(__file__).resolve().parent
DEBUG = True
SECRET_KEY = "for this example only"
ROOT_URLCONF = "reports.urls"
STATIC_URL = "static/"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "django.template.context_processors.request",
            ]
        },
    }
]
