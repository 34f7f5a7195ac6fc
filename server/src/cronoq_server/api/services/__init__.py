"""The implementations of the calls, as this server's own shard answers them."""
