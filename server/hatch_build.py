"""Build hook: bundles the Python SDK, whose code runs the embedded scheduler's handlers.

The SDK cannot be a declared dependency, because `cronoq` on PyPI is an unrelated project.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class BundleSdk(BuildHookInterface):
    """Copies the SDK to where `cronoq_server.embedded` looks when none is installed."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the SDK of a checkout; a source distribution already contains it."""
        sdk = Path(self.root).parent / "sdk-python" / "src" / "cronoq"
        if version == "editable" or not sdk.is_dir():
            return
        prefix = "src/" if self.target_name == "sdist" else ""
        build_data["force_include"][str(sdk)] = f"{prefix}cronoq_server/_bundled/cronoq"
