"""Durable steps, waits, compensations and restarts, and the state of a running attempt."""

from ._calls import JournalCalls, Step, Wait, Winner

__all__ = ["JournalCalls", "Step", "Wait", "Winner"]
