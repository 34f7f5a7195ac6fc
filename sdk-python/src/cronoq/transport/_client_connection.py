"""Replaces a client's channel after a fork, new certificates, a standby's answer or an outage."""

from __future__ import annotations

import os
import threading
import time

from cronoq._durations import FOREVER_S
from cronoq._safe_logger import SafeLogger
from cronoq.options import ConnectOptions, seconds

from ._connection import RESOLVE_AFTER_S, CallObserver, Channel, Dialer, client_closed
from ._endpoint import Endpoint
from ._reachability import Reachability

_log = SafeLogger("cronoq.client")

# A connection is this old, in seconds, before a client leaves it because nobody leads there: so it
# makes at most ten in a second while nobody leads anywhere.
LEAVE_AFTER_S = 0.1

# Channels that were open when this process was forked off. They belong to the parent; destroying
# them here would reach into its connections, so they are kept for good.
_inherited: list[Channel] = []


class Connection:
    """A client's way to one server: the channel of this process, made anew when it must be."""

    def __init__(self, options: ConnectOptions, endpoint: Endpoint) -> None:
        self._dialer = Dialer(options)
        self.endpoint = endpoint
        self.reachability = Reachability(_log)
        self.observer: CallObserver | None = None
        self._token = options.token
        self._lock = threading.Lock()
        self._channel: Channel | None = None
        self._pid = 0
        self._certificates: tuple[int, ...] = ()
        self._retired: list[Channel] = []
        self._probe: Channel | None = None  # Among the retired while it is open.
        self._probe_every_s = max(seconds(options.backoff.maximum), RESOLVE_AFTER_S)
        self._connect_timeout_s = min(seconds(options.connect_timeout), FOREVER_S)
        self._is_closed = False

    def channel(self) -> Channel:
        """Returns the channel to use for a call that begins now.

        It is another one after a call whose answer was that the server does not lead.

        Raises:
            ClosedError: The connection was closed; a call that waited to be made again ends so.
            OSError: A certificate file cannot be read.
        """
        if self._pid != os.getpid():
            self._adopt_process()
        channel = self._channel
        if channel is not None and not self.endpoint.is_encrypted:
            return channel
        with self._lock:
            channel = self._renewed()
            problem = self._dialer.certificates.take_problem()
        if problem is not None:  # Outside the lock: a log handler may use this client.
            _log.warning("cannot use the changed TLS files: %s; keeping the connection", problem)
        return channel

    def _adopt_process(self) -> None:
        """The first call in a process: what a parent made, its lock included, is not ours."""
        if self._channel is not None:
            _inherited.append(self._channel)
        _inherited.extend(self._retired)
        self._lock = threading.Lock()
        self._channel = self._probe = None
        self._retired = []
        self._pid = os.getpid()

    def _renewed(self) -> Channel:
        if self._is_closed:
            raise client_closed()
        version = self._dialer.certificates.version()
        if self._channel is not None and (
            version == self._certificates
            or (self._channel.is_connected() and not self._dialer.certificates.are_usable())
        ):
            return self._channel
        try:
            fresh = self._dialer.dial(self.endpoint, self._token, retries=True)
        except OSError:
            if self._channel is None:
                raise
            # The files are being replaced just now; the next call looks again.
            return self._channel
        if self._channel is not None:
            self._close_idle()
            # Calls under way go on there; a later replacement closes it once it is idle.
            self._retired.append(self._channel)
        fresh.reachability = self.reachability
        fresh.observer = self.observer
        self._channel = fresh
        self._channel.on_not_leader = self._leave
        if self.endpoint.is_name:
            fresh.on_unreachable = self._probe_name
            fresh.on_reached = self._end_probe
        self._certificates = version
        return self._channel

    def _probe_name(self, channel: Channel) -> None:
        """Leaves a failing channel once a new one has connected.

        While a name does not resolve, as with a stopped container, gRPC backs off for up to two
        minutes, and no option limits that. Calls stay on the old channel meanwhile: there they
        fail as not executed, whereas a deadline on a connecting one has an unknown outcome.
        """
        with self._lock:
            if channel is not self._channel or channel.is_connected():
                return
            probe = self._probe
            if probe is None or not probe.is_connected():
                is_due = time.monotonic() - (probe or channel).made_at >= self._probe_every_s
                if is_due and (probe is None or probe.is_idle):
                    self._start_probe()
                return
        self._leave(channel)

    def _start_probe(self) -> None:
        self._close_idle()
        try:
            self._probe = self._dialer.dial(self.endpoint, None)
        except OSError:
            return  # Certificate files are being replaced; the next failure tries again.
        self._retired.append(self._probe)
        self._probe.try_connect(self._connect_timeout_s)

    def _end_probe(self, channel: Channel) -> None:
        """Closes the channels that an outage has left: each would connect, and stay connected."""
        if self._probe is None or self._pid != os.getpid():
            return
        with self._lock:
            # A stream may still hand out messages from before the outage.
            if channel is not self._channel or not channel.is_connected():
                return
            probe, self._probe = self._probe, None
            if probe in self._retired:
                self._retired.remove(probe)
                probe.close()
            self._close_idle()

    def _close_idle(self) -> None:
        for retired in [other for other in self._retired if other.is_idle]:
            self._retired.remove(retired)
            retired.close()

    def _leave(self, channel: Channel) -> None:
        """Has the next call dial anew: behind the same address somebody else may lead."""
        with self._lock:
            is_young = time.monotonic() - channel.made_at < LEAVE_AFTER_S
            if channel is not self._channel or is_young:
                return
            self._close_idle()
            self._retired.append(channel)
            self._channel = None

    def close(self) -> None:
        """Ends all calls and connections of this process."""
        self._is_closed = True
        if self._pid != os.getpid():  # It has made no call yet.
            return
        with self._lock:
            channels = [*self._retired]
            if self._channel is not None:
                channels.append(self._channel)
            self._retired, self._channel = [], None
        for channel in channels:
            channel.close(for_good=True)
