"""All shards as one backend: requests are routed as messages, and their owner validates them."""
