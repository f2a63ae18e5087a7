# A primary with two standbys behind pgbalancer, a small load, Prometheus and Grafana: doc/container.md
name: pgbalancer-demo

services:
  primary:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: demo
    volumes:
      - ./allow-replication.sh:/docker-entrypoint-initdb.d/allow-replication.sh:ro

  standby1: &standby
    image: postgres:17
    user: postgres
    entrypoint: [sh, /standby.sh]
    environment:
      PGPASSWORD: demo
    volumes:
      - ./standby.sh:/standby.sh:ro
  standby2: *standby

  pgbalancer:
    image: pgbalancer
    build:
      context: ../..
      dockerfile: packaging/container/Dockerfile
    environment:
      PGPOOL_PARAMS_PROFILE: recommended
      PGPOOL_PARAMS_PORT: 5432
      PGPOOL_PARAMS_BACKEND_HOSTNAME0: primary
      PGPOOL_PARAMS_BACKEND_HOSTNAME1: standby1
      PGPOOL_PARAMS_BACKEND_HOSTNAME2: standby2
      PGPOOL_PARAMS_SR_CHECK_USER: postgres
      PGPOOL_PARAMS_FAILOVER_BY_SQL: "on"
      PGPOOL_PARAMS_RECOVERY_USER: postgres
      PGPOOL_PARAMS_REST_API_LISTEN_ADDRESSES: "*"
      PGPOOL_PARAMS_REST_API_ALLOWED_HOSTS: pgbalancer
      POSTGRES_USERNAME: postgres
      POSTGRES_PASSWORD: demo
    ports:
      - 127.0.0.1:9999:5432

  load:
    image: postgres:17
    entrypoint: [sh, /load.sh]
    environment:
      PGHOST: pgbalancer
      PGUSER: postgres
      PGPASSWORD: demo
    volumes:
      - ./load.sh:/load.sh:ro

  prometheus:
    image: prom/prometheus
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../alert-rules.yml:/etc/prometheus/alert-rules.yml:ro

  grafana:
    image: grafana/grafana
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/pgbalancer.json
    volumes:
      - ./grafana/datasource.yaml:/etc/grafana/provisioning/datasources/datasource.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/dashboards.yaml:ro
      - ../grafana-dashboard.json:/etc/grafana/provisioning/dashboards/pgbalancer.json:ro
    ports:
      - 127.0.0.1:3000:3000
