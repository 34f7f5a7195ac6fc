"""Pools and resources, and changes to them at run time."""
