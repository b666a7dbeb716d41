#!/usr/bin/env bash
# Runs `make test`. Each stage prints its name and duration. A stage ends at its first error. The later stages still run,
# and the run then fails.
# STAGES="fmt clippy" runs only those stages, one after the other. docs/internals/testing.md#stages lists them.
set -euo pipefail
cd "$(dirname "$0")/.."
CARGO=${CARGO:-cargo}
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-auto}
# A backtrace of the error that a test returns only obscures its message.
export RUST_LIB_BACKTRACE=0

# Tests run with privileges; everything is built without.
export HOLDFAST_SUDO=$SUDO
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER=$PWD/tests/runner.sh
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$PWD/tests/runner.sh

# A fixed commit keeps cargo from replacing the programs while labs run them.
HOLDFAST_COMMIT=${HOLDFAST_COMMIT:-$(grep -soE '^[0-9a-f]{12}' cli/version/archive-commit ||
    git --git-dir=.git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null || echo unknown)}
export CARGO HOLDFAST_COMMIT HOLDFAST_BIN_DIR=${HOLDFAST_BIN_DIR:-$TARGET_DIR/lab}
export HOLDFAST_KUBERNETES_BIN=$TARGET_DIR/debug/holdfast-kubernetes

. tests/stages.sh
# Tests append a line for each check that this machine cannot perform.
export HOLDFAST_SKIPPED=$reports/skipped
has_lab() { SUDO=$SUDO tests/requirements.sh lab 2>/dev/null; }
needs_lab() { has_lab || skip "the privileges and the kernel for a lab"; }
clean_up() {
    stop_background
    rm -rf "$reports"
    local chaos=$HOLDFAST_BIN_DIR/holdfast-chaos
    if [ -x "$chaos" ] && has_lab; then
        $SUDO "$chaos" lab down --stale >/dev/null || echo "error: a stale lab could not be removed" >&2
    fi
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
trap 'exit 141' PIPE
# Keep sudo's ticket valid, because a stage in the background cannot ask for the password.
[ -z "$SUDO" ] || while sleep 30 && [ -d "$reports" ]; do $SUDO -n true; done &>/dev/null &

# Runs a cargo command for the controller, without optimisation. Clippy's driver compiles it, because `cargo clippy` would
# process all its dependencies a second time.
controller() {
    RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings $CARGO "$1" --locked -p holdfast-kubernetes \
        --config=profile.dev.{opt-level=0,debug=false,strip=false,incremental=false} "${@:2}"
}

TIMED=(-Zunstable-options --report-time)

# Runs end-to-end tests with the given arguments. A test whose failure overlapped a pause of a processor is
# run a second time, and is listed in the summary.
run_e2e() {
    local failed tests=(tests/awake.sh tests/runner.sh "${e2e_environment[@]}" "$e2e" "${TIMED[@]}")
    export HOLDFAST_PAUSED=$reports/paused HOLDFAST_NOTICES=$reports/notices
    deploy/notices.sh >"$HOLDFAST_NOTICES"
    : >"$HOLDFAST_PAUSED"
    "${tests[@]}" "$@" | record_times | tee "$reports/output" && return
    mapfile -t failed < <(tac "$reports/output" | sed -n '/^failures:$/q; s/^    //p')
    [ ${#failed[@]} -gt 0 ] && ! printf '%s\n' "${failed[@]}" | grep -vxFf "$HOLDFAST_PAUSED" >/dev/null || return 1
    printf 'repeated: %s, which failed during a pause of the machine\n' "${failed[@]}" >>"$HOLDFAST_SKIPPED"
    "${tests[@]}" --test-threads 1 --exact "${failed[@]}"
}

stage_runner() { tests/stages-test.sh && tests/requirements-test.sh; }

stage_fmt() { $CARGO fmt --all --check; }

stage_javascript() { tests/console/lint.sh "$TARGET_DIR"; }

stage_python() { tests/openapi/lint.sh "$TARGET_DIR"; }

stage_workflows() { tests/workflows.sh "$TARGET_DIR"; }

# The programs and the end-to-end tests.
stage_build() {
    e2e=$(tests/cargo.sh build --features holdfast-tests/lab --bins --test e2e --message-format json-render-diagnostics |
        sed -n 's|.*"executable":"\([^"]*/e2e-[^"]*\)".*|\1|p')
    share e2e
}

prepare_labs() {
    needs_lab
    [ -n "${e2e:-}" ] || stage_build
}

# Sets the variable $1 to the folder with the programs of the release in the changelog's heading number $2.
find_release() {
    local version folder
    version=$(sed -n 's/^## //p' CHANGELOG.md | sed -n "$2p")
    folder=${!1:-$(tests/older-release.sh "$TARGET_DIR" "$version" "${@:3}")} ||
        if [ $? = 3 ]; then skip "release $version"; else return 1; fi
    folder=$(realpath -e "$folder")
    export "$1=$folder"
}

stage_older() { find_release HOLDFAST_PREVIOUS_BIN 2 ${exact:+--exact}; }

# Makes the later stages use the programs as users get them.
stage_release() {
    make build
    HOLDFAST_BIN_DIR=$TARGET_DIR/release exact=1
    share HOLDFAST_BIN_DIR
    share exact
}

build_controller() { controller build --quiet --all-targets; }

stage_controller() {
    build_controller
    HOLDFAST_SUDO='' controller test --quiet --all-targets
    tests/image.sh "$HOLDFAST_KUBERNETES_BIN"
}

stage_deb() {
    build_controller
    tests/deb.sh "$HOLDFAST_BIN_DIR"
}

lint() { tests/cargo.sh clippy --quiet "$@" --all-targets -- -D warnings; }

stage_clippy() {
    lint --features holdfast-tests/lab
    lint -p holdfast-fuzz --features holdfast-fuzz/libfuzzer-sys
}

stage_docs() { RUSTDOCFLAGS="-D warnings" tests/cargo.sh doc --no-deps --quiet; }

stage_deny() { tests/deny.sh "$TARGET_DIR"; }

features() { $CARGO tree --locked --prefix none --format '{p} [{f}]' "$@" | sed 's/ (\*)$//'; }

stage_features() {
    local plain
    plain=$(features --edges normal)
    if grep -E '^holdfast.*\[.*(simulation|loom)' <<<"$plain"; then
        echo "error: \`cargo build' enables these features, which are only for tests" >&2
        return 1
    fi
    if features -p holdfast-test-features | grep -vxFf <(features --workspace --exclude=holdfast-kubernetes); then
        echo "error: tests/features/Cargo.toml lacks features of these crates, so they are compiled twice" >&2
        return 1
    fi
}

stage_compile() { tests/cargo.sh test --tests --no-run --quiet; }

# The tests that need no lab. The arguments select packages. These tests wait for about half of their time.
stage_unit() {
    tests/awake.sh tests/cargo.sh test "${@:---exclude=holdfast-simulation}" --tests --no-fail-fast -- "${TIMED[@]}" \
        --skip lab_command:: --test-threads $((2 * $(nproc))) | record_times | hide_passed || fail_later
}

# The tests of the lab itself.
stage_lab() { needs_lab && tests/cargo.sh test --test chaos -- lab_command::; }

# Runs nginx and haproxy through the table of HTTP exchanges. The stage `ignored` includes this.
stage_peers() { tests/cargo.sh test --test proxy -- --ignored comparison::; }

# The wide tables, the upgrades from older formats and all other ignored tests.
stage_ignored() {
    prepare_labs
    stage_older
    find_release HOLDFAST_OLD_BIN 3
    run_e2e --ignored --test-threads 1 --skip={openapi,kubernetes}:: || fail_later
    tests/cargo.sh test --exclude=holdfast-simulation --tests --no-fail-fast -- --ignored --test-threads 1 || fail_later
}

stage_fuzz() { tests/fuzz.sh 60; }

# Checks the admin API with schemathesis.
stage_openapi() {
    prepare_labs
    HOLDFAST_SCHEMATHESIS=$(tests/openapi/install.sh "$TARGET_DIR")
    export HOLDFAST_SCHEMATHESIS
    tests/runner.sh "$e2e" --ignored openapi::
}

# Checks the chart, and runs lab tests with Kubernetes' programs from the folder in $programs.
test_kubernetes() {
    prepare_labs
    build_controller
    PATH=$programs:$PATH tests/chart.sh
    local e2e_environment=(env PATH="$programs:$PATH")
    run_e2e --test-threads 1 "$@"
}

stage_kubernetes() {
    programs=$(tests/kubernetes-programs.sh "$TARGET_DIR")
    test_kubernetes --nocapture kubernetes::full::
}

# Only .ci/run includes this stage.
stage_kubernetes_short() {
    if programs=$(tests/kubernetes-programs.sh "$TARGET_DIR"); then
        prepare_labs
        # These tests mostly wait, so the release for the stage `upgrade` is built meanwhile.
        start_in_background older
        test_kubernetes kubernetes::short::
        finish_background
    else
        [ $? = 3 ] && echo "skipped: the tests with Kubernetes, whose programs are not available" >>"$HOLDFAST_SKIPPED"
    fi
}

stage_generate() { HOLDFAST_WRITE_DOCS=1 tests/cargo.sh test --tests --quiet -- reference; }

# Every order in which loads and stores of the slab and its indexes may take effect, with a few preemptions.
stage_models() { HOLDFAST_SUDO='' tests/cargo.sh test -p holdfast-director --lib --features holdfast-director/loom --quiet -- models_; }

simulate() {
    tests/cargo.sh build --quiet -p holdfast-simulation --bins
    "$TARGET_DIR/lab/holdfast-simulate" soak --seeds "$@"
}

test_simulation() {
    HOLDFAST_SUDO='' tests/cargo.sh test -p holdfast-simulation "$@" -- "${TIMED[@]}" |
        record_times | hide_passed
}

stage_simulation() {
    test_simulation --lib --bins || fail_later
    simulate 100 --marks
}

# The simulation's fault schedules: the regression tests and the negative controls.
stage_schedules() { test_simulation --test simulation; }

# These seeds must reach all but the rarest coverage points. `make soak` runs more.
stage_seeds() { simulate 300 --marks; }

stage_ten_seeds() { simulate 10; }

# Prints the packages with changes since BASE. Without BASE and uncommitted changes, prints those of the last commit.
changed_packages() {
    local files file
    files=$(git diff --name-only "${BASE:-HEAD}" -- && git ls-files --others --exclude-standard) || return
    for file in ${files:-$(git diff --name-only HEAD~)}; do
        until file=$(dirname "$file") && [ -e "$file/Cargo.toml" ]; do :; done
        # This package checks the manual and the other files outside of the crates.
        [ "$file" != . ] || file=tests
        sed -n '0,/^name = /s/^name = "\(.*\)"/\1/p' "$file/Cargo.toml"
    done | sort -u
}

stage_quick() {
    local packages package select=()
    packages=$(changed_packages)
    for package in $packages; do
        echo "changed: $package"
        case $package in
            holdfast-kubernetes) stage_controller ;;
            holdfast-simulation)
                lint -p "$package"
                tests/cargo.sh test -p "$package" --lib --quiet
                ;;
            *) select+=(-p "$package") ;;
        esac
    done
    if [ ${#select[@]} -gt 0 ]; then
        # shellcheck disable=SC2046 # no word or one
        lint "${select[@]}" $([[ $packages != *holdfast-tests* ]] || echo --features=holdfast-tests/lab)
        tests/cargo.sh test "${select[@]}" --tests --no-run --quiet
    fi
    [ -z "${LAB_TEST:-}" ] || stage_build
    start_in_background fmt
    if features -p holdfast-simulation | cut -d' ' -f1 | grep -xF "$packages" >/dev/null; then
        start_in_background ten_seeds
    fi
    [ ${#select[@]} = 0 ] || stage_unit "${select[@]}"
    if [ -n "${LAB_TEST:-}" ]; then
        "$e2e" --list "$LAB_TEST" | grep ': test$' || { echo "error: no lab test matches $LAB_TEST" >&2 && return 1; }
        run_e2e --include-ignored --test-threads 1 "$LAB_TEST"
    fi
    finish_background
}

# These modules measure stalls under load, depend on a burst of load, or time a browser, so no other lab
# may run.
EXCLUSIVE=(flood:: matrix:: console::)

stage_exclusive() {
    prepare_labs
    run_e2e --test-threads 1 "${EXCLUSIVE[@]}"
}

stage_parallel() {
    prepare_labs
    build_controller
    run_e2e --test-threads "${LABS:-4}" "${EXCLUSIVE[@]/#/--skip=}" --skip={upgrade,kubernetes}::
}

stage_e2e() { run exclusive parallel; }

stage_upgrade() {
    stage_older
    prepare_labs
    run_e2e --test-threads 2 upgrade::
}

if [ -n "${STAGES:-}" ]; then
    # shellcheck disable=SC2086 # a list of words
    run $STAGES
else
    run fmt runner
    start_in_background controller deny features javascript python workflows
    run build
    # The simulation alone fills the idle time of the tests that measure stalls, and does not use the disk.
    start_in_background simulation
    run exclusive
    start_in_background compile clippy deb
    run parallel unit lab
    finish_background
fi
summarise
