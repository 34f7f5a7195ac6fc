# The server and nothing else: no compiler, no shell needed, no root, no file written but the store's.
#
#   docker build -f server/deploy/Dockerfile -t cronoq-server .      from the root of the repository
#   docker run --read-only --tmpfs /tmp -v cronoq:/var/lib/cronoq \
#     -v ./cronoq.toml:/etc/cronoq/cronoq.toml:ro -p 7070:7070 -p 7071:7071 cronoq-server
#
# Pin both images by digest where builds have to be repeatable.

FROM python:3.15-slim AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
RUN python -m venv /opt/cronoq
COPY server/ /src/server/
COPY sdk-python/src/ /src/sdk-python/src/
RUN /opt/cronoq/bin/pip install /src/server \
    && find /opt/cronoq -name __pycache__ -prune -exec rm -r {} + \
    && /opt/cronoq/bin/python -m compileall -q /opt/cronoq/lib

FROM python:3.15-slim
LABEL org.opencontainers.image.title="cronoq-server" \
      org.opencontainers.image.licenses="Apache-2.0"
RUN groupadd --system --gid 10001 cronoq \
    && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/cronoq --no-create-home \
       --shell /usr/sbin/nologin cronoq \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/cronoq
COPY --from=build /opt/cronoq /opt/cronoq
ENV PATH=/opt/cronoq/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
WORKDIR /var/lib/cronoq
VOLUME /var/lib/cronoq
EXPOSE 7070 7071 7072

# Beyond loopback the server asks for credentials: mount a cronoq.toml with [auth] that sets
# server.metrics_addr to port 7072, which the check below asks as well as Prometheus does.
# It asks whether the process lives, not whether it leads: standbys must not be restarted.
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["python", "-c", "import urllib.request as u; u.build_opener(u.ProxyHandler({})).open('http://127.0.0.1:7072/healthz', timeout=2)"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["cronoq-server"]
CMD ["--config", "/etc/cronoq/cronoq.toml"]
