# The image that `isthmus kind up` makes of the running binary. It has the user and paths of deploy/docker/Dockerfile.
FROM debian:__RELEASE__-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates nftables \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o 65532 -g 65532 -m 0700 /var/lib/isthmus
COPY isthmus /usr/bin/isthmus
USER 65532:65532
# Fails if the binary needs a loader or library that this base lacks.
RUN ["/usr/bin/isthmus", "--version"]
VOLUME /var/lib/isthmus
ENTRYPOINT ["/usr/bin/isthmus"]
