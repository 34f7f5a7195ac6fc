"""`cronoq-server copy-store`: moves a stopped SQLite store to PostgreSQL.

| module | responsibility |
| --- | --- |
| `move` | the order of the steps, which makes an interruption safe |
| `source`, `target` | each side's checks and marks |
| `tasks`, `logs` | copying and verifying, through the interfaces of stores and volumes |
"""

from cronoq_server.store_copy.move import copy_store

__all__ = ["copy_store"]
