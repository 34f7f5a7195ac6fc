"""Prints a digest of all steps of a random workload per seed, for comparing processes."""

from __future__ import annotations

import hashlib
import sys

import msgspec

from tests.engine.scenarios import SCENARIOS
from tests.engine.workloads import Workload


def digest(seed: int, steps: int) -> str:
    """A digest of all steps that a seed leads to, byte for byte."""
    workload = Workload(seed, checks=False)
    for _ in workload.run(steps):
        pass
    found = hashlib.sha256()
    for taken in workload.world.taken:
        found.update(msgspec.msgpack.encode(taken.step))
    return found.hexdigest()


def digests() -> list[str]:
    """What is compared: some random workloads, and the scenarios."""
    found = [digest(seed, 120) for seed in range(6)]
    for scenario in SCENARIOS.values():
        reported = b"".join(msgspec.msgpack.encode(taken.step) for taken in scenario().taken)
        found.append(hashlib.sha256(reported).hexdigest())
    return found


if __name__ == "__main__":
    sys.stdout.write("\n".join(digests()) + "\n")
