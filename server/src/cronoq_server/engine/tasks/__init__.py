"""The life of a task: admission, readiness, its end, redrives and recovery."""
