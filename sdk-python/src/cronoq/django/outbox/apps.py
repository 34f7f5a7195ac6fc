"""The app's configuration."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Sets a label that no other app has."""

    name = "cronoq.django.outbox"
    label = "cronoq_outbox"
