#!/usr/bin/env bash
# Cargo starts each test program through this script, which adds the privileges that network namespaces need.
#
# It also selects the programs of a stage of run.sh. Selecting packages on cargo's command line instead would change
# the dependencies' features and rebuild them.
case "${HOLDFAST_TESTS:-}/${CARGO_PKG_NAME:-}" in
    simulation/holdfast-simulation) exec "$@" ;;
    simulation/* | unit/holdfast-simulation) exit 0 ;;
esac
exec ${HOLDFAST_SUDO:+$HOLDFAST_SUDO --preserve-env} "$@"
