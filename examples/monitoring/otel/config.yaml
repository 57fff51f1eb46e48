receivers:
  otlp:
    protocols:
      http:
        endpoint: 0.0.0.0:4318

exporters:
  # Prints to `nodectl logs otel`. Replace it with the exporter of your log and trace stores.
  debug:
    verbosity: detailed

service:
  pipelines:
    logs: { receivers: [otlp], exporters: [debug] }
    traces: { receivers: [otlp], exporters: [debug] }
