# Adds mutual TLS to the gRPC ports of the replicas and datanodes in compose.yaml. The service `certificates` creates a CA and all
# certificates before the other services start.
#
#   docker compose -f compose.yaml -f compose.tls.yaml up -d
#   docker compose -f compose.yaml -f compose.tls.yaml exec metasrv-1 metactl status
#
# HTTP and the connections to etcd stay unencrypted, because they do not leave this machine. Each `up` issues new certificates from the
# same CA, and the processes load them without a restart.

x-metasrv-tls: &metasrv-tls
  METASRV_ALLOW_PLAINTEXT: "false"
  METASRV_TLS_CA: /etc/metasrv/tls/ca.pem
  METASRV_TLS_CERTIFICATE: /etc/metasrv/tls/replica.pem
  METASRV_TLS_KEY: /etc/metasrv/tls/replica.key
  METASRV_TLS_HTTP: "off"
  # For metactl in the container.
  METACTL_TLS_CA: /etc/metasrv/tls/ca.pem
  METACTL_TLS_CERTIFICATE: /etc/metasrv/tls/admin.pem
  METACTL_TLS_KEY: /etc/metasrv/tls/admin.key

x-metasrv: &metasrv
  depends_on: &after-certificates
    certificates: {condition: service_completed_successfully}
  environment: *metasrv-tls
  volumes: ["certificates:/etc/metasrv/tls:ro"]

# The datanodes' volume has neither the CA's key nor an operator's.
x-datanode: &datanode
  depends_on: *after-certificates
  volumes: ["datanode-certificates:/etc/datanode/tls:ro"]

x-datanode-tls: &datanode-tls
  DATANODE_ALLOW_PLAINTEXT: "false"
  DATANODE_TLS_CA: /etc/datanode/tls/ca.pem

services:
  certificates:
    image: ${METASRV_IMAGE}
    restart: "no"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    network_mode: none
    entrypoint: ["metactl"]
    command:
      - cert
      - dev
      # The image's user owns these two directories, so it also owns the volumes that are mounted there.
      - --directory=/var/lib/datanode
      - --datanode-directory=/var/lib/regions
      - --hosts=localhost,127.0.0.1,metasrv-1,metasrv-2,metasrv-3,datanode-1,datanode-2,datanode-3,datanode-4,datanode-5
      - --nodes=1,2,3,4,5
    volumes: ["certificates:/var/lib/datanode", "datanode-certificates:/var/lib/regions"]

  metasrv-1:
    <<: *metasrv
  metasrv-2:
    <<: *metasrv
  metasrv-3:
    <<: *metasrv

  datanode-1:
    <<: *datanode
    environment:
      <<: *datanode-tls
      DATANODE_TLS_CERTIFICATE: /etc/datanode/tls/datanode-1.pem
      DATANODE_TLS_KEY: /etc/datanode/tls/datanode-1.key
  datanode-2:
    <<: *datanode
    environment:
      <<: *datanode-tls
      DATANODE_TLS_CERTIFICATE: /etc/datanode/tls/datanode-2.pem
      DATANODE_TLS_KEY: /etc/datanode/tls/datanode-2.key
  datanode-3:
    <<: *datanode
    environment:
      <<: *datanode-tls
      DATANODE_TLS_CERTIFICATE: /etc/datanode/tls/datanode-3.pem
      DATANODE_TLS_KEY: /etc/datanode/tls/datanode-3.key
  datanode-4:
    <<: *datanode
    environment:
      <<: *datanode-tls
      DATANODE_TLS_CERTIFICATE: /etc/datanode/tls/datanode-4.pem
      DATANODE_TLS_KEY: /etc/datanode/tls/datanode-4.key
  datanode-5:
    <<: *datanode
    environment:
      <<: *datanode-tls
      DATANODE_TLS_CERTIFICATE: /etc/datanode/tls/datanode-5.pem
      DATANODE_TLS_KEY: /etc/datanode/tls/datanode-5.key

volumes:
  certificates: {}
  datanode-certificates: {}
