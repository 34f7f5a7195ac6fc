"""The errors that end the demo early."""


class DemoError(Exception):
    """Something is not as it should be; the message says what."""


class ProcessEnded(DemoError):
    """A process ended that nobody stopped."""
