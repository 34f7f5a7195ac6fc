"""Bounded memory: what the tables take, payloads left to the store, and the limit on submits."""
