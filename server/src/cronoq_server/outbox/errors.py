"""Why an outbox cannot be used."""


class OutboxError(Exception):
    """The outbox cannot be used now; the message says why."""


class InUse(OutboxError):
    """A claim or a pin keeps this cluster out."""


class Undeletable(OutboxError):
    """Rows are still there after their deletion. The message holds nothing confidential."""

    def __init__(self) -> None:
        super().__init__("a policy or trigger keeps the relay from deleting rows")
