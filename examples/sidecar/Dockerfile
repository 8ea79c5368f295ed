# Build it from the top of the repository, after the image metasrv:dev: docker build -t feeds:dev examples/sidecar
ARG METASRV=metasrv:dev
ARG BASE=python:3.15-slim-trixie
FROM ${METASRV} AS metasrv

FROM ${BASE}
COPY --from=metasrv /usr/local/bin/datanode /usr/local/bin/
COPY worker.py /app/
USER 65532:65532
# Some base images have another signal, which the sidecar would ignore.
STOPSIGNAL SIGTERM
ENTRYPOINT ["datanode", "sidecar", "--keyspace", "feeds", "--work", "--addr", "[::]:7001", "--", "python3", "/app/worker.py"]
