"""Encodes and decodes payloads, arguments and results."""
