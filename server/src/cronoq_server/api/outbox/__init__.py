"""Outboxes in the API: admission of their rows, their keys in calls, and the operators' calls."""
