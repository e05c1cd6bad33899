# Three nodes with TLS and generated passwords. See docs/how-to/kubernetes.md#docker-compose.
#
#     docker compose up --detach
#     docker compose exec n1 consort init --name n1    # only once, to found the cluster
#     docker compose exec n1 consort ctl status
name: consort

x-container: &container
  build:
    context: ../..
    args: [SOURCE_COMMIT]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    init: { condition: service_completed_successfully }
  restart: unless-stopped
  stop_grace_period: 60s
  # A node refuses more data at half of this.
  mem_limit: ${NODE_MEMORY:-2g}
  environment:
    CONSORT_NODES: n1=n1:6379/n1:7379,n2=n2:6379/n2:7379,n3=n3:6379/n3:7379
    CONSORT_LISTEN_PEER: ":7379"
    CONSORT_ADMIN_LISTEN: ":8379"
    CONSORT_PEER_SECRET_FILE: /etc/consort/peer-secret
    CONSORT_ADMIN_PASSWORD_FILE: /etc/consort/admin-password
    CONSORT_TLS_CERT_FILE: /etc/consort/node.pem
    CONSORT_TLS_KEY_FILE: /etc/consort/node.key
    CONSORT_TLS_CA_FILE: /etc/consort/ca.pem
    CONSORT_CACERT: /etc/consort/ca.pem
  healthcheck:
    test: [CMD, consort, ctl, moves, --wait, --timeout, 2s]
    interval: 5s
    start_period: 5m

services:
  # Creates what is missing. Only this service sees the CA's key.
  init:
    <<: *container
    network_mode: none
    volumes: ["secrets:/etc/consort", "ca:/var/lib/consort"]
    entrypoint:
      - sh
      - -euc
      - |
        umask 077
        cd /etc/consort
        for name in password peer-secret admin-password; do
          [ -s $$name ] || od -An -N32 -w32 -tx1 /dev/urandom | tr -d ' ' >$$name
        done
        cd /var/lib/consort
        [ -s ca.pem ] || consort cert ca --dir .
        # Each run renews the certificate, and running nodes reload it.
        consort cert node node --host n1,n2,n3,localhost,127.0.0.1 --force --dir .
        cp ca.pem node.pem node.key /etc/consort

  n1:
    <<: *node
    command: [server, --name, n1]
    volumes: ["secrets:/etc/consort:ro", "n1:/var/lib/consort"]
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:9001:8379"]

  n2:
    <<: *node
    command: [server, --name, n2]
    volumes: ["secrets:/etc/consort:ro", "n2:/var/lib/consort"]
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:9002:8379"]

  n3:
    <<: *node
    command: [server, --name, n3]
    volumes: ["secrets:/etc/consort:ro", "n3:/var/lib/consort"]
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:9003:8379"]

volumes:
  ca:
  secrets:
  n1:
  n2:
  n3:
