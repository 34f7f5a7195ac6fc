package example;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.grpc.*;
import io.grpc.stub.MetadataUtils;
import java.io.IOException;
import java.net.URI;

/** The address of a server. */
record Endpoint(boolean tls, String host, int port) {
  /** Returns the configured endpoint (RR-01). */
  static Endpoint of(Options options) {
    boolean tls = options.tlsCa != null || options.tlsCert != null;
    String scheme = options.endpoint.contains("://") ? "" : tls ? "https://" : "http://";
    Endpoint endpoint = parse(scheme + options.endpoint, 7070, 7070);
    if (tls && !endpoint.tls) throw new IllegalArgumentException("TLS settings need https");
    return endpoint;
  }

  /** Accepts a scheme, a host and a port, and nothing else (RR-13). */
  static Endpoint parse(String url, int httpPort, int httpsPort) {
    URI uri = URI.create(url);
    if (!url.matches("(?i)https?://[^/?#@]+/?") || uri.getHost() == null) {
      throw new IllegalArgumentException("expected http(s)://host[:port]");
    }
    boolean tls = uri.getScheme().equalsIgnoreCase("https");
    int port = uri.getPort() != -1 ? uri.getPort() : tls ? httpsPort : httpPort;
    if (port < 1 || port > 65535) throw new IllegalArgumentException("port out of range");
    return new Endpoint(tls, uri.getHost(), port);
  }

  boolean isLoopback() {
    return host.matches("(?i)localhost|127(\\.\\d+){3}|\\[::1]");
  }

  /** Opens a new connection, and reads the TLS files again for it (RR-20). */
  ManagedChannel open(Options options) throws IOException {
    var secure = TlsChannelCredentials.newBuilder();
    if (options.tlsCa != null) secure.trustManager(options.tlsCa);
    if (options.tlsCert != null) secure.keyManager(options.tlsCert, options.tlsKey);
    var credentials = tls ? secure.build() : InsecureChannelCredentials.create();
    var headers = new Metadata();
    if (options.token != null) headers.put(header("authorization"), "Bearer " + options.token);
    return Grpc.newChannelBuilderForAddress(host, port, credentials)
        .intercept(MetadataUtils.newAttachHeadersInterceptor(headers))
        .keepAliveTime((long) (options.keepaliveInterval * 1000), MILLISECONDS)
        .keepAliveTimeout((long) (options.keepaliveTimeout * 1000), MILLISECONDS)
        .maxInboundMessageSize(Integer.MAX_VALUE) // The server sets the limit.
        .disableRetry()
        .build();
  }

  static Metadata.Key<String> header(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  @Override
  public String toString() {
    return (tls ? "https://" : "http://") + host + ":" + port;
  }
}
