"""The errors that end the demo early."""


class DemoError(Exception):
    """The demo failed; the message says why."""


class ProcessEnded(DemoError):
    """A process exited unexpectedly."""
