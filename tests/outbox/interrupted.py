"""A server that sends itself a signal at one point of its first batch: POINT SIGNAL CONFIG."""

import os
import signal
import sys

from cronoq_server import cli
from cronoq_server.outbox.database import Database

point, name, config = sys.argv[1:]
read, delete = Database.rows, Database.delete


def _reached(here):
    global point
    if here == point:
        point = None
        os.kill(os.getpid(), signal.Signals[name])


async def _read(*arguments):
    rows = await read(*arguments)
    _reached("read")
    return rows


async def _delete(database, rows):
    _reached("committed")
    await delete(database, rows)


Database.rows, Database.delete = _read, _delete
sys.exit(cli.main(["--config", config]))
