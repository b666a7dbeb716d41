#!/usr/bin/env bash
# Lints the Python scripts with Ruff, and checks their types with mypy. Both are installed into TARGET_DIR/tools.
#
# Usage: tests/openapi/lint.sh TARGET_DIR
set -euo pipefail
tools=$(realpath -m "${1:?usage: tests/openapi/lint.sh TARGET_DIR}")/tools/python
cd "$(dirname "$0")"
. ../skip.sh
needs "the lint of the Python scripts" python3-venv python3 -c "import ensurepip"
packages=(ruff==0.17.9 mypy==2.5.0)

if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
    python3 -m venv "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check --no-compile "${packages[@]}"
    echo "${packages[*]}" >"$tools/installed"
fi

"$tools/bin/ruff" check --quiet --no-cache . ../ansible
"$tools/bin/mypy" --cache-dir "$tools/cache" --ignore-missing-imports --check-untyped-defs .
"$tools/bin/mypy" --cache-dir "$tools/cache" --strict ../ansible
