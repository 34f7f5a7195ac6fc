"""A real PgBouncer in front of a test cluster."""

import contextlib
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from tests.ports import free_port
from tools.prerequisites import locate


@contextlib.contextmanager
def pgbouncer(cluster, databases="", **settings):
    """Yields its port; the role `cronoq` may use its admin database. `databases` adds entries."""
    port = free_port()
    settings |= {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": ""}
    settings |= {"auth_type": "trust", "auth_file": "users", "admin_users": "cronoq"}
    with tempfile.TemporaryDirectory(prefix="cronoq-pg-") as name:
        folder = Path(name)
        if cluster.user:
            shutil.chown(folder, cluster.user)
        (folder / "users").write_text('"relay" ""\n"cronoq" ""\n')
        (folder / "ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={cluster.port}\n{databases}\n"
            + "[pgbouncer]\n"
            + "".join(f"{key} = {value}\n" for key, value in settings.items())
        )
        command = *cluster._as_user(), locate("pgbouncer"), "ini"
        with (
            (folder / "log").open("wb") as log,
            subprocess.Popen(command, cwd=folder, stderr=log) as process,
        ):
            try:
                while "process up" not in (logged := (folder / "log").read_text()):
                    assert process.poll() is None, logged
                    time.sleep(0.01)
                yield port
            finally:
                process.kill()
