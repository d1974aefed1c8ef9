# Three nodes and an S3 gateway on one machine, for development and tests. It needs the image `kvorum`.
#
#   docker compose up -d                  S3 at http://127.0.0.1:7390
#   docker compose run --rm s3-key        prints the S3 key as environment variables
#   docker compose exec n1 kv status      any other command of kv works the same way
#   docker compose down --volumes         deletes all data
#
# All services share one volume, which also has the key of the certificate authority. A production cluster must not do that.
name: kvorum

x-common: &common
  image: kvorum
  pull_policy: never
  volumes: ["data:/var/lib/kvorum"]
  environment:
    XDG_CONFIG_HOME: /var/lib/kvorum/operator

x-node: &node
  <<: *common
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    init: { condition: service_completed_successfully }
  healthcheck:
    # Exit code 10 means degraded: one node is down, or is catching up. The cluster still serves.
    test: ["CMD-SHELL", "kv status || test $$? = 10"]
    interval: 5s
    timeout: 20s
    start_period: 1m

x-after-nodes: &after-nodes
  n1: { condition: service_healthy }
  n2: { condition: service_healthy }
  n3: { condition: service_healthy }

services:
  init:
    <<: *common
    entrypoint: ["sh", "-ec"]
    command:
      - |
        test -d cluster || kv cluster init --out cluster --node n1=n1:7400 --node n2=n2:7400 --node n3=n3:7400
        test -d gateway || kv cert create gateway --ca cluster/authority --for gateway
        test -d operator/kvorum || kv cert create operator/kvorum --ca cluster/authority

  n1:
    <<: *node
    command: ["node", "start", "cluster/n1"]
  n2:
    <<: *node
    command: ["node", "start", "cluster/n2"]
  n3:
    <<: *node
    command: ["node", "start", "cluster/n3"]

  s3:
    <<: *common
    # Plain HTTP is safe here, because the port is published only on loopback.
    command: ["s3", "--config", "gateway/config.toml", "--listen", "0.0.0.0:7390", "--behind-proxy"]
    ports: ["127.0.0.1:7390:7390"]
    restart: unless-stopped
    stop_grace_period: 30s
    depends_on: *after-nodes

  s3-key:
    <<: *common
    entrypoint: ["sh", "-ec"]
    command:
      - |
        test -s s3.env || kv auth create compose --s3 --bucket '*:read,write,admin' >s3.env
        while read -r line; do echo "$$line"; done <s3.env
    # It runs only on request, so that the key stays out of the logs.
    profiles: ["tools"]
    depends_on: *after-nodes

volumes:
  data:
