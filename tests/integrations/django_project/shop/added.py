"""A module that the previous release lacks."""

import os

from shop.tasks import task

if os.getenv("OLD_RELEASE"):
    raise ModuleNotFoundError(__name__)


@task(takes_context=True)
def attempt(context):
    """Returns the number of its attempt."""
    return context.attempt
