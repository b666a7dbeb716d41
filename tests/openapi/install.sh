#!/usr/bin/env bash
# Installs schemathesis from PyPI into a virtual environment in TARGET_DIR/tools, and prints the environment's folder.
#
# Usage: tests/openapi/install.sh TARGET_DIR
set -euo pipefail
version=4.32.5
environment=$(realpath -m "${1:?usage: tests/openapi/install.sh TARGET_DIR}")/tools/schemathesis-$version

if [ ! -x "$environment/bin/schemathesis" ]; then
    python3 -m venv "$environment" >&2
    "$environment/bin/pip" install --quiet --disable-pip-version-check "schemathesis==$version" >&2
fi
echo "$environment"
