"""The app's configuration."""

from django.apps import AppConfig


class CronoqConfig(AppConfig):
    """Sets a label that no other app has."""

    name = "cronoq.django"
    label = "cronoq"
