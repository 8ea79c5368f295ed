# A whole cluster on one machine: 3 etcd members, 3 metasrv replicas and 3 reference datanodes.
#
#   docker compose up -d                       docker compose --profile observe up -d     with Prometheus and Grafana
#   metactl --metasrv 127.0.0.1:3002,127.0.0.1:3012,127.0.0.1:3022 status
#   docker compose exec metasrv-1 metactl status
#   docker compose up -d datanode-4            adds a datanode, which metasrv fills
#
# This file works with Compose v2 and docker-compose 1.29. Images and ports are in .env, and the replicas' settings are in
# ../metasrv.toml. Use it only for trials, because the cluster fails with its one machine. See docs/deploy/containers.md.

# Settings that the etcd, metasrv and datanode containers share.
x-usual: &usual
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  networks: [metasrv]

x-etcd: &etcd
  <<: *usual
  image: ${ETCD_IMAGE}
  # The check reads a key, which need not exist. `endpoint health` would fail while etcd is out of space, and then no replica would
  # start. Members must not depend on each other, because none becomes healthy alone.
  healthcheck:
    test: ["CMD", "etcdctl", "--endpoints=http://127.0.0.1:2379", "get", "health"]
    interval: 3s
    timeout: 3s
    retries: 5
    start_period: 30s
  stop_grace_period: 10s

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /var/lib/etcd
  # etcd treats 0.0.0.0 as all addresses, including IPv6.
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: metasrv
  ETCD_INITIAL_CLUSTER_STATE: new
  # With pre-vote, a member that returns from a network partition does not force an election.
  ETCD_PRE_VOTE: "true"
  # Without compaction, etcd's history grows until it reaches the quota, and then etcd refuses writes. See docs/deploy/etcd.md.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 5m
  ETCD_QUOTA_BACKEND_BYTES: "8589934592"

x-metasrv: &metasrv
  <<: *usual
  image: ${METASRV_IMAGE}
  command: ["serve"]
  depends_on: &needs-etcd
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}
  volumes:
    - ../metasrv.toml:/etc/metasrv/metasrv.toml:ro
  # Datanodes wait for this check, so they start once there is a leader. A standby is ready when it knows the leader.
  healthcheck:
    test: ["CMD", "metasrv", "health", "--ready"]
    interval: 3s
    timeout: 3s
    retries: 5
    start_period: 30s
  # A replica hands over leadership and exits within 10 s.
  stop_grace_period: 15s

x-metasrv-environment: &metasrv-environment
  METASRV_CONFIG: /etc/metasrv/metasrv.toml
  # Only this machine and the other containers reach the ports.
  METASRV_ALLOW_PLAINTEXT: "true"
  METASRV_ETCD_ENDPOINTS: http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
  # For metactl in the container.
  METACTL_METASRV: metasrv-1:3002,metasrv-2:3002,metasrv-3:3002

x-datanode: &datanode
  <<: *usual
  image: ${METASRV_IMAGE}
  entrypoint: ["datanode"]
  command: ["run", "--supervised"]
  depends_on:
    metasrv-1: {condition: service_healthy}
    metasrv-2: {condition: service_healthy}
    metasrv-3: {condition: service_healthy}
  # Healthy once its followers are warm. Wait for that before you restart the next datanode.
  healthcheck:
    test: ["CMD", "datanode", "health", "--ready"]
    interval: 3s
    timeout: 3s
    retries: 5
    start_period: 30s
  # On SIGTERM, a datanode spends up to 8 s handing over its regions.
  stop_grace_period: 15s

x-datanode-environment: &datanode-environment
  DATANODE_METASRV: metasrv-1:3002,metasrv-2:3002,metasrv-3:3002
  DATANODE_GRPC_ADDR: "[::]:4001"
  DATANODE_ALLOW_PLAINTEXT: "true"
  DATANODE_DATA: /var/lib/datanode
  # All datanodes share this volume, so that any of them can open any region.
  DATANODE_SHARED: /var/lib/regions

