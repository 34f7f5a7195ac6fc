"""Builds the packages and checks them.

    python -m tools.release package      builds them into dist
    python -m tools.release install      builds them elsewhere and runs the install commands
    python -m tools.release check        builds into dist, with SBOMs, and installs in isolation

Each takes the names of packages; the default is all of them.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tools.quickstart import ROOT
from tools.release import install, packages
from tools.release.bill import PAGE, page, refused, write_bills
from tools.release.components import everything
from tools.release.places import Failed
from tools.release.versions import version

LANGUAGES = tuple(install.SECTIONS)
DIST = ROOT / "dist"


def check_components(stated: str, *, write: bool) -> None:
    """Write the bills, and hold licences and their page to what they should be.

    Raises:
        Failed: A licence may not be here, or the page is not current.
    """
    components = everything()
    for path in write_bills(DIST, stated, components):
        print(f"wrote {path.relative_to(ROOT)}")
    lines = refused(components)
    if lines:
        raise Failed("licences that may not be here:\n  " + "\n  ".join(lines))
    text = page(components, f"{sys.version_info.major}.{sys.version_info.minor}")
    if write:
        PAGE.write_text(text, encoding="utf-8")
    elif not PAGE.exists() or PAGE.read_text(encoding="utf-8") != text:
        raise Failed(f"{PAGE.relative_to(ROOT)} is not current: run this with --write")


def main(arguments: Sequence[str]) -> int:
    """Check, and return the exit code."""
    parser = argparse.ArgumentParser(prog="tools.release")
    parser.add_argument("step", choices=["package", "install", "check"])
    parser.add_argument("packages", nargs="*", metavar="PACKAGE", help=", ".join(LANGUAGES))
    parser.add_argument("--write", action="store_true", help="write the page of licences")
    given = parser.parse_intermixed_args(arguments)
    unknown = sorted(set(given.packages) - set(LANGUAGES))
    if unknown:
        parser.error(f"no such package: {', '.join(unknown)} (there are: {', '.join(LANGUAGES)})")
    names = given.packages or LANGUAGES
    try:
        stated = version()
        with tempfile.TemporaryDirectory(prefix="cronoq-release-") as name:
            place = Path(name)
            dist = place / "dist" if given.step == "install" else DIST
            shutil.rmtree(dist, ignore_errors=True)
            dist.mkdir()
            if given.step == "check":
                check_components(stated, write=given.write)
            repo = packages.snapshot(place)
            packages.build(repo, dist, stated, names)
            if given.step != "package":
                install.check(place, repo, dist, names, isolated=given.step == "check")
    except (Failed, ValueError, RuntimeError, FileNotFoundError) as error:
        print(error)
        print(f"{given.step}: failed")
        return 1
    print(f"{given.step}: ok, {stated}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
