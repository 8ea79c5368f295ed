# Build it from the top of the repository, after the image metasrv:dev: docker build -t feeds:dev examples/sidecar
ARG METASRV=metasrv:dev
ARG BASE=python:3.12-slim-bookworm
FROM ${METASRV} AS metasrv

FROM ${BASE}
COPY --from=metasrv /usr/local/bin/datanode /usr/local/bin/
COPY worker.py /app/
USER 65532:65532
ENTRYPOINT ["datanode", "sidecar", "--keyspace", "feeds", "--work", "--addr", "0.0.0.0:7001", "--", "python3", "/app/worker.py"]
