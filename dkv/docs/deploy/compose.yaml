# Three nodes with TLS and tokens. It needs the image dkv:local and the directory ./secrets: see ../hosts.md.
# After a change, a plain `docker compose up` replaces all nodes at once; that page shows how to take one at a time.
name: dkv

x-node: &node
  image: dkv:local
  # A node that has left its cluster must be taken out of this file, or it is started again and again.
  restart: unless-stopped
  stop_grace_period: 30s
  # Keys and values may take a third of this.
  mem_limit: 1g
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  environment:
    DKV_JOIN: n1:7401,n2:7401,n3:7401
    DKV_INITIAL_MEMBERS: n1,n2,n3
    # Clients on the host could not follow a redirect to n1:7400.
    DKV_ON_FOLLOWER: forward
    DKV_SECRET_FILE: /run/secrets/secret
    DKV_GOSSIP_KEY: /run/secrets/gossip.key
    DKV_TOKEN_FILE: /run/secrets/token
    DKV_TLS_CA: /run/secrets/ca.pem
    DKV_PLAIN_HTTP: refuse

services:
  n1:
    <<: *node
    command: serve --id n1 --advertise n1 --tls-cert /run/secrets/n1.pem --tls-key /run/secrets/n1-key.pem
    ports: ["127.0.0.1:7411:7400"]
    volumes: ["n1:/var/lib/dkv"]
    secrets: [secret, gossip.key, token, ca.pem, n1.pem, n1-key.pem]
  n2:
    <<: *node
    command: serve --id n2 --advertise n2 --tls-cert /run/secrets/n2.pem --tls-key /run/secrets/n2-key.pem
    ports: ["127.0.0.1:7412:7400"]
    volumes: ["n2:/var/lib/dkv"]
    secrets: [secret, gossip.key, token, ca.pem, n2.pem, n2-key.pem]
  n3:
    <<: *node
    command: serve --id n3 --advertise n3 --tls-cert /run/secrets/n3.pem --tls-key /run/secrets/n3-key.pem
    ports: ["127.0.0.1:7413:7400"]
    volumes: ["n3:/var/lib/dkv"]
    secrets: [secret, gossip.key, token, ca.pem, n3.pem, n3-key.pem]

volumes:
  n1:
  n2:
  n3:

secrets:
  secret: {file: ./secrets/secret}
  gossip.key: {file: ./secrets/gossip.key}
  token: {file: ./secrets/token}
  ca.pem: {file: ./secrets/ca.pem}
  n1.pem: {file: ./secrets/n1.pem}
  n1-key.pem: {file: ./secrets/n1-key.pem}
  n2.pem: {file: ./secrets/n2.pem}
  n2-key.pem: {file: ./secrets/n2-key.pem}
  n3.pem: {file: ./secrets/n3.pem}
  n3-key.pem: {file: ./secrets/n3-key.pem}
