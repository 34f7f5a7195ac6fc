"""The logging of `cronoq worker`, and programs that configure their own."""

import logging

from cronoq import _default_logging


def test_a_start_hook_replaces_it(monkeypatch):
    """Only its first call does, as in a program without a handler."""
    monkeypatch.setattr(logging, "root", logging.RootLogger(logging.WARNING))
    monkeypatch.setattr(_default_logging, "_handlers", [])
    _default_logging.configure("INFO", "%(message)s")
    first, second = logging.NullHandler(), logging.NullHandler()
    library = compile("logging.basicConfig(level='ERROR')", "site-packages/noisy.py", "exec")
    with _default_logging.replaceable(test_a_start_hook_replaces_it):
        exec(library, {"logging": logging})
        logging.basicConfig(handlers=[first])
        logging.basicConfig(handlers=[second])
    assert logging.root.handlers == [first]
    assert logging.root.level == logging.INFO
