#!/usr/bin/env bash
# Cargo starts each test program through this script, which adds the privileges that network namespaces need.
# Property tests draw the same cases in every run, unless the caller sets another seed.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
# The test harness offers --report-time only with this variable.
export RUSTC_BOOTSTRAP=1
# sudo replaces both search paths. The tests must neither write to the user's home nor record changes under the user's name.
# Parallel labs share one process, which needs more than the usual 1,024 descriptors.
exec ${HOLDFAST_SUDO:+$HOLDFAST_SUDO --preserve-env --set-home} env --unset=SUDO_USER --unset=SUDO "PATH=$PATH:/usr/sbin:/sbin" \
    ${LD_LIBRARY_PATH:+"LD_LIBRARY_PATH=$LD_LIBRARY_PATH"} bash -c 'ulimit -Sn 65536 2>/dev/null || ulimit -Sn hard; exec "$@"' runner "$@"
