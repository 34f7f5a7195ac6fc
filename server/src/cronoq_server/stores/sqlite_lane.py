"""The released import path of `cronoq_server.stores.sqlite.thread`."""

from cronoq_server.stores.sqlite.thread import DbThread as Lane
from cronoq_server.stores.sqlite.thread import transaction

__all__ = ["Lane", "transaction"]
