version: "3.9"
x-app: &app
  image: shop:${TAG:-1}
  restart: unless-stopped
  environment:
    DATABASE_URL: postgres://postgres:1234@postgres/shop
    API_URL: http://api:9000/v1
    PORT: 8000
    PYTHON: 3.10
services:
  front:
    <<: *app
    command: sh -c "serve --port $$PORT"
    ports: ["443:443", "0.0.0.0:80:8000"]
    volumes: [".:/app"]
    privileged: true
    depends_on:
      postgres: { condition: service_healthy }
    deploy:
      replicas: 2
      resources: { limits: { memory: 1gb } }
  mail_queue:
    <<: *app
    image: mailer
  adminer:
    image: adminer
    ports: ["127.0.0.1:8080:8080"]
  api:
    image: api
  postgres:
    image: postgres:17-alpine
    environment:
      - POSTGRES_PASSWORD_FILE=/run/secrets/db_password
    secrets: [db_password]
    volumes:
      - db_data:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD-SHELL", "pg_isready"]
      interval: 1m30s
  cache:
    image: redis:7
    ports: [6379:6379]
    volumes: [./redis:/data]
    tmpfs: /tmp
volumes:
  db_data:
secrets:
  db_password: { file: password.txt }
