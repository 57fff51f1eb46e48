global:
  scrape_interval: 15s

scrape_configs:
  - job_name: nodectl
    authorization: { type: Bearer, credentials_file: /run/secrets/metrics-token }
    http_sd_configs:
      - url: http://api.nodectl.internal/metrics/targets
        refresh_interval: 15s
        authorization: { type: Bearer, credentials_file: /run/secrets/metrics-token }
