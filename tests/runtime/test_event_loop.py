"""Host name lookups on the server's event loop."""

import asyncio
import socket
import threading

import pytest

from cronoq_server.app import _new_loop


def test_a_silent_name_delays_no_other(monkeypatch):
    """Its lookups share one thread, also if one is cancelled; a failure is not remembered."""
    asked, answer = [], threading.Event()

    def resolve(host, port, **_):
        if host == "localhost":
            ports = (refusing.getsockname()[1], port)
            return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", n)) for n in ports]
        asked.append(host)
        answer.wait()
        raise socket.gaierror(socket.EAI_AGAIN, "silent")

    async def main():
        port = listening.getsockname()[1]
        # Another spelling, so that no name server is asked if the patch is bypassed.
        stuck = [asyncio.create_task(asyncio.open_connection("LOCALHOST", port)) for _ in range(9)]
        try:
            _, writer = await asyncio.open_connection("localhost", port)
            writer.close()
            stuck.pop(0).cancel()
        finally:
            answer.set()
        results = await asyncio.gather(*stuck, return_exceptions=True)
        assert {type(result) for result in results} == {socket.gaierror}
        assert len(asked) == 1
        with pytest.raises(socket.gaierror):
            await asyncio.open_connection("LOCALHOST", port)
        assert len(asked) == 2

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        with asyncio.Runner(loop_factory=_new_loop) as runner:
            runner.run(main())
