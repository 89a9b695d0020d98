# Configuration of openapi-python-client, which needs to be told which media types are raw bytes.
content_type_overrides:
  application/x-ndjson: application/octet-stream
  application/x-tar: application/octet-stream
  application/zstd: application/octet-stream
  image/png: application/octet-stream
post_hooks: []
