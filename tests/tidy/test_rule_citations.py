"""Lint: documented rules and tests cite each other. This does not prove that a rule holds."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STORE_ROW = re.compile(r"^\| (ST-\d+) \| (.*) \|$", re.MULTILINE)


def read(*patterns):
    """The concatenated text of the matching files."""
    return "\n".join(path.read_text("utf-8") for one in patterns for path in ROOT.glob(one))


def test_each_engine_rule_is_cited_and_each_citation_is_a_rule():
    """Rule numbers are unique, too."""
    stated = re.findall(r"^\| (EN-\d+) \|", read("docs/internals/engine.md"), re.MULTILINE)
    cited = set(re.findall(r"\bEN-\d+\b", read("tests/engine/test_*.py")))
    assert sorted(cited) == sorted(stated)


def test_each_store_rule_names_tests_that_exist():
    """The list in tests/stores/README.md follows the order of the rules."""
    sources = read("tests/stores/*.py", "server/src/cronoq_server/testing/store_suite/*.py")
    rows = STORE_ROW.findall(read("tests/stores/README.md"))
    named = {rule: set(re.findall(r"`(\w+)`", names)) for rule, names in rows}
    assert list(named) == [rule for rule, _ in STORE_ROW.findall(read("docs/internals/stores.md"))]
    assert all(named.values())
    assert set().union(*named.values()) <= set(re.findall(r"def (test_\w+)", sources))
