"""Dependencies between tasks: planning, linking, resolving and restoring edges."""
