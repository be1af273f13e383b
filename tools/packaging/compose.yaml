# Three nodes on one host, for development. There is no TLS and no login, so the ports are published on 127.0.0.1 only.
# Build the Debian package in target/deb first: see docs/operations/install.md.
#
#   Kafka clients on the host         127.0.0.1:9092
#   Kafka clients in other services   tidelog-1:19092
#   The tidelog command               docker compose exec tidelog-1 tidelog status
#
# To run the tidelog command on the host, add the line "127.0.0.1 tidelog-1 tidelog-2 tidelog-3" to /etc/hosts, because
# the nodes advertise these names. `docker compose down` keeps the data, unless you pass --volumes.
name: tidelog

x-node: &node
  build:
    context: ../../target/deb
    dockerfile: ../../tools/packaging/Containerfile # relative to the context
  # All settings come from the environment.
  command: [serve, --config, /dev/null]
  restart: unless-stopped
  # The default seccomp profile forbids io_uring, so the nodes use blocking system calls. To allow io_uring:
  # security_opt: ["seccomp=seccomp.json"]
  healthcheck:
    test: [CMD, tidelog, health]
    interval: 5s
    start_period: 1m

x-environment: &environment
  TIDELOG_NODE_DATA_DIR: /var/lib/tidelog/data
  # Three empty volumes form a new cluster. In production, that would hide the loss of the volumes.
  TIDELOG_NODE_CREATE: "true"
  TIDELOG_CLUSTER_NAME: tidelog
  TIDELOG_CLUSTER_PARTITIONS: "1"
  TIDELOG_CLUSTER_NODES: >-
    [{ id = 1, address = "tidelog-1:7101" },
    { id = 2, address = "tidelog-2:7102" },
    { id = 3, address = "tidelog-3:7103" }]
  TIDELOG_SECURITY_MODE: plaintext
  TIDELOG_WAL_SEGMENT_SIZE: 16MiB
  TIDELOG_KAFKA_LISTEN: 0.0.0.0:9092
  TIDELOG_KAFKA_ADVERTISE: 127.0.0.1:{9091+id}
  TIDELOG_KAFKA_LISTENERS: '[{ name = "services", listen = "0.0.0.0:19092", advertise = "{host}:19092" }]'
  # The addresses for the tidelog command in the containers.
  TIDELOG_CLUSTER: tidelog-1:7101,tidelog-2:7102,tidelog-3:7103

services:
  tidelog-1:
    <<: *node
    environment: { <<: *environment, TIDELOG_NODE_ID: "1", TIDELOG_NODE_LISTEN: "0.0.0.0:7101" }
    ports: ["127.0.0.1:7101:7101", "127.0.0.1:9092:9092"]
    volumes: ["data-1:/var/lib/tidelog"]
  tidelog-2:
    <<: *node
    environment: { <<: *environment, TIDELOG_NODE_ID: "2", TIDELOG_NODE_LISTEN: "0.0.0.0:7102" }
    ports: ["127.0.0.1:7102:7102", "127.0.0.1:9093:9092"]
    volumes: ["data-2:/var/lib/tidelog"]
  tidelog-3:
    <<: *node
    environment: { <<: *environment, TIDELOG_NODE_ID: "3", TIDELOG_NODE_LISTEN: "0.0.0.0:7103" }
    ports: ["127.0.0.1:7103:7103", "127.0.0.1:9094:9092"]
    volumes: ["data-3:/var/lib/tidelog"]

volumes:
  data-1:
  data-2:
  data-3:
