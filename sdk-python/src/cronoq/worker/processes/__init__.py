"""Runs handlers in child processes: `_pool` is the parent's side, `_child` the other."""
