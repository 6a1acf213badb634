# A development cluster on one machine: three nodes behind HAProxy, at http://localhost:4001.
#
#     docker compose -f tools/packaging/container/compose.yml up
#
# This builds the image from source, unless it exists. Add --build after the source has changed. In
# a release archive, build the image first; see `wallaby help docker`.
#
# The nodes share a private network, so they run without a cluster key. They have no users either, so
# publish the port only on loopback.

x-node: &node
  image: wallaby
  # The image is in no registry.
  pull_policy: never
  restart: on-failure

services:
  haproxy:
    image: docker.io/library/haproxy:2.6
    environment:
      WALLABY_FOLLOW_DNS: "yes"
      WALLABY_NODE1: node1:4001
      WALLABY_NODE2: node2:4001
      WALLABY_NODE3: node3:4001
    ports: ["127.0.0.1:4001:4001"]
    volumes: ["../haproxy/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro,z"]
    depends_on:
      node1: {condition: service_healthy}
      node2: {condition: service_healthy}
      node3: {condition: service_healthy}
    restart: on-failure
  node1:
    <<: *node
    # The other nodes use this image too.
    build:
      context: ../../..
      dockerfile: tools/packaging/container/Containerfile
      args: {BINARY: source}
    command: "--node-id 1 --http-addr 0.0.0.0:4001 --http-adv-addr node1:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node1:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3
      --insecure-cluster --auth off /data"
    volumes: ["data1:/data"]
  node2:
    <<: *node
    command: "--node-id 2 --http-addr 0.0.0.0:4001 --http-adv-addr node2:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node2:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3
      --insecure-cluster --auth off /data"
    volumes: ["data2:/data"]
  node3:
    <<: *node
    command: "--node-id 3 --http-addr 0.0.0.0:4001 --http-adv-addr node3:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node3:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3
      --insecure-cluster --auth off /data"
    volumes: ["data3:/data"]

volumes:
  data1:
  data2:
  data3:
