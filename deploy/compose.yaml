# Three nodes without TLS, for development: docker compose -f deploy/compose.yaml up --wait
# No test runs this with Docker: see docs/install.md.
name: verdict

x-node: &node
  build: { context: .., dockerfile: deploy/Dockerfile }
  # The variables are the whole configuration.
  command: [serve, --config, /dev/null]
  restart: unless-stopped
  read_only: true
  healthcheck:
    test: [CMD, verdict, cluster, status]
    interval: 5s
    start_period: 1m

x-configuration: &configuration
  VERDICT_CLUSTER: compose
  VERDICT_INSECURE: "true"
  # So `down --volumes` and `up` give a new cluster.
  VERDICT_FORM_WHEN_EMPTY: "true"
  VERDICT_DATA: /var/lib/verdict/data
  VERDICT_LISTEN: 0.0.0.0:7401
  VERDICT_HTTP: 0.0.0.0:7480
  VERDICT_NODES__1: node-1:7401
  VERDICT_NODES__2: node-2:7401
  VERDICT_NODES__3: node-3:7401

services:
  node-1:
    <<: *node
    environment: { <<: *configuration, VERDICT_NODE: "1", VERDICT_HTTP_HOSTS: "node-1,${COMPOSE_PROJECT_NAME}-node-1-1" }
    ports: ["127.0.0.1:7401:7401", "127.0.0.1:7481:7480"]
    volumes: ["data-1:/var/lib/verdict"]
  node-2:
    <<: *node
    environment: { <<: *configuration, VERDICT_NODE: "2", VERDICT_HTTP_HOSTS: "node-2,${COMPOSE_PROJECT_NAME}-node-2-1" }
    ports: ["127.0.0.1:7402:7401", "127.0.0.1:7482:7480"]
    volumes: ["data-2:/var/lib/verdict"]
  node-3:
    <<: *node
    environment: { <<: *configuration, VERDICT_NODE: "3", VERDICT_HTTP_HOSTS: "node-3,${COMPOSE_PROJECT_NAME}-node-3-1" }
    ports: ["127.0.0.1:7403:7401", "127.0.0.1:7483:7480"]
    volumes: ["data-3:/var/lib/verdict"]

volumes:
  data-1:
  data-2:
  data-3:
