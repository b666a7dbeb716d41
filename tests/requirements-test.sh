#!/usr/bin/env bash
# Checks what `make demo` and `make test` do without the privileges for a lab, in a tree whose other scripts only log calls.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() { cat output >&2; echo "error: $*" >&2; exit 1; }
cp --parents Makefile Cargo.toml tests/requirements.sh "$work"
cd "$work"
mkdir deploy
# As for a user without sudo, the packages of the tests cannot be installed.
cat >stub <<'END'
#!/bin/sh
echo "$0 SUDO=$SUDO" >>calls
[ "$0 $*" != "deploy/packages.sh test" ]
END
for script in deploy/packages.sh tests/{cargo,run}.sh; do install stub "$script"; done
unset MAKEFLAGS HOLDFAST_REQUIRE_ALL HOLDFAST_BIN_DIR
drop=()
[ "$(id -u)" != 0 ] || drop=(setpriv --{bounding-set,inh-caps}=-net_admin)
unprivileged_make() { : >calls && "${drop[@]}" make -j2 SUDO=false "$@" >output 2>&1; }

! unprivileged_make demo && [ ! -s calls ] || fail "the demo did not stop at once"
grep -qE '^missing: (root|CAP_NET_ADMIN)' output && grep -q 'make demo-simulated' output || fail "the demo names no remedy"
unprivileged_make test && grep -qx 'tests/run.sh SUDO=' calls || fail "the tests did not continue without sudo"
! HOLDFAST_REQUIRE_ALL=1 unprivileged_make test && [ ! -s calls ] || fail "HOLDFAST_REQUIRE_ALL did not stop the tests"
sed -i 's/^rust-version = .*/rust-version = "1.1000"/' Cargo.toml
! unprivileged_make test && [ ! -s calls ] || fail "an old Rust was accepted"
