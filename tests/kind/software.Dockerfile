# The image of `isthmus kind --software-image`. It is built without a context; the stories supply all configuration.
FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
        redis-server redis-sentinel postgresql nginx-light socat curl bind9-dnsutils netcat-openbsd python3-minimal procps \
    && rm -rf /var/lib/apt/lists/*
