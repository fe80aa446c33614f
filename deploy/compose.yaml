# Three members on one machine, for development and tests:
#
#     docker compose -f deploy/compose.yaml up --build --wait
#     docker compose -f deploy/compose.yaml exec kvnode-1 kvnode member list
#
# There is no TLS and there are no users, so the client ports are published only on loopback. Any
# container in the members' network can act as a member: see docs/guides/set-up-tls.md.
name: kvnode

x-member: &member
  build:
    context: ..
    dockerfile: deploy/Containerfile
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, kvnode, endpoint, health]
    interval: 10s
    start_period: 30s

x-cluster: &cluster
  KVNODE_DATA_DIR: /var/lib/kvnode
  KVNODE_GATEWAYS: "1"  # the members share one machine
  KVNODE_INITIAL_CLUSTER: kvnode-1=http://kvnode-1:2380,kvnode-2=http://kvnode-2:2380,kvnode-3=http://kvnode-3:2380
  KVNODE_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  KVNODE_LISTEN_PEER_URLS: http://0.0.0.0:2380
  KVNODE_LISTEN_ZMQ_URLS: tcp://0.0.0.0:2382
  KVNODE_ZMQ_INSECURE: "true"

services:
  kvnode-1:
    <<: *member
    environment:
      <<: *cluster
      KVNODE_NAME: kvnode-1
      KVNODE_ADVERTISE_CLIENT_URLS: http://kvnode-1:2379
      KVNODE_INITIAL_ADVERTISE_PEER_URLS: http://kvnode-1:2380
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:2382:2382"]
    volumes: ["data-1:/var/lib/kvnode"]

  kvnode-2:
    <<: *member
    environment:
      <<: *cluster
      KVNODE_NAME: kvnode-2
      KVNODE_ADVERTISE_CLIENT_URLS: http://kvnode-2:2379
      KVNODE_INITIAL_ADVERTISE_PEER_URLS: http://kvnode-2:2380
    ports: ["127.0.0.1:2389:2379", "127.0.0.1:2392:2382"]
    volumes: ["data-2:/var/lib/kvnode"]

  kvnode-3:
    <<: *member
    environment:
      <<: *cluster
      KVNODE_NAME: kvnode-3
      KVNODE_ADVERTISE_CLIENT_URLS: http://kvnode-3:2379
      KVNODE_INITIAL_ADVERTISE_PEER_URLS: http://kvnode-3:2380
    ports: ["127.0.0.1:2399:2379", "127.0.0.1:2402:2382"]
    volumes: ["data-3:/var/lib/kvnode"]

volumes:
  data-1:
  data-2:
  data-3:
