# A three-node development cluster on one machine:
#
#     docker compose up
#     curl 'localhost:4001/nodes?pretty'
#
# Build the image from Containerfile first. The nodes share a private network, so they run without
# a cluster key.

x-node: &node
  image: wallaby
  restart: on-failure

services:
  node1:
    <<: *node
    command: "--node-id 1 --http-addr 0.0.0.0:4001 --http-adv-addr node1:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node1:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3 --insecure-cluster /data"
    ports: ["127.0.0.1:4001:4001"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    command: "--node-id 2 --http-addr 0.0.0.0:4001 --http-adv-addr node2:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node2:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3 --insecure-cluster /data"
    ports: ["127.0.0.1:4011:4001"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    command: "--node-id 3 --http-addr 0.0.0.0:4001 --http-adv-addr node3:4001
      --raft-addr 0.0.0.0:4002 --raft-adv-addr node3:4002
      --join node1:4002,node2:4002,node3:4002 --bootstrap-expect 3 --insecure-cluster /data"
    ports: ["127.0.0.1:4021:4001"]
    volumes: ["data3:/data"]

volumes:
  data1:
  data2:
  data3:
