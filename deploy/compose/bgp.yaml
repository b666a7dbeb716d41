# Adds BGP to compose.yaml. COMPOSE_FILE in .env selects this file.
services:
  director:
    environment:
      HOLDFAST_NODE: |
        ${HOLDFAST_NODE:-}
        [announce]
        manage-routes = false
        local-as = ${HOLDFAST_LOCAL_AS:?set the AS number of the directors in .env}
        peer = [${HOLDFAST_ROUTERS:?list the routers in .env}]
    cap_add: [NET_BIND_SERVICE]
    devices: [/dev/net/tun]
    # A stop may wait for `convergence-time`.
    stop_grace_period: 120s
