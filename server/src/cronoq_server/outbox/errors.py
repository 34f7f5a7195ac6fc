"""Why an outbox cannot be used."""


class OutboxError(Exception):
    """The outbox cannot be used now; the message says why."""


class InUse(OutboxError):
    """A claim or a pin keeps this cluster out."""
