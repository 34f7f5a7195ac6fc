"""Internal: gRPC connections, calls with retries, and conversion to and from messages."""
