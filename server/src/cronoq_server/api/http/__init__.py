"""The HTTP/JSON gateway, for callers without an SDK.

Rules a change must keep:

1. A route turns JSON into a request message, calls the `Backend`, and turns the response into
   JSON. Validation beyond the shape, and shard routing, are the same as for gRPC.
2. Callers are identified before their body is read.
3. A request is cancelled when its caller disconnects.
4. The OpenAPI document is generated from the same route table and types that serve requests.
"""