services:
  etcd-1:
    <<: *etcd
    command: ["/usr/local/bin/etcd"]
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
    volumes: ["etcd-1:/var/lib/etcd"]
  etcd-2:
    <<: *etcd
    command: ["/usr/local/bin/etcd"]
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
    volumes: ["etcd-2:/var/lib/etcd"]
  etcd-3:
    <<: *etcd
    command: ["/usr/local/bin/etcd"]
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-3:2380
    volumes: ["etcd-3:/var/lib/etcd"]

  metasrv-1:
    <<: *metasrv
    # Only this service builds the image, because concurrent builds of one image conflict. Keep it before the other services that use the
    # image: docker-compose 1.29 processes them in file order.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      # For --version: export GIT_COMMIT=$(git rev-parse HEAD)
      args: [GIT_COMMIT]
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-1
      METASRV_ADVERTISE_ADDR: metasrv-1:3002
    ports: ["127.0.0.1:${METASRV_PORT_1}:3002", "127.0.0.1:${METASRV_HTTP_PORT_1}:3003", "127.0.0.1:${METASRV_PORT_1}:3002/udp"]
  metasrv-2:
    <<: *metasrv
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-2
      METASRV_ADVERTISE_ADDR: metasrv-2:3002
    ports: ["127.0.0.1:${METASRV_PORT_2}:3002", "127.0.0.1:${METASRV_HTTP_PORT_2}:3003", "127.0.0.1:${METASRV_PORT_2}:3002/udp"]
  metasrv-3:
    <<: *metasrv
    environment:
      <<: *metasrv-environment
      METASRV_NAME: metasrv-3
      METASRV_ADVERTISE_ADDR: metasrv-3:3002
    ports: ["127.0.0.1:${METASRV_PORT_3}:3002", "127.0.0.1:${METASRV_HTTP_PORT_3}:3003", "127.0.0.1:${METASRV_PORT_3}:3002/udp"]

  datanode-1:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 1
      DATANODE_HOST: datanode-1
      DATANODE_ADVERTISE_ADDR: datanode-1:4001
    volumes: ["datanode-1:/var/lib/datanode", "regions:/var/lib/regions"]
    ports: ["127.0.0.1:${DATANODE_PORT_1}:4001"]
  datanode-2:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 2
      DATANODE_HOST: datanode-2
      DATANODE_ADVERTISE_ADDR: datanode-2:4001
    volumes: ["datanode-2:/var/lib/datanode", "regions:/var/lib/regions"]
    ports: ["127.0.0.1:${DATANODE_PORT_2}:4001"]
  datanode-3:
    <<: *datanode
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 3
      DATANODE_HOST: datanode-3
      DATANODE_ADVERTISE_ADDR: datanode-3:4001
    volumes: ["datanode-3:/var/lib/datanode", "regions:/var/lib/regions"]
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
    volumes: ["datanode-4:/var/lib/datanode", "regions:/var/lib/regions"]
    ports: ["127.0.0.1:${DATANODE_PORT_4}:4001"]
  datanode-5:
    <<: *datanode
    profiles: [scale-out]
    environment:
      <<: *datanode-environment
      DATANODE_NODE_ID: 5
      DATANODE_HOST: datanode-5
      DATANODE_ADVERTISE_ADDR: datanode-5:4001
    volumes: ["datanode-5:/var/lib/datanode", "regions:/var/lib/regions"]
    ports: ["127.0.0.1:${DATANODE_PORT_5}:4001"]

  prometheus:
    image: ${PROMETHEUS_IMAGE}
    profiles: [observe]
    restart: unless-stopped
    networks: [metasrv]
    command: ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus", "--storage.tsdb.retention.time=7d"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus:/etc/prometheus/rules:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:${PROMETHEUS_PORT}:9090"]
  grafana:
    image: ${GRAFANA_IMAGE}
    profiles: [observe]
    restart: unless-stopped
    networks: [metasrv]
    environment:
      # Anyone who reaches the port can view the dashboards. The port is published only on 127.0.0.1.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ../grafana:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:${GRAFANA_PORT}:3000"]

networks:
  metasrv: {}

volumes:
  etcd-1: {}
  etcd-2: {}
  etcd-3: {}
  datanode-1: {}
  datanode-2: {}
  datanode-3: {}
  datanode-4: {}
  datanode-5: {}
  regions: {}
  prometheus: {}
  grafana: {}
