"""The HTTP/JSON gateway: the operations of the server for whoever has no SDK at hand.

Rules a change must keep:

1. A route turns JSON into a request message, calls the `Backend`, and turns the response into
   JSON. Validation beyond the shape, and shard routing, are the same as for gRPC.
2. Callers are identified before their body is read.
3. A caller that goes away ends what it asked for: nothing waits for nobody.
4. The OpenAPI document is drawn from the same table and the same types that serve.
"""
