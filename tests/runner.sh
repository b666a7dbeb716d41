#!/usr/bin/env bash
# Cargo starts each test program through this script, which adds the privileges that network namespaces need.
exec ${HOLDFAST_SUDO:+$HOLDFAST_SUDO --preserve-env} "$@"
