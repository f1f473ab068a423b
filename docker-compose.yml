# Three replicas, a proxy in front of them, and simulated LMCache workers and MP servers:
#
#   docker compose build && docker compose up -d     (or docker-compose)
#   docker compose exec kv-1 kvctrld status
#   docker compose exec kv-1 kvctrld instances --addr http://front:9300    # the MP servers
#   docker compose kill kv-2              # then check the others
#   docker compose --profile monitoring up -d    # also Grafana: http://127.0.0.1:3000
#
# For real engines, remove the fleets, set KVCTRL_ADVERTISE_HOST to the name by which the
# engines reach this host, and PUBLISH to the address that they reach it on. MP servers get
# --coordinator-url http://THAT_ADDRESS:9300.

x-replica: &replica
  image: kvctrld
  restart: unless-stopped
  # A graceful shutdown finishes in-flight requests and transfers leadership; it takes less than 29 s.
  stop_grace_period: 30s
  # This is a liveness check. The proxy has its own checks, and avoids a partitioned replica.
  healthcheck:
    test: ["CMD", "kvctrld", "alive"]
    interval: 2s
    timeout: 5s
    retries: 3
    start_period: 60s
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Shared by all three replicas. Node IDs are generated on the first start and kept in the volume,
# so a replica that has lost its volume rejoins with a new ID.
x-settings: &settings
  KVCTRL_JOIN: http://kv-1:9000,http://kv-2:9000,http://kv-3:9000
  KVCTRL_BOOTSTRAP_EXPECT: "3"
  # The peer port is not authenticated: keep it on this network and never publish it.
  KVCTRL_PEER_ADDR: 0.0.0.0:9400
  KVCTRL_COORDINATOR_PORT: "9300" # for MP servers
  KVCTRL_ADVERTISE_HOST: ${KVCTRL_ADVERTISE_HOST:-front}

x-fleet: &fleet
  image: kvctrld
  restart: unless-stopped
  depends_on:
    front: {condition: service_healthy}
  healthcheck: {disable: true}
  logging: *logging

services:
  kv-1:
    <<: *replica
    build: # The other replicas and the fleets use this image too.
      context: .
      target: kvctrld
      network: ${BUILD_NETWORK:-default}
      args: &args
        GOPROXY: ${GOPROXY:-}
        HTTP_PROXY: ${HTTP_PROXY:-}
        HTTPS_PROXY: ${HTTPS_PROXY:-}
        NO_PROXY: ${NO_PROXY:-}
        COMMIT: ${COMMIT:-unknown}
    hostname: kv-1
    environment: {<<: *settings, KVCTRL_PEER_ADVERTISE: "kv-1:9400", KVCTRL_ADVERTISE_URL: "http://kv-1:9000"}
    volumes: ["kv-1:/data"]
  kv-2:
    <<: *replica
    hostname: kv-2
    environment: {<<: *settings, KVCTRL_PEER_ADVERTISE: "kv-2:9400", KVCTRL_ADVERTISE_URL: "http://kv-2:9000"}
    volumes: ["kv-2:/data"]
  kv-3:
    <<: *replica
    hostname: kv-3
    environment: {<<: *settings, KVCTRL_PEER_ADVERTISE: "kv-3:9400", KVCTRL_ADVERTISE_URL: "http://kv-3:9000"}
    volumes: ["kv-3:/data"]

  front:
    image: kvctrl-front
    build:
      context: .
      target: front
      network: ${BUILD_NETWORK:-default}
      args: *args
    depends_on: [kv-1, kv-2, kv-3] # The replicas stop last, so that the MP servers can deregister.
    restart: unless-stopped
    environment:
      FRONT_RESOLVE: "yes" # a recreated container gets a new address
      FRONT_COORDINATOR_PORT: "9300"
    stop_grace_period: 10s
    healthcheck:
      test: ["CMD", "kvctrld", "alive", "http://127.0.0.1:8404/alive"]
      interval: 2s
      timeout: 5s
      retries: 3
      start_period: 60s
    logging: *logging
    # Authentication is off, so any client that reaches these ports has full access. By default, they
    # are published only on loopback.
    ports:
      - "${PUBLISH:-127.0.0.1}:9000:9000"
      - "${PUBLISH:-127.0.0.1}:8300:8300"
      - "${PUBLISH:-127.0.0.1}:9001:9001"
      - "${PUBLISH:-127.0.0.1}:8400:8400"
      - "${PUBLISH:-127.0.0.1}:8082:8082"
      - "${PUBLISH:-127.0.0.1}:9300:9300"

  # Each simulated fleet has its own IP address, so the proxy assigns each one to a single replica.
  fleet-1:
    <<: *fleet
    command: [simulate, --plugin, --pull, "front:8300", --reply, "front:8400", --instances, "2", --rate, "2", --name, rack-1-, --seed, "1", --prompt, 0..1023,
      --idle-engine, "lmcache_instance_1=1,2,3,4"]
  fleet-2:
    <<: *fleet
    command: [simulate, --plugin, --pull, "front:8300", --reply, "front:8400", --instances, "2", --rate, "2", --name, rack-2-, --seed, "2", --prompt, 5000..6023]
  fleet-3:
    <<: *fleet
    command: [simulate, --plugin, --pull, "front:8300", --reply, "front:8400", --instances, "2", --rate, "2", --name, rack-3-, --seed, "3", --prompt, 9000..10023]
  mp-servers:
    <<: *fleet
    command: [simulate, --plugin, --coordinator, "http://front:9300", --instances, "3", --rate, "2", --prompt, 0..1023]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
    logging: *logging

  # Anonymous read-only access from this host. No admin account is created.
  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/kvctrl.json
    volumes:
      - ./deploy/grafana/datasources.yml:/etc/grafana/provisioning/datasources/kvctrl.yml:ro
      - ./deploy/grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/kvctrl.yml:ro
      - ./deploy/grafana/kvctrl.json:/var/lib/grafana/dashboards/kvctrl.json:ro
    ports: ["127.0.0.1:3000:3000"]
    logging: *logging

volumes:
  prometheus:
  kv-1:
  kv-2:
  kv-3:
