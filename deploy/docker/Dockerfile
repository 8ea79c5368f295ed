# Builds an image with metasrv, metactl and datanode.
#
#   docker build -f deploy/docker/Dockerfile --build-arg GIT_COMMIT=$(git rev-parse HEAD) -t metasrv:dev .
#
# The programs run as a non-root user, need no shell, and do not write to the root file system. The base image needs glibc 2.36 or
# newer and libgcc, and CA certificates if the bucket uses HTTPS. For a shell, pass --build-arg BASE=debian:bookworm-slim.
# Without access to a registry, use deploy/docker/offline.sh. It builds the last stage of this file on a base made from Debian packages.
ARG BUILDER=rust:1.100-bookworm
ARG BASE=gcr.io/distroless/cc-debian13:nonroot

FROM ${BUILDER} AS build
# Cargo features, such as metasrv/otlp,datanode-reference/otlp. See docs/operate/monitoring.md.
ARG FEATURES=
# The commit that --version shows. The build context has no repository.
ARG GIT_COMMIT=
WORKDIR /src
COPY . .
RUN cargo build --locked --release -p metasrv -p datanode-reference --bins --features "$FEATURES" \
    && mkdir -p /out/bin /out/lib/datanode /out/lib/regions \
    && for program in metasrv metactl datanode; do strip -o "/out/bin/$program" "target/release/$program"; done

FROM ${BASE}
LABEL org.opencontainers.image.title="metasrv" \
      org.opencontainers.image.description="A metadata server for sharded storage systems" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /out/bin/ /usr/local/bin/
# Creates the datanode's data and region directories, so that volumes mounted there belong to the image's user.
COPY --from=build --chown=65532:65532 /out/lib/ /var/lib/
USER 65532:65532
EXPOSE 3002 3002/udp 3003 4001
ENTRYPOINT ["/usr/local/bin/metasrv"]
CMD ["serve"]
