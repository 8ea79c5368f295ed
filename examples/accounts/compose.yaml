# Three processes of the example, with one PostgreSQL, one metasrv and one etcd. It is for trying out: the password is made up.
#
#   docker compose up -d
#   docker compose exec metasrv metactl keyspace create accounts --hash --wait
#   curl -X PUT -d 100 127.0.0.1:7001/accounts/ada/deposits/first
#   docker compose kill accounts-1
#   curl 127.0.0.1:7002/accounts/ada
#   docker compose down --volumes

x-accounts: &accounts
  image: ${ACCOUNTS_IMAGE:-accounts:dev}
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    metasrv: {condition: service_healthy}
    postgres: {condition: service_healthy}

x-database: &database postgres://postgres:only-for-trials@postgres/postgres?sslmode=disable

x-health: &health
  interval: 1s
  retries: 60

services:
  accounts-1:
    <<: *accounts
    # One service builds the image for all three.
    build: {context: ../.., dockerfile: examples/accounts/Dockerfile}
    command: ["1", "accounts-1:7000", "metasrv:3002", *database]
    ports: ["127.0.0.1:${ACCOUNTS_PORT_1:-7001}:7000"]
  accounts-2:
    <<: *accounts
    command: ["2", "accounts-2:7000", "metasrv:3002", *database]
    ports: ["127.0.0.1:${ACCOUNTS_PORT_2:-7002}:7000"]
  accounts-3:
    <<: *accounts
    command: ["3", "accounts-3:7000", "metasrv:3002", *database]
    ports: ["127.0.0.1:${ACCOUNTS_PORT_3:-7003}:7000"]

  postgres:
    image: ${POSTGRES_IMAGE:-postgres:15}
    environment: {POSTGRES_PASSWORD: only-for-trials}
    healthcheck:
      <<: *health
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"]
    volumes: ["postgres:/var/lib/postgresql/data"]

  metasrv:
    image: ${METASRV_IMAGE:-metasrv:dev}
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile}
    command: ["serve"]
    environment:
      METASRV_ETCD_ENDPOINTS: http://etcd:2379
      METASRV_GRPC_ADDR: "[::]:3002"
      # The port is not published, so only this machine and the other containers reach it.
      METASRV_ALLOW_PLAINTEXT: "true"
      METASRV_ADVERTISE_ADDR: metasrv:3002
    healthcheck:
      <<: *health
      test: ["CMD", "metasrv", "health", "--ready"]
    depends_on: [etcd]

  etcd:
    image: ${ETCD_IMAGE:-quay.io/coreos/etcd:v3.5.37}
    command: ["/usr/local/bin/etcd"]
    environment:
      ETCD_DATA_DIR: /var/lib/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379
    volumes: ["etcd:/var/lib/etcd"]

volumes:
  postgres: {}
  etcd: {}
