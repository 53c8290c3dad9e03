# A registry and three nodes:
#
#   docker compose -f docker/compose.yaml up --build        builds from source
#   docker/build && docker-compose -f docker/compose.yaml up --no-build
#
# n1, n2 and n3 have named volumes. `up --scale extra=4` adds four nodes whose disks go with their containers. Read
# README.md in this directory before you scale down.
#
# Clients may use any of the ports 8050, 8052 and 8054 of this machine. The registry has port 8080. There is no password, so
# only this machine can connect. Change 127.0.0.1 below only in a network that you trust.
x-node: &node
  image: ${MUSTER_IMAGES:-muster}/node:${MUSTER_VERSION:-latest}
  build:
    context: ..
    dockerfile: docker/Dockerfile
    target: node
  # The cluster is bootstrapped once three nodes have registered.
  command: ["-ra", "http://registry:8080", "--bootstrap-expect", "3"]
  environment: &environment
    # Web pages cannot reach the servers by other names. Add the names that your clients use.
    MUSTER_ALLOWED_HOSTS: registry,n1,n2,n3,extra,host.docker.internal
  restart: unless-stopped
  stop_grace_period: 10s
  # The image only checks that the process responds. With this check, `up --wait` and `service_healthy` wait until it serves.
  healthcheck:
    test: ["CMD", "/muster", "status", "ready", "--config", "/dev/null", "--timeout", "2s", "http://127.0.0.1:8050"]

services:
  registry:
    image: ${MUSTER_IMAGES:-muster}/registry:${MUSTER_VERSION:-latest}
    build:
      context: ..
      dockerfile: docker/Dockerfile
      target: registry
    environment: *environment
    healthcheck:
      test: ["CMD", "/muster", "status", "ready", "--config", "/dev/null", "--timeout", "2s", "http://127.0.0.1:8080"]
    restart: unless-stopped
    ports: ["127.0.0.1:${MUSTER_REGISTRY_PORT:-8080}:8080"]
    volumes: ["registry:/data"]

  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:${MUSTER_PORT_1:-8050}:8050"]
    volumes: ["n1:/data"]

  n2:
    <<: *node
    hostname: n2
    ports: ["127.0.0.1:${MUSTER_PORT_2:-8052}:8050"]
    volumes: ["n2:/data"]

  n3:
    <<: *node
    hostname: n3
    ports: ["127.0.0.1:${MUSTER_PORT_3:-8054}:8050"]
    volumes: ["n3:/data"]

  extra:
    <<: *node
    deploy:
      replicas: 0
    # `stop` and `down` end these nodes first, while the others can still take their data.
    depends_on: [n1, n2, n3]
    environment:
      <<: *environment
      MUSTER_LEAVE_ON_STOP: "true"
    # The node stops as soon as others have its data of the ring.
    stop_grace_period: 10m

volumes:
  registry:
  n1:
  n2:
  n3:
