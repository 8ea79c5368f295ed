# The image of metasrv, metactl and datanode: three programs, two empty directories, and what the base has.
#
#   docker build -f deploy/docker/Dockerfile --build-arg GIT_COMMIT=$(git rev-parse HEAD) -t metasrv:dev .
#
# No shell is needed, nothing is written to the root file system, and nobody is root. Any base will do that has glibc 2.36
# or newer and libgcc, and CA certificates for a bucket behind HTTPS: --build-arg BASE=debian:bookworm-slim has a shell to look around with.
# Where no registry can be reached, deploy/docker/offline.sh builds the last stage of this file on a base made of Debian
# packages.
ARG BUILDER=rust:1.91-bookworm
ARG BASE=gcr.io/distroless/cc-debian12:nonroot

FROM ${BUILDER} AS build
# Such as metasrv/otlp,datanode/otlp: docs/traces.md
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
# A datanode's own directory, and that of the regions: a volume that is mounted there belongs to the same user.
COPY --from=build --chown=65532:65532 /out/lib/ /var/lib/
USER 65532:65532
EXPOSE 3002 3002/udp 3003 4001
ENTRYPOINT ["/usr/local/bin/metasrv"]
CMD ["serve"]
