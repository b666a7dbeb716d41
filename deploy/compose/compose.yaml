# A director and a proxy. Copy this folder to each machine, write .env after the example, and run `docker compose up -d`.
x-container: &container
  image: ${HOLDFAST_IMAGE:-localhost/holdfast:0.7.0}
  network_mode: host
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/run]
  # By default, Docker lets a container's log fill the disk.
  logging: {driver: json-file, options: {max-size: 50m, max-file: "4"}}

services:
  director:
    <<: *container
    container_name: holdfast
    environment:
      HOLDFAST_PEERS: ${HOLDFAST_PEERS:?copy example.env to .env, and list the machines there}
      HOLDFAST_SECRET: ${HOLDFAST_SECRET:?put the output of openssl rand -hex 32 into .env}
      HOLDFAST_NODE: ${HOLDFAST_NODE:-}
    cap_add: [NET_ADMIN, NET_RAW, SYS_NICE, IPC_LOCK, "${CAP_BPF:-BPF}", "${CAP_PERFMON:-PERFMON}"]
    ulimits: {memlock: -1}
    oom_score_adj: -900
    stop_grace_period: 20s
    volumes:
      - director:/var/lib/holdfast
      # The sessions outlive the container in the host's memory. Without this mount, they are written to the volume.
      - /run/holdfast-memory:/run/holdfast-memory
      - director-logs:/var/log/holdfast
      - socket:/run/holdfast

  # Serves the http, https and tls listeners. It needs its capabilities only to enrol itself and to change its user.
  proxy:
    <<: *container
    container_name: holdfast-proxy
    entrypoint: [holdfast, container, proxy]
    # The proxy stops first, so that the director carries its last requests.
    depends_on: [director]
    cap_add: [CHOWN, DAC_READ_SEARCH, SETGID, SETUID]
    stop_grace_period: 60s
    volumes:
      - proxy:/var/lib/holdfast-proxy
      - logs:/var/log/holdfast-proxy
      - socket:/run/holdfast

volumes:
  director:
  director-logs:
  proxy:
  logs:
  socket:
