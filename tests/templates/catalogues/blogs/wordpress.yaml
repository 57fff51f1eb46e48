# slogan: WordPress on MariaDB, in Coolify's format
# port: 80
services:
  web:
    image: apps:bookworm
    command: /opt/wordpress
    stop_signal: SIGINT
    mem_limit: 512m
    environment:
      - SERVICE_URL_WEB
      - DB_USER=$SERVICE_USER_DB
      - DB_PASSWORD=$SERVICE_PASSWORD_DB
      - LOGIN_PASSWORD=$SERVICE_PASSWORD_LOGIN
      - TITLE=${TITLE:-Untitled}
    volumes: ["content:/data"]
    depends_on:
      db: { condition: service_healthy }
    healthcheck:
      # This page answers 500 without the database.
      test: wget -q -O /dev/null http://127.0.0.1/wp-admin/install.php
      interval: 5s
      retries: 20
  db:
    image: apps:bookworm
    command: /opt/mariadb
    mem_limit: 512m
    expose: [3306]
    environment:
      - DB_USER=$SERVICE_USER_DB
      - DB_PASSWORD=$SERVICE_PASSWORD_DB
    volumes: ["mysql:/var/lib/mysql"]
    healthcheck:
      test: mariadb -h127.0.0.1 -u$SERVICE_USER_DB -p$SERVICE_PASSWORD_DB -e 'SHOW TABLES' wordpress
      interval: 2s
      retries: 60
