# Three replicas of the flags service behind the DNS name `flags`.
#
#   export SMALTI_NETWORK_SECRET=$(smalti secret)
#   docker compose up -d
#   docker compose port flags 8080
#
# Each replica stores its data in an anonymous volume. Use `stop` and `start` to keep the data.
# After `down`, the next `up` starts with empty volumes.
services:
  flags:
    image: ${FLAGS_IMAGE:-smalti-flags}
    build:
      context: ../../..
      dockerfile: examples/flags/deploy/Dockerfile
    deploy:
      replicas: 3
    environment:
      SMALTI_NETWORK: flags
      SMALTI_NETWORK_SECRET: ${SMALTI_NETWORK_SECRET:?generate it with smalti secret}
      SMALTI_DATA_DIR: /data
      SMALTI_LISTEN: 0.0.0.0:4433
      SMALTI_PROMETHEUS_ADDR: 0.0.0.0:9464
      # Docker resolves the service name to all running replicas.
      SMALTI_BOOTSTRAP: flags:4433
      # Prevents the first replica from creating the group before the others appear in DNS.
      SMALTI_BOOTSTRAP_EXPECT: 3
      # The list covers every member, so there are no other members to wait for.
      SMALTI_BOOTSTRAP_WAIT: 0
      SMALTI_LOG: ${SMALTI_LOG:-info}
    volumes:
      - /data
    ports:
      - 127.0.0.1::8080
    healthcheck:
      test: [CMD, flags, ready]
      interval: 2s
      timeout: 3s
      retries: 3
      start_period: 60s
    restart: unless-stopped
    # Longer than the 8 s of draining and the node's graceful departure window of 15 s.
    stop_grace_period: 30s
