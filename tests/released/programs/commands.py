"""Runs the commands of release 0.3.0 as a script would. Frozen: see ../test_programs.py."""

import contextlib
import io
import json
import shlex
import sys
from importlib.metadata import entry_points
from pathlib import Path

COMMANDS = entry_points(group="console_scripts")


def run(line, code=0, stdin=""):
    """Calls the installed entry point, which saves starting an interpreter for each line."""
    sys.argv = shlex.split(line)
    Path("stdin").write_text(stdin)
    with open("stdin") as sys.stdin, contextlib.redirect_stdout(io.StringIO()) as stdout:
        try:
            returned = COMMANDS[sys.argv[0]].load()()
        except SystemExit as ended:
            returned = ended.code
    assert (returned or 0) == code, (line, returned)
    return stdout.getvalue()


def ask(line):
    return json.loads(run(f"cronoq {line} --json"))


run("cronoq-server --config cronoq.toml --check --store sqlite:other.db --http-addr 127.0.0.1:0")
assert "idle" in run("cronoq-server config --config cronoq.toml")
Path("order.json").write_text('{"count": 2}\n')
task = run(
    "cronoq submit price --file order.json --key a --pool idle --priority high --tag t=1"
    " --label zone=a --resource db=1 --tenant shop --delay 3600 --timeout 30 --attempts 5"
).strip()
detail = ask("get key:a --detail")
assert (detail["task"]["id"], detail["task"]["status"]) == (task, "scheduled")
assert (detail["spec"]["payload"], detail["spec"]["retry"]["max_attempts"]) == ({"count": 2}, 5)
lines = '{"kind": "x", "deps": ["key:a"], "priority": "low", "payload": 1}\n{"pool": "no"}\n'
assert run("cronoq submit -", 1, lines) == "1 submitted, 1 refused\n"
table = run("cronoq list --pool idle --tag t=1 --limit 5 --oldest").splitlines()
assert table[1].split()[:5] == [task, "scheduled", "price", "idle", "a"]
assert ask("cancel --kind price --yes") == {"matched": 1, "changed": 1}
assert run(f"cronoq wait {task} --timeout 30", 1).startswith("cancelled")
assert ask("watch key:a --count 1")["status"] == "cancelled"
assert ask("retry key:a") == {"changed": True}
run("cronoq output key:none", 3)
run("cronoq workers --token not-a-token-of-this-server", 4)
run("cronoq schedules put s @yearly echo tick --tz Europe/Berlin --overlap allow --catch-up none")
assert ask("schedules backfill s 2020-06-01 2022-06-01 --dry-run") == {"created": 2}
run("cronoq pools pause idle")
run("cronoq resources set db --permits 5")
snapshot = ask("snapshot")
assert [pool["name"] for pool in snapshot["pools"] if pool["paused"]] == ["idle"]
assert [one["permits"] for one in snapshot["resources"] if one["name"] == "db"] == [5]
print("done")
