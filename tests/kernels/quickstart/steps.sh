# shellcheck shell=bash
# Reports the steps and the result of a run with several machines, and removes the machines at its end.

net=hf-quickstart-$$
namespaces=()
status_command='holdfast status --groups; ip rule; top -b -n 1 | head -n 15'
work=$(mktemp -d "$logs/work.XXXXXX")
exec 3>"$logs/test.log"
cleanup() {
    trap '' INT TERM
    # The shell would report every process that is killed here.
    exec 2>/dev/null
    for namespace in "${namespaces[@]}"; do
        ip netns pids "$namespace" | xargs -r kill -9 || true
        ip netns del "$namespace"
    done
    touch "$work/hurry"
    wait
    remove_machines
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

step() { echo "$SECONDS s: $*" >&3; }
fail() {
    echo "result $*" >&3
    log_states
    exit 1
}
eventually() { # SECONDS COMMAND...
    local end=$((SECONDS + $1))
    until "${@:2}" >"$work/said" 2>&1; do
        [ "$SECONDS" -lt "$end" ] || fail "\`${*:2}' still fails after $1 s: $(tail -n 1 "$work/said")"
        sleep 1
    done
}
