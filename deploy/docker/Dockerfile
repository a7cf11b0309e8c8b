# Build from the root of the repository: docker build --file deploy/docker/Dockerfile --tag isthmus:0.5.0 .
# To make `isthmus --version` print the commit, add: --build-arg ISTHMUS_COMMIT="$(git rev-parse --short=12 HEAD)"
# For profile-guided optimization, as in published images, add: --build-arg PGO=true
# This file also works without BuildKit, so it uses no cache mounts.

FROM rust:1.100-bookworm AS build
# `isthmus capture` runs nft in Kubernetes pods. Copy nft and its libraries, except glibc, which the final image already has.
RUN apt-get update && apt-get install --yes --no-install-recommends nftables python3 \
    && libraries=/out/usr/lib/$(gcc -print-multiarch) \
    && install -D /usr/sbin/nft /out/usr/sbin/nft \
    && install -d "$libraries" \
    && ldd /usr/sbin/nft | awk '$3 ~ "^/" && $3 !~ "/lib[cm][.]so" { print $3 }' | xargs cp --dereference --target-directory "$libraries"
# Copy the licenses of the Debian packages that these files come from.
RUN find /out -type f -printf '*/%f\n' | xargs dpkg-query --search | sed 's|:.*|/copyright|; s|^|/usr/share/doc/|' | sort --unique \
    | xargs cp --dereference --parents --target-directory /out /usr/share/common-licenses/*GPL-*
WORKDIR /source
COPY . .
ARG ISTHMUS_COMMIT
ARG ISTHMUS_IMAGE=isthmus
ARG PGO=false
RUN if [ "$PGO" = true ]; then \
        rustup component add llvm-tools && deploy/package/optimize && install -D target/optimized/isthmus /out/usr/bin/isthmus; \
    else \
        cargo build --release --locked --package cli && install -D target/release/isthmus /out/usr/bin/isthmus; \
    fi \
    && deploy/package/licenses /out/usr/share/doc/isthmus \
    && rm -rf target \
    && install -d -o 65532 -g 65532 -m 0700 /out/var/lib/isthmus

# This base has glibc and CA certificates but no shell, and runs as the non-root UID 65532.
FROM gcr.io/distroless/cc-debian12:nonroot
ARG ISTHMUS_COMMIT
LABEL org.opencontainers.image.version="0.5.0" org.opencontainers.image.revision="$ISTHMUS_COMMIT"
COPY --from=build /out/ /
# 15012 API, 15013 raft, 15014 HTTP, 15016 federation, 8053 DNS; 15443 gateway; 15001/15006 proxy; 15017 webhook; 15021 probes.
EXPOSE 15012 15013 15014 15016 8053/udp 8053/tcp 15443 15001 15006 15017 15021
VOLUME /var/lib/isthmus
ENTRYPOINT ["/usr/bin/isthmus"]
CMD ["--help"]
