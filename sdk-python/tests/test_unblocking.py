"""Cancelling a native call that blocks a child's main thread."""

import threading

from cronoq.worker.processes._unblocking import call_unblockable, unblock


def test_a_cancel_that_fails_is_logged(caplog):
    """It explains why the child is killed later."""

    def cancel():
        raise OSError("connection refused")

    def call():
        unblock()
        for thread in threading.enumerate():
            if thread.name == "cronoq-unblock":
                thread.join()
        return 7

    assert call_unblockable(call, cancel) == 7
    assert "connection refused" in caplog.text
