# For development in containers: a cluster, an agent, and a PostgreSQL that can prepare. The application on the host uses
#
#   SYNOD_AGENT=tcp://development-token@127.0.0.1:7404
#   DATABASE_URL=postgresql://app:app@127.0.0.1:5432/app
name: synod-dev

services:
  postgres:
    image: postgres:18
    command: [postgres, -c, max_prepared_transactions=100]
    environment: { POSTGRES_USER: app, POSTGRES_PASSWORD: app }
    ports: ["127.0.0.1:5432:5432"]

  synod:
    image: synod:0.1.0
    build: { context: ../.., dockerfile: coordinator/deploy/Dockerfile }
    command: [dev, --database, "postgres://app:app@postgres/app", --listen, "0.0.0.0:7404"]
    environment: { SYNOD_TOKEN: development-token }
    ports: ["127.0.0.1:7404:7404"]
