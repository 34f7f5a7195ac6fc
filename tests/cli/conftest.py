"""The fixture that tests of the command line share."""

from tests.cli.test_cli import terminal  # noqa: F401
