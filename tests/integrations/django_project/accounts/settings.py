"""The shop with this app, on an empty database."""

import os

from shop import settings as shop

SECRET_KEY, TASKS = shop.SECRET_KEY, shop.TASKS
INSTALLED_APPS = [*shop.INSTALLED_APPS, "accounts"]
DATABASES = {
    "default": {**shop.DATABASES["default"], "NAME": os.environ["DATABASE"]},
    "lite": shop.DATABASES["lite"],
}
