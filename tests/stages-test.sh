#!/usr/bin/env bash
# Checks how tests/stages.sh treats failed stages.
set -euo pipefail
cd "$(dirname "$0")/.."

stage_good() { echo "step good"; }
stage_bad() { echo "step bad"; false; echo "step unreachable"; }
stage_exits() { exit 3; }
stage_deferred() { false || fail_later; echo "step deferred"; }
stage_lacks() { skip something; echo "step unreachable"; }
stage_sets() { value='a b'; share value; }
stage_reads() { echo "step $(printenv value)"; }
stage_nested() { start_in_background bad good; finish_background; }

# Runs commands in a new shell, and compares its exit status, the steps that it reached, and its failed stages.
expect() { # COMMANDS STATUS STEPS FAILED
    local output status=0 steps failed
    output=$(bash -euo pipefail -c "$(declare -f); . tests/stages.sh; trap 'rm -r \"\$reports\"' EXIT
        $1; summarise" 2>&1) || status=$?
    steps=$(sed -n 's/^step //p' <<<"$output" | xargs)
    failed=$(sed -n '/^== summary/,$s/^== \(.*\): FAILED.*/\1/p' <<<"$output" | xargs)
    [ "$status/$steps/$failed" != "$2/$3/$4" ] || return 0
    printf '%s\n' "error: \`$1' gave $status/$steps/$failed instead of $2/$3/$4:" "$output" >&2
    exit 1
}

for way in 'run STAGES' 'start_in_background STAGES; finish_background'; do
    expect "${way/STAGES/sets reads good}" 0 'a b good' ''
    expect "${way/STAGES/bad good bad}" 1 'bad good bad' 'bad bad'
    expect "${way/STAGES/exits unknown deferred good}" 1 'deferred good' 'exits unknown deferred'
done
expect 'start_in_background good; run bad; finish_background' 1 'bad good' bad
HOLDFAST_REQUIRE_ALL='' expect 'run lacks good' 0 good ''
HOLDFAST_REQUIRE_ALL=1 expect 'run lacks good' 1 good lacks
expect 'run nested good' 1 'bad good good' bad
# shellcheck disable=SC2016 # the inner shell expands this
expect 'stage_slow() { sleep 60; }; start_in_background slow; touch "$reports/slow.log"; kill -KILL -- -$!; finish_background' \
    1 '' 'background stages'
