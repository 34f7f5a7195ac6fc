"""The commands that a server runs on each table that a store must have."""

READ_WRITE = ("SELECT", "INSERT", "UPDATE", "DELETE")
PRIVILEGES = {
    "cronoq_schema_version": ("SELECT",),
    "cronoq_identity": ("SELECT", "INSERT"),
    "cronoq_forks": ("SELECT", "INSERT", "UPDATE"),
    "cronoq_leader": ("SELECT", "UPDATE"),
    **{
        f"cronoq_{name}": READ_WRITE
        for name in (
            *("blocks", "buckets", "changes", "declarations", "ends", "figures", "holds"),
            *("journals", "keys", "paused_pools", "resized", "schedules", "segments", "starts"),
            *("tasks", "trees", "tombstones", "children"),
        )
    },
}
