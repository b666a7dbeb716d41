#!/usr/bin/env bash
# Installs every program with `cargo install --git` from this repository's last commit, as docs/how-to/install.md describes.
# Each program must name the commit, and the installed daemon must find its guard and serve a request in a lab.
#
# Usage: tests/cargo-install.sh [OPTION...]
#
# The options are passed to `cargo install`. `--target-dir FOLDER` keeps the build for the next run. To skip the
# compilation of RocksDB, first run `eval "$(deploy/rocksdb.sh target)"`.
#
# This script compiles everything again, so no `make` target includes it.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
commit=$(git -C "$root" rev-parse HEAD)
work=$(mktemp -d)
bin=$work/root/bin
chaos() { $SUDO "$bin/holdfast-chaos" lab "$1" --lab "$work/lab.json" "${@:2}"; }
clean_up() {
    [ ! -e "$work/lab.json" ] || chaos down
    rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 130' INT TERM
fail() { echo "error: $*" >&2; exit 1; }

# Nothing from the checkout or from the environment may help the build or the daemon.
cd "$work"
unset HOLDFAST_COMMIT HOLDFAST_GUARD
for crate in holdfast-cli holdfast-node holdfast-proxy holdfast-backend holdfast-kubernetes holdfast-chaos; do
    CARGO_TARGET_DIR=$work/target "${CARGO:-cargo}" install --locked --root "$work/root" \
        --git "file://$root" --rev "$commit" "$@" "$crate"
done
for program in holdfast holdfastd holdfast-guard holdfast-proxy holdfast-backend holdfast-kubernetes holdfast-chaos; do
    line=$("$bin/$program" --version)
    [[ $line == "$program "*" (${commit:0:12})" ]] || fail "\`$line' does not name the commit $commit"
    echo "$line"
done

chaos up --bin-dir "$bin" --directors 1 --backends 1 >/dev/null
pgrep --full "^$bin/holdfast-guard " >/dev/null || fail "the installed guard is not running"
chaos shell d1 -- "$bin/holdfast" group add pages
chaos shell d1 -- "$bin/holdfast" backend add pages b1 10.73.1.2:8080
chaos shell d1 -- "$bin/holdfast" listener add pages --vip 203.0.113.100 --port 80 --group pages
chaos shell c1 -- curl --silent --fail --head --max-time 2 --retry 30 --retry-delay 1 --retry-all-errors \
    http://203.0.113.100/bulk.bin >/dev/null || fail "the installed daemon does not serve"
echo "ok: all programs name their commit, and the installed daemon serves"
