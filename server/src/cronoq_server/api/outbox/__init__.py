"""Outboxes in the API: admission of their rows, and their keys in calls."""
