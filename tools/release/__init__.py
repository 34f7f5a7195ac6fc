"""Checks that the release artifacts work on their own."""
