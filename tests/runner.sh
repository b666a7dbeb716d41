#!/usr/bin/env bash
# Cargo starts each test program through this script, which adds the privileges that network namespaces need.
# Property tests draw the same cases in every run, unless the caller sets another seed.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
exec ${HOLDFAST_SUDO:+$HOLDFAST_SUDO --preserve-env} "$@"
