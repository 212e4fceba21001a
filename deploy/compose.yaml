# A secure trial cluster on one machine: one coordinator and two workers.
#
#   docker compose -f deploy/compose.yaml up --build --detach
#   export MUSTER_TOKEN=$(docker compose -f deploy/compose.yaml exec -T coordinator cat /etc/muster/tokens/admin)
#   muster login 127.0.0.1:4600
name: muster

x-muster: &muster
  image: muster:0.7.0
  pull_policy: never
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  # Generates the pre-shared tokens once. Workers can read only their own.
  tokens:
    <<: *muster
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    network_mode: none
    entrypoint: [sh, -ec]
    command:
      - |
        umask 077
        cd /etc/muster
        for role in admin worker viewer; do
            [ -s tokens/$$role ] || python3 -c 'import secrets; print("muster-psk." + secrets.token_hex(24))' > tokens/$$role
        done
        cp tokens/worker worker/token
    volumes:
      - tokens:/etc/muster/tokens
      - worker-token:/etc/muster/worker

  coordinator:
    <<: *muster
    command:
      - coordinator
      - --data=/var/lib/muster/coordinator
      - --preshared-tokens=/etc/muster/tokens
      - --listen=0.0.0.0:4600
      - --dashboard=0.0.0.0:4680
    ports:
      - 127.0.0.1:4600:4600
      - 127.0.0.1:4680:4680
    volumes:
      - coordinator:/var/lib/muster
      - tokens:/etc/muster/tokens:ro
    depends_on:
      tokens: { condition: service_completed_successfully }
    restart: unless-stopped

  worker:
    <<: *muster
    command:
      - worker
      - --join=coordinator:4600
      - --token-file=/etc/muster/worker/token
      - --state=/var/lib/muster/worker
      - --unique-name
      - --run-as=worker
    volumes:
      - worker-token:/etc/muster/worker:ro
    # PyTorch's data loaders and NCCL need more than Docker's 64 MB.
    shm_size: 1gb
    healthcheck:
      test: [CMD, test, -e, /var/lib/muster/worker/ready]
      interval: 10s
    # A stopping worker waits up to 10 minutes for its ranks to leave. It stops before the coordinator.
    stop_grace_period: 11m
    depends_on: [coordinator]
    restart: unless-stopped
    deploy:
      replicas: 2

volumes:
  coordinator:
  tokens:
  worker-token:
