"""Protobuf messages to engine values and back, and the validation of everything that enters."""
