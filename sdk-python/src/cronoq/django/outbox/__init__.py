"""A Django app whose migration installs the outbox in PostgreSQL."""
