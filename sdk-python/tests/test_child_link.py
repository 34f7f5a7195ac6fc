"""A child process's socket to its parent."""

import concurrent.futures
import logging
import signal
import socket
import threading

from cronoq.worker.processes import _messages as messages
from cronoq.worker.processes._host import Link


def test_a_signal_handler_can_log_while_its_thread_is_sending():
    """Its line follows the interrupted message, which is too long for the socket's buffer."""
    lines = [messages.Log(1, text, logging.INFO) for text in ("x" * 1_000_000, "signalled")]
    number, sender = messages.INTERRUPT_SIGNAL, threading.get_ident()
    parent, child = socket.socketpair()
    child.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16384)

    def read() -> bytes:
        with parent, parent.makefile("rb") as stream:
            first = stream.read(1)
            signal.pthread_kill(sender, number)
            return first + stream.read()

    before = signal.getsignal(number)
    link = Link(child.detach())
    signal.signal(number, lambda *_: link.send(lines[1]))
    try:
        with concurrent.futures.ThreadPoolExecutor() as threads, link._socket:
            received = threads.submit(read)
            link.send(lines[0])
    finally:
        signal.signal(number, before)
    assert list(messages.Decoder().feed(received.result())) == lines
