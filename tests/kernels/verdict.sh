#!/usr/bin/env bash
# Prints a guest's result in one line, from the logs in FOLDER. Fails if the guest did not pass.
#
#   verdict.sh FOLDER NAME SECONDS
set -euo pipefail
folder=$1 name=$2 took=$3
log=$folder/test.log

result=$(sed -n 's/^result //p' "$log" | tr -d '\r')
notes=$(sed -n 's/^ *note: //p' "$log" | tr -d '\r' | paste -sd ';' | sed 's/;/; /g')
if [ "$result" = pass ]; then
    echo "pass  $name: $notes ($took s)"
    exit 0
fi
last=$(sed -n 's/^[0-9]* s: //p' "$log" | tail -n 1)
echo "FAIL  $name: ${result:-the run stopped or timed out at this step: ${last:-boot}}" \
    "(${notes:+$notes; }$took s; logs in $folder)"
exit 1
