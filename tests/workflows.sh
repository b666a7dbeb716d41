#!/usr/bin/env bash
# Lints the GitHub Actions workflows. If actionlint is missing, micromamba installs it into TARGET_DIR/tools.
#
# Usage: tests/workflows.sh TARGET_DIR
set -euo pipefail
cd "$(dirname "$0")/.."
prefix=${1:?usage: tests/workflows.sh TARGET_DIR}/tools/actionlint
PATH=$PATH:$prefix/bin
. tests/skip.sh

if ! command -v actionlint >/dev/null; then
    if ! command -v micromamba >/dev/null; then
        skipped "the workflows' lint, which needs actionlint or micromamba"
        exit 0
    fi
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge actionlint
fi
actionlint .github/workflows/*.yml
