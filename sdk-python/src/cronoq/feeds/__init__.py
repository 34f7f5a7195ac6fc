"""Internal: reads and writes the logs and live output of tasks."""
