# A cluster of 3 datanodes that share only a bucket, with an S3 server, 3 metasrv replicas and 1 etcd member. Use this file instead of
# compose.yaml, with its own project name:
#
#   docker compose -p metasrv-s3 -f compose.s3.yaml up -d
#   docker compose -p metasrv-s3 -f compose.s3.yaml exec metasrv-1 metactl keyspace create users --hash
#   docker compose -p metasrv-s3 -f compose.s3.yaml exec datanode-1 datanode put --keyspace users ada 1815
#
# Images, ports and the S3 server's keys are in .env. Use this only for trials: the S3 server and etcd are single processes.
# See docs/deploy/key-value-store.md.

x-usual: &usual
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [metasrv]

x-health: &health
  interval: 3s
  timeout: 3s
  retries: 5
  start_period: 30s

x-metasrv: &metasrv
  <<: *usual
  image: ${METASRV_IMAGE}
  command: ["serve"]
  depends_on:
    etcd-1: {condition: service_healthy}
  volumes:
    - ../metasrv.toml:/etc/metasrv/metasrv.toml:ro
  healthcheck:
    <<: *health
    test: ["CMD", "metasrv", "health", "--ready"]
  stop_grace_period: 15s

x-metasrv-environment: &metasrv-environment
  METASRV_CONFIG: /etc/metasrv/metasrv.toml
  # Only this machine and the other containers reach the ports.
  METASRV_ALLOW_PLAINTEXT: "true"
  METASRV_ETCD_ENDPOINTS: http://etcd-1:2379
  METACTL_METASRV: metasrv-1:3002,metasrv-2:3002,metasrv-3:3002

x-datanode: &datanode
  <<: *usual
  image: ${METASRV_IMAGE}
  entrypoint: ["datanode"]
  # The supervisor retries until the S3 server answers.
  command: ["run", "--supervised"]
  depends_on:
    metasrv-1: {condition: service_healthy}
    metasrv-2: {condition: service_healthy}
    metasrv-3: {condition: service_healthy}
  # Fails during an outage of the bucket.
  healthcheck:
    <<: *health
    test: ["CMD", "datanode", "health", "--ready"]
  stop_grace_period: 15s

x-datanode-environment: &datanode-environment
  DATANODE_METASRV: metasrv-1:3002,metasrv-2:3002,metasrv-3:3002
  DATANODE_GRPC_ADDR: "[::]:4001"
  DATANODE_ALLOW_PLAINTEXT: "true"
  DATANODE_DATA: /var/lib/datanode
  DATANODE_STORAGE: s3://metasrv/regions
  DATANODE_STORAGE_ENDPOINT: http://s3:9000
  AWS_ACCESS_KEY_ID: ${S3_ACCESS_KEY}
  AWS_SECRET_ACCESS_KEY: ${S3_SECRET_KEY}

services:
  s3:
    <<: *usual
    image: ${S3_IMAGE}
    entrypoint: ["minio"]
    command: ["server", "--quiet", "--certs-dir", "/tmp/certificates", "/data"]
    # Docker creates this directory in the volume, and MinIO treats each directory there as a bucket.
    working_dir: /data/metasrv
    environment:
      MINIO_ROOT_USER: ${S3_ACCESS_KEY}
      MINIO_ROOT_PASSWORD: ${S3_SECRET_KEY}
      MINIO_UPDATE: "off"
      MINIO_BROWSER: "off"
      HOME: /tmp
    tmpfs: [/tmp]
    volumes: ["s3:/data"]

  etcd-1:
    <<: *usual
    image: ${ETCD_IMAGE}
    command: ["/usr/local/bin/etcd"]
    environment:
      ETCD_NAME: etcd-1
      ETCD_DATA_DIR: /var/lib/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
      ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380
      ETCD_AUTO_COMPACTION_MODE: periodic
      ETCD_AUTO_COMPACTION_RETENTION: 5m
    healthcheck:
      <<: *health
      test: ["CMD", "etcdctl", "--endpoints=http://127.0.0.1:2379", "get", "health"]
    stop_grace_period: 10s
    volumes: ["s3-etcd-1:/var/lib/etcd"]

  metasrv-1:
    <<: *metasrv
    # Only one service builds the image, as in compose.yaml.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      # For --version: export GIT_COMMIT=$(git rev-parse HEAD)
      args: [GIT_COMMIT]
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-1
      METASRV_ADVERTISE_ADDR: metasrv-1:3002
    ports: ["127.0.0.1:${METASRV_PORT_1}:3002", "127.0.0.1:${METASRV_HTTP_PORT_1}:3003"]
  metasrv-2:
    <<: *metasrv
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-2
      METASRV_ADVERTISE_ADDR: metasrv-2:3002
    ports: ["127.0.0.1:${METASRV_PORT_2}:3002", "127.0.0.1:${METASRV_HTTP_PORT_2}:3003"]
  metasrv-3:
    <<: *metasrv
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-3
      METASRV_ADVERTISE_ADDR: metasrv-3:3002
    ports: ["127.0.0.1:${METASRV_PORT_3}:3002", "127.0.0.1:${METASRV_HTTP_PORT_3}:3003"]

  datanode-1:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 1
      DATANODE_HOST: datanode-1
      DATANODE_ADVERTISE_ADDR: datanode-1:4001
    volumes: ["s3-datanode-1:/var/lib/datanode"]
    ports: ["127.0.0.1:${DATANODE_PORT_1}:4001"]
  datanode-2:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 2
      DATANODE_HOST: datanode-2
      DATANODE_ADVERTISE_ADDR: datanode-2:4001
    volumes: ["s3-datanode-2:/var/lib/datanode"]
    ports: ["127.0.0.1:${DATANODE_PORT_2}:4001"]
  datanode-3:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 3
      DATANODE_HOST: datanode-3
      DATANODE_ADVERTISE_ADDR: datanode-3:4001
    volumes: ["s3-datanode-3:/var/lib/datanode"]
    ports: ["127.0.0.1:${DATANODE_PORT_3}:4001"]

  # These start only when named: `up -d datanode-4`. For more, copy one with a new number, and add its volume and port.
  datanode-4:
    <<: *datanode
    profiles: [scale-out]
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 4
      DATANODE_HOST: datanode-4
      DATANODE_ADVERTISE_ADDR: datanode-4:4001
    volumes: ["s3-datanode-4:/var/lib/datanode"]
    ports: ["127.0.0.1:${DATANODE_PORT_4}:4001"]
  datanode-5:
    <<: *datanode
    profiles: [scale-out]
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 5
      DATANODE_HOST: datanode-5
      DATANODE_ADVERTISE_ADDR: datanode-5:4001
    volumes: ["s3-datanode-5:/var/lib/datanode"]
    ports: ["127.0.0.1:${DATANODE_PORT_5}:4001"]

networks:
  metasrv: {}

# These volume names differ from those in compose.yaml, so the two clusters never share data.
volumes:
  s3: {}
  s3-etcd-1: {}
  s3-datanode-1: {}
  s3-datanode-2: {}
  s3-datanode-3: {}
  s3-datanode-4: {}
  s3-datanode-5: {}
