"""The gRPC transport: the listener, the servicer and the bidirectional streams."""
