# Three replicas with mutual TLS on one machine, and the console behind a password. README.md has the commands that
# create `certs` and `.env`.
name: synod

x-replica: &replica
  image: synod:0.1.0
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-environment: &environment
  SYNOD_CLUSTER: shop
  SYNOD_PEERS: 1=synod-1:7401,2=synod-2:7401,3=synod-3:7401
  SYNOD_LISTEN: 0.0.0.0:7401
  SYNOD_METRICS_LISTEN: 0.0.0.0:7501
  SYNOD_DATA: /var/lib/synod
  SYNOD_TLS_DIR: /etc/synod/tls
  # In the mounted directory, because a file that is mounted alone does not change when an editor replaces it.
  SYNOD_ROLES: /etc/synod/tls/roles.toml

services:
  synod-1:
    <<: *replica
    environment:
      <<: *environment
      SYNOD_REPLICA: "1"
    ports: ["127.0.0.1:7401:7401", "127.0.0.1:7501:7501"]
    volumes: ["data-1:/var/lib/synod", "./certs/replica/main:/etc/synod/tls:ro"]

  synod-2:
    <<: *replica
    environment:
      <<: *environment
      SYNOD_REPLICA: "2"
    ports: ["127.0.0.1:7402:7401", "127.0.0.1:7502:7501"]
    volumes: ["data-2:/var/lib/synod", "./certs/replica/main:/etc/synod/tls:ro"]

  synod-3:
    <<: *replica
    environment:
      <<: *environment
      SYNOD_REPLICA: "3"
    ports: ["127.0.0.1:7403:7401", "127.0.0.1:7503:7501"]
    volumes: ["data-3:/var/lib/synod", "./certs/replica/main:/etc/synod/tls:ro"]

  console:
    <<: *replica
    command: [console, --host, 0.0.0.0, --public-url, "http://127.0.0.1:7400", --data, /var/lib/synod]
    environment:
      SYNOD_ENDPOINTS: synod-1:7401,synod-2:7401,synod-3:7401
      SYNOD_TLS_DIR: /etc/synod/tls
      SYNOD_CONSOLE_SECRET: ${SYNOD_CONSOLE_SECRET:?see README.md}
    volumes: ["history:/var/lib/synod", "./certs/read-only/console:/etc/synod/tls:ro"]

  console-proxy:
    image: nginx:1.28-alpine
    restart: unless-stopped
    depends_on: [console]
    environment:
      SYNOD_CONSOLE_SECRET: ${SYNOD_CONSOLE_SECRET:?see README.md}
    ports: ["127.0.0.1:7400:80"]
    volumes: ["./console.nginx.conf:/etc/nginx/templates/default.conf.template:ro", "./certs/htpasswd:/etc/nginx/htpasswd:ro"]

volumes:
  history:
  data-1:
  data-2:
  data-3:
