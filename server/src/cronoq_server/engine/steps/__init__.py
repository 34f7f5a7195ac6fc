"""Durable steps: journals, waits, signals, subtasks, compensation and restarts."""
