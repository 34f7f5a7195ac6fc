"""Runs one scenario: sets up its topology, then executes its steps in order.

A step is one verb with its fields. It either acts or waits for a fact. A step that times out fails
the scenario, and the failure shows the step's number and the recent activity.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .certificates import Certificates
from .cluster import Cluster, ShardedCluster
from .fork_server import ForkServer, Spawn
from .languages import Language
from .matcher import abbreviate
from .participant import Participant, ParticipantError
from .proxy import Proxy
from .scenario import Scenario
from .scripted_server import Exchange, ExchangeEnded, Peer, server_credentials

Step = Callable[["Runner", Any, Mapping[str, Any]], Awaitable[None]]

SERVER = "server"
SET_UP_S = 120.0
NESTED = re.compile(r"\{[^{}]*\{")
REFERENCE = re.compile(r"\{([a-z_][a-z_0-9.\-]*)\}")


class Failure(Exception):
    """What was observed is not what the scenario expects."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What all scenarios of a run share.

    Attributes:
        languages: The participants, by name.
        levels: The levels that each participant declares.
        certificates: For TLS.
        environment: Besides this process's own, for participants.
        fork_servers: Faster ways to start a process, by language or `SERVER`.
    """

    languages: Mapping[str, Language]
    certificates: Certificates
    environment: Mapping[str, str] = field(default_factory=dict)
    fork_servers: Mapping[str, ForkServer] = field(default_factory=dict)
    levels: dict[str, frozenset[str]] = field(default_factory=dict)

    def new_participant(self, name: str) -> Participant:
        """Returns a language's participant, not yet started."""
        language = self.languages[name]
        environment = {**self.environment, **language.environment}
        return Participant(language.run, language.directory, environment, self.spawner(name))

    def spawner(self, name: str) -> Spawn:
        """Returns the function that starts a language's participant, or `SERVER`."""
        forks = self.fork_servers.get(name)
        return forks.spawn if forks else asyncio.create_subprocess_exec


