# Adds a secret to compose.yaml. The first start makes it, in a volume of its own or in the directory MUSTER_SECRET_DIR
# of the host. That directory must be an absolute path that the user 65532 owns.
#
#   docker compose -f docker/compose.yaml -f docker/compose.secure.yaml up --wait
x-secured: &secured
  environment:
    MUSTER_SECRET: /secret/secret
  volumes: ["${MUSTER_SECRET_DIR:-secret}:/secret:ro"]
  depends_on:
    secret: {condition: service_completed_successfully}

services:
  secret:
    image: ${MUSTER_IMAGES:-muster}/node:${MUSTER_VERSION:-latest}
    pull_policy: never
    entrypoint: [/muster]
    command: [secret, new, /data/secret, --if-missing]
    environment:
      MUSTER_REGISTRY_ADDRESS: https://registry:8080
    volumes: ["${MUSTER_SECRET_DIR:-secret}:/data"]
    healthcheck: {disable: true}
  registry: *secured
  n1: *secured
  n2: *secured
  n3: *secured
  extra: *secured

volumes:
  secret:
