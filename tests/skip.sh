# shellcheck shell=bash
# Reports the checks that this machine cannot perform, as tests/support/src/skip.rs does for tests in Rust.

skipped() { echo "skipped: $*" | tee -a "${HOLDFAST_SKIPPED:-/dev/null}"; }

# Skips the rest of the script unless the command succeeds. With HOLDFAST_REQUIRE_ALL, the script fails instead.
needs() { # CHECK REQUIREMENT COMMAND...
    ! "${@:3}" >/dev/null 2>&1 || return 0
    [ -z "${HOLDFAST_REQUIRE_ALL:-}" ] || { echo "error: $1 needs $2, and HOLDFAST_REQUIRE_ALL is set" >&2; exit 1; }
    skipped "$1, which needs $2"
    exit 0
}