class Runner:
    """Runs one scenario for one language."""

    def __init__(self, scenario: Scenario, language: str, settings: Settings) -> None:
        self.scenario = scenario
        self.language = language
        self.settings = settings
        self.peers: dict[str, Peer] = {}
        self.proxies: dict[str, Proxy] = {}
        self.cluster: Cluster | None = None
        self.participants: dict[str, Participant] = {}
        self.exchanges: dict[str, Exchange] = {}
        self.answers: dict[str, asyncio.Future[dict[str, Any]]] = {}
        self.saved: dict[str, Any] = dict(scenario.variables)
        self.marks: dict[str, float] = {}
        self.tasks: list[asyncio.Task[Any]] = []
        self._stack = contextlib.AsyncExitStack()

    async def run(self, verbs: Mapping[str, Step]) -> None:
        """Runs the scenario.

        Raises:
            Failure: A step failed or timed out.
        """
        async with self._stack:
            try:
                async with asyncio.timeout(SET_UP_S):
                    await self._set_up()
            except TimeoutError as error:
                raise Failure("the topology did not come up") from error
            await self._run(self.scenario.steps, verbs)

    async def _run(
        self, steps: Sequence[Mapping[str, Any]], verbs: Mapping[str, Step], place: str = ""
    ) -> None:
        for number, step in enumerate(steps, 1):
            verb = next(iter(step))
            if verb == "for_each":
                for index, variables in enumerate(step[verb], 1):
                    self.saved.update(variables)
                    await self._run(step["steps"], verbs, f"{place}{number}.{index}.")
                continue
            fields = self.resolve(step)
            argument = fields.pop(verb)
            timeout_s = float(fields.pop("seconds", self.scenario.timeout_s))
            try:
                async with asyncio.timeout(timeout_s):
                    await verbs[verb](self, argument, fields)
            except (Failure, ParticipantError, ExchangeEnded) as error:
                text = f"step {place}{number} ({verb} {abbreviate(argument)}): {error}"
                raise Failure(f"{text}\n{self._recent_activity()}") from error
            except TimeoutError as error:
                text = f"step {place}{number} ({verb} {abbreviate(argument)} {abbreviate(fields)})"
                raise Failure(f"{text}: timed out\n{self._recent_activity()}") from error

    async def _set_up(self) -> None:
        for name, config in self.scenario.peers.items():
            peer = self._make_peer(config)
            self._stack.push_async_callback(peer.stop)
            await peer.start()
            self.peers[name] = peer
        if self.scenario.cluster is not None:
            folder = tempfile.TemporaryDirectory(prefix="cronoq-conformance-")
            self._stack.callback(folder.cleanup)
            config = dict(self.scenario.cluster, spawn=self.settings.spawner(SERVER))
            self.cluster = self._make_cluster(Path(folder.name), config)
            self._stack.push_async_callback(self.cluster.stop)
            await self.cluster.start()
        for name, config in self.scenario.proxies.items():
            proxy = Proxy([self._address(to) for to in config["to"]])
            self._stack.push_async_callback(proxy.stop)
            await proxy.start()
            self.proxies[name] = proxy
        self._stack.push_async_callback(self._tear_down)

    def _make_cluster(self, folder: Path, config: dict[str, Any]) -> Cluster:
        if "shards" not in config:
            return Cluster(folder, **config)
        certificates = self.settings.certificates
        cluster = ShardedCluster(folder, certificates, self.scenario.variant, **config)
        self.proxies.update(cluster.gates)
        return cluster

    def _make_peer(self, config: Mapping[str, Any]) -> Peer:
        variant = config.get("variant", self.scenario.variant)
        credentials = None
        if variant != "plain":
            certificates = self.settings.certificates
            is_foreign = config.get("foreign", False)
            identity = certificates.foreign_server if is_foreign else certificates.server
            credentials = server_credentials(
                identity.cert.read_bytes(),
                identity.key.read_bytes(),
                certificates.trusted.ca.read_bytes() if variant == "mtls" else None,
            )
        host = config.get("host", "127.0.0.1")
        return Peer(
            host,
            credentials=credentials,
            is_old=config.get("old", False),
            knows=config.get("knows", ()),
        )

    def _address(self, name: str) -> tuple[str, int]:
        if name in self.peers:
            return ("127.0.0.1", self.peers[name].port)
        assert self.cluster is not None
        return ("127.0.0.1", self.cluster.named[name].port)

    async def _tear_down(self) -> None:
        for participant in self.participants.values():
            await participant.close()
        for answer in self.answers.values():
            answer.cancel()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def participant(self, name: str = "it", language: str | None = None) -> Participant:
        """Returns a participant, started when it is first asked for."""
        found = self.participants.get(name)
        if found is None:
            found = self.settings.new_participant(language or self.language)
            self.participants[name] = found
            await found.start()
        return found

    # --- references -------------------------------------------------------------------------------

    def resolve(self, value: Any) -> Any:
        """Returns a value with its references replaced: {a} an endpoint, {t.task_id} an answer."""
        if isinstance(value, str):
            whole = REFERENCE.fullmatch(value)
            if whole is not None:
                found = self._find(whole[1])
                return value if found is None else self.resolve_again(found)
            replaced = REFERENCE.sub(self._text, value)
            # What was inside a reference is in its place now.
            is_nested = replaced != value and NESTED.search(value) is not None
            return self.resolve(replaced) if is_nested else replaced
        if isinstance(value, Mapping):
            return {key: self.resolve(each) for key, each in value.items()}
        if isinstance(value, list):
            return [self.resolve(each) for each in value]
        return value

    def resolve_again(self, found: Any) -> Any:
        """Variables of a case may hold references themselves."""
        is_text = isinstance(found, str) and REFERENCE.search(found) is not None
        return self.resolve(found) if is_text or isinstance(found, Mapping | list) else found

    def _text(self, match: re.Match[str]) -> str:
        found = self._find(match[1])
        return match[0] if found is None else str(found)

    def _find(self, path: str) -> Any:
        head, _, rest = path.partition(".")
        if head in self.peers:
            return self._of_peer(self.peers[head], rest)
        if head in self.proxies:
            proxy = self.proxies[head]
            scheme = "http" if self.scenario.variant == "plain" else "https"
            found = {"": proxy.endpoint, "url": f"{scheme}://{proxy.endpoint}", "port": proxy.port}
            return found[rest]
        if head == "cluster" and self.cluster is not None:
            return self.cluster.endpoint
        if self.cluster is not None and head in self.cluster.named:
            return f"127.0.0.1:{self.cluster.named[head].port}"
        if head == "certs":
            return self._certificate(rest)
        if head not in self.saved:
            return None
        value = self.saved[head]
        for part in filter(None, rest.split(".")):
            value = value[int(part)] if isinstance(value, list) else value[part]
        return value

    def _of_peer(self, peer: Peer, part: str) -> Any:
        if part == "overflowing_port":  # Truncated to 16 bits, it is still the peer's own.
            return peer.port + 2**16
        return {"": peer.endpoint, "url": peer.url, "port": peer.port}[part]

    def _certificate(self, name: str) -> str:
        certificates = self.settings.certificates
        return str(
            {
                "ca": certificates.trusted.ca,
                "foreign_ca": certificates.foreign.ca,
                "cert": certificates.client.cert,
                "key": certificates.client.key,
                "foreign_cert": certificates.foreign_client.cert,
                "foreign_key": certificates.foreign_client.key,
            }[name]
        )

    def credentials(self) -> Mapping[str, str]:
        """Returns the options with which servers of a sharded cluster know callers."""
        return self.cluster.credentials if isinstance(self.cluster, ShardedCluster) else {}

    def tls_options(self) -> dict[str, str]:
        """Returns the TLS options that a participant needs in this variant."""
        certificates = self.settings.certificates
        if self.scenario.variant == "plain":
            return {}
        options = {"tls_ca": str(certificates.trusted.ca)}
        if self.scenario.variant == "mtls":
            options["tls_cert"] = str(certificates.client.cert)
            options["tls_key"] = str(certificates.client.key)
        return options

    def _recent_activity(self) -> str:
        """Returns the last facts, log lines and messages, for a failure message."""
        lines: list[str] = []
        for name, participant in self.participants.items():
            lines += [f"  {name}: {abbreviate(fact)}" for fact in participant.facts[-12:]]
            lines += [f"  {name} log: {line[:300]}" for line in participant.log[-12:]]
        for name, exchange in self.exchanges.items():
            lines += [f"  {name}: {abbreviate(message)}" for message in exchange.log[-8:]]
        return "\n".join(lines)
