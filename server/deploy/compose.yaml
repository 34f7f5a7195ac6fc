# PostgreSQL and one server on it. A standby would need a load balancer; see docs/stores.md.
#
#   export POSTGRES_PASSWORD=… CRONOQ_ADMIN_TOKEN=… CRONOQ_WORKER_TOKEN=…    tokens: 16 characters or more
#   docker compose -f server/deploy/compose.yaml up --build
#
# Clients and workers on this machine: localhost:7070. Ports are bound to loopback,
# since tokens travel unencrypted without [server.tls].

name: cronoq

services:
  server:
    build:
      context: ../..
      dockerfile: server/deploy/Dockerfile
    image: cronoq-server
    restart: unless-stopped
    depends_on:
      database:
        condition: service_healthy
    environment:
      DATABASE_URL: postgresql://cronoq@database/cronoq
      PGPASSWORD: ${POSTGRES_PASSWORD:?set it}
      CRONOQ_ADMIN_TOKEN: ${CRONOQ_ADMIN_TOKEN:?set it}
      CRONOQ_WORKER_TOKEN: ${CRONOQ_WORKER_TOKEN:?set it}
    volumes:
      - ./compose.toml:/etc/cronoq/cronoq.toml:ro
    read_only: true
    tmpfs:
      - /tmp
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Longer than server.shutdown_grace_s, so that running attempts can report.
    stop_grace_period: 45s
    ports: ["127.0.0.1:7070:7070", "127.0.0.1:7071:7071"]

  database:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: cronoq
      POSTGRES_DB: cronoq
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it}
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "--username=cronoq", "--dbname=cronoq"]
      interval: 2s
      timeout: 2s
      retries: 30
    security_opt: ["no-new-privileges:true"]

volumes:
  database:
