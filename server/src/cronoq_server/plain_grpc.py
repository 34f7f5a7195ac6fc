"""The factories of `grpc.aio`, without the patches of automatic instrumentation.

OpenTelemetry and Sentry add interceptors that fail for handlers that use `context.write`.
OpenTelemetry's patches do not name what they wrap, so these come from where they are defined.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from grpc.aio import insecure_channel, secure_channel, server
else:
    try:
        from grpc.aio._channel import insecure_channel, secure_channel
        from grpc.aio._server import server
    except ImportError:  # The modules are private, and may move.
        from grpc.aio import insecure_channel, secure_channel, server

__all__ = ["insecure_channel", "secure_channel", "server"]
