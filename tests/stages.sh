# shellcheck shell=bash
# Runs the stages of tests/run.sh, which sources this file. The stage NAME is the function stage_NAME.
#
# Never call `run` in a condition or before `||`, because Bash would then ignore the errors within the stages.

# The caller removes this folder.
reports=$(mktemp -d)
touch "$reports"/{times,variables,skipped,tests}
# The process groups of the stages in the background.
background=()

# Marks the current stage as failed, without ending it.
fail_later() { stage_status=1; }

# Ends the current stage, because this machine lacks something. The stage fails if HOLDFAST_REQUIRE_ALL is set.
skip() {
    echo "skipped: the stage $name, which needs $1" | tee -a "$reports/skipped"
    exit "$([ -n "${HOLDFAST_REQUIRE_ALL:-}" ] && echo 1 || echo 77)"
}

# Filters for the output of test programs.
record_times() { tee -a "$reports/tests-$name"; }
hide_passed() { sed -uE '/^test .* \.\.\. (ok <|ignored)/d'; }

# Exports a variable, also to the later stages. Other variables end with their stage.
share() {
    export "${1?}"
    printf 'export %s=%q\n' "$1" "${!1}" >>"$reports/variables"
}

# Sets a variable to the CPU time of this shell's finished children.
cpu_seconds() {
    local fields
    read -ra fields <"/proc/$BASHPID/stat"
    printf -v "$1" %d $(((fields[15] + fields[16]) / $(getconf CLK_TCK)))
}

# Runs each stage in a subshell that ends at its first error, and records the result.
run() {
    local name started before after result
    for name; do
        echo "== $name"
        started=$SECONDS
        cpu_seconds before
        set +e
        (
            set -e
            background=() stage_status=0
            trap stop_background EXIT
            "stage_$name"
            exit $stage_status
        )
        case $? in 0) result=ok ;; 77) result=skipped ;; *) result=FAILED ;; esac
        set -e
        . "$reports/variables"
        cpu_seconds after
        echo "== $name: $result, $((SECONDS - started)) s, $((after - before)) s of CPU time" | tee -a "$reports/times"
    done
}

# Starts stages that only compute, at the lowest priority, so that they use the time in which other stages wait.
start_in_background() {
    set -m
    (
        renice -n 19 -p $BASHPID >/dev/null
        run "$@"
    ) </dev/null >"$reports/$1.log" 2>&1 &
    background+=($!)
    set +m
}

# Waits for the background stages and prints their output.
finish_background() {
    local group
    for group in "${background[@]}"; do
        wait "$group" || echo "== background stages: FAILED, ended early with status $?" >>"$reports/times"
    done
    background=()
    cat "$reports"/*.log
}

stop_background() { kill -- "${background[@]/#/-}" 2>/dev/null || true; }

# Prints the ten slowest tests, the stages' results and the skipped checks. Fails if any stage has failed.
summarise() {
    sed -nE 's/^test (.*) \.\.\. \w+ <([0-9]+)\.[0-9]+s>$/\2 s\t\1/p' "$reports"/tests* | sort -rn | sed -e '1i== slowest tests' -e '11,$d'
    echo "== summary"
    cat "$reports/times"
    sort -u "$reports/skipped"
    ! grep -q FAILED "$reports/times" && echo "== no stage failed, $SECONDS s"
}
