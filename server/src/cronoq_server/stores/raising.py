"""The released import path of `cronoq_server.stores.raise_epoch`."""

from cronoq_server.stores.raise_epoch import Marks, raise_store, raised

__all__ = ["Marks", "raise_store", "raised"]
