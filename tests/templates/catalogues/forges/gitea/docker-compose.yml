services:
  web:
    image: gitea:1
    command: /opt/gitea web
    mem_limit: 1g
    environment:
      - LOGIN_PASSWORD=${LOGIN_PASSWORD}
    volumes:
      - data:/data
      - ../files/app.ini:/etc/gitea/app.ini:ro
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1:3000/api/healthz
      interval: 2s
      retries: 60
volumes:
  data:
