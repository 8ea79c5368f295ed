# Three workers with one metasrv, for trying out. Build the image metasrv:dev first: docs/deploy/containers.md.
#
#   docker compose up -d --build
#   docker compose logs --follow worker
#   docker compose up -d --scale worker=5
#   docker compose down --volumes

services:
  worker:
    image: ${FEEDS_IMAGE:-feeds:dev}
    build: .
    deploy: {replicas: 3}
    restart: unless-stopped
    environment:
      DATANODE_METASRV: metasrv:3002
      DATANODE_REGIONS: "8"
    depends_on:
      metasrv: {condition: service_healthy}

  metasrv:
    image: ${METASRV_IMAGE:-metasrv:dev}
    command: ["serve", "--embedded", "/var/lib/datanode/metasrv"]
    environment:
      METASRV_GRPC_ADDR: "[::]:3002"
      # The port is not published, so only this machine and the other containers reach it.
      METASRV_ALLOW_PLAINTEXT: "true"
      METASRV_ADVERTISE_ADDR: metasrv:3002
    healthcheck:
      test: ["CMD", "metasrv", "health", "--ready"]
      interval: 1s
      retries: 60
    # The image's user owns this directory.
    volumes: ["metasrv:/var/lib/datanode"]

volumes:
  metasrv: {}
